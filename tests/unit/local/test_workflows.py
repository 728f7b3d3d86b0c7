"""The GitHub workflows agree with the code that they run."""

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from kbpg.drills.lab.profiles import PROFILES
from kbpg.inventory.load import parse
from kbpg.inventory.template import Answers, NamedAddress, render_inventory
from kbpg.services.docker import LABEL_STAND_IN as STAND_IN

ROOT = Path(__file__).parents[3]
WORKFLOWS = {path.stem: yaml.safe_load(path.read_text()) for path in ROOT.glob(".github/workflows/*.yml")}
TEST_JOBS = {
    "test": WORKFLOWS["test"]["jobs"]["test"],
    "release": WORKFLOWS["release"]["jobs"]["test"],
    "weekly": WORKFLOWS["weekly"]["jobs"]["journey"],
}
PUBLIC_IMAGES = WORKFLOWS["weekly"]["env"]["PUBLIC_IMAGES"]


def step_that_runs(workflow, text):
    (step,) = (step for step in TEST_JOBS[workflow]["steps"] if text in step.get("run", ""))
    return step


def run_weekly_step(text, directory, docker):
    """Return the step's exit code. `docker` is the script that replaces that program."""
    stub = directory / "docker"
    stub.write_text(f"#!/bin/sh\n{docker}\n")
    stub.chmod(0o755)
    environment = {"PATH": f"{directory}:{os.environ['PATH']}", "PUBLIC_IMAGES": PUBLIC_IMAGES}
    script = step_that_runs("weekly", text)["run"]
    return subprocess.run(["bash", "-e", "-c", script], env=environment, check=False).returncode


@pytest.mark.parametrize("workflow", TEST_JOBS)
def test_the_runner_is_prepared_before_the_tests(workflow):
    steps = TEST_JOBS[workflow]["steps"]
    earlier = steps[: steps.index(step_that_runs(workflow, "script/test"))]
    assert {"uses": "./.github/actions/prepare-runner"} in earlier


@pytest.mark.parametrize("workflow", ["test", "release"])
def test_older_releases_are_checked_out(workflow):
    assert TEST_JOBS[workflow]["steps"][0]["with"]["fetch-depth"] == 0


@pytest.mark.external
def test_the_release_workflow_names_only_existing_shards():
    shards = subprocess.check_output([ROOT / "script/test", "--shards"], text=True).split()
    conditions = " ".join(step.get("if", "") for step in TEST_JOBS["release"]["steps"])
    named = set(re.findall(r"matrix\.shard == '(\w+)'", conditions))
    assert named
    assert named <= set(shards)


def test_the_weekly_profiles_exist():
    assert set(TEST_JOBS["weekly"]["strategy"]["matrix"]["profile"]) <= PROFILES.keys()


def test_the_weekly_run_pulls_the_images_of_a_new_inventory():
    host = (NamedAddress("db-1", "192.0.2.1"),)
    images = parse(render_inventory(Answers("shop", host, host)), "inventory.yaml").images
    assert set(PUBLIC_IMAGES.split()) == {images.debian, images.python, images.pgvector}


@pytest.mark.external
@pytest.mark.parametrize("missing", ["", *PUBLIC_IMAGES.split()])
def test_the_weekly_run_fails_without_a_public_image(tmp_path, missing):
    code = run_weekly_step("docker pull", tmp_path, docker=f'[ "$*" != "pull {missing}" ]')
    assert (code != 0) == bool(missing)


@pytest.mark.external
@pytest.mark.parametrize(
    ("docker", "expected"),
    [
        ("true", 0),
        ("false", 1),
        (f'case "$*" in *" label={STAND_IN} "*) echo debian:trixie-slim ;; esac', 1),
    ],
)
def test_the_weekly_run_fails_on_a_stand_in(tmp_path, docker, expected):
    assert run_weekly_step("docker images", tmp_path, docker) == expected
