"""A lab's base images and wheels, with a simulated Docker."""

import os
import re
from functools import partial
from ipaddress import IPv4Network

import pytest
from tests.fakes.small_cluster import context

from kbpg.capabilities.migration.operations.settings import base_image_for
from kbpg.drills.lab import images, standin, standin_postgresql
from kbpg.drills.lab.docker import assign_host_addresses
from kbpg.drills.lab.images import PYTHON, STAND_IN_BUILDERS
from kbpg.drills.lab.lab import render_inventory
from kbpg.drills.lab.standin import DEBIAN, lab_templates_directory, stand_in_name
from kbpg.drills.lab.standin_postgresql import AVX_512, PG16_14, RECIPE_LABEL, X86_64, pgvector_tag
from kbpg.inventory.consensus import NewConsensus
from kbpg.inventory.load import parse
from kbpg.inventory.services import BaseImages
from kbpg.services.docker import LABEL_STAND_IN
from kbpg.services.templates import render

PUBLIC = (DEBIAN, PYTHON, PG16_14.tag)
STAND_INS = tuple(map(stand_in_name, PUBLIC))
CURRENT = {LABEL_STAND_IN: "1", RECIPE_LABEL: PG16_14.digest}
RATE_LIMIT = "toomanyrequests: You have reached your pull rate limit"


class Daemon:
    """`labels` has its images by name."""

    def __init__(self):
        self.labels = {}
        self.pullable = ()
        self.built = []

    def inspect(self, kind, *names):
        found = (name for name in names if name in self.labels)
        return [{"Id": name, "RepoTags": [name], "Config": {"Labels": self.labels[name]}} for name in found]

    def docker(self, command, *words, **_):
        if command == "tag":
            self.labels[words[1]] = self.labels[words[0]]
        if command == "rmi":
            del self.labels[words[0]]
        return "\n".join(name for name, labels in self.labels.items() if LABEL_STAND_IN in (labels or {}))

    def pull(self, name):
        if name not in self.pullable:
            return RATE_LIMIT
        self.labels[name] = None
        return None

    def build(self, name):
        self.labels[name] = CURRENT
        self.built.append(name)


@pytest.fixture
def daemon(monkeypatch):
    daemon = Daemon()
    monkeypatch.setattr(standin, "inspect", daemon.inspect)
    monkeypatch.setattr(images, "inspect", daemon.inspect)
    monkeypatch.setattr(images, "docker", daemon.docker)
    monkeypatch.setattr(images, "_pull_image", daemon.pull)
    monkeypatch.setattr(images, "STAND_IN_BUILDERS", dict.fromkeys(STAND_IN_BUILDERS, daemon.build))
    monkeypatch.setattr(images, "configured_ca_bundle", lambda: None)
    return daemon


ensure_base_images = partial(images.ensure_base_images, major=16, pgvector=PG16_14.pgvector)


@pytest.mark.parametrize("pulled", range(4))
def test_what_cannot_be_pulled_gets_a_stand_in_that_the_inventory_names(daemon, tmp_path, pulled):
    daemon.pullable = PUBLIC[:pulled]
    reports = []
    ensure_base_images(reports.append)

    debian, python, pgvector = (*PUBLIC[:pulled], *STAND_INS[pulled:])
    assert list(daemon.labels) == [debian, python, pgvector]
    errors = [line for line in reports if RATE_LIMIT in line]
    assert errors == [f"could not pull {name}: {RATE_LIMIT}" for name in PUBLIC[pulled : pulled + 1]]
    hosts = assign_host_addresses(IPv4Network("172.29.77.0/24"))
    build = images.detect_build_settings(tmp_path, PG16_14.tag, print)
    inventory = parse(
        render_inventory(hosts, build, PG16_14.major, pgvector=PG16_14.pgvector), "inventory.yaml"
    )
    assert inventory.images == BaseImages(python, pgvector, debian)
    assert {each.tag: each.stand_in for each in images.inspect_base_images()} == {
        name: name in STAND_INS for name in daemon.labels
    }


def test_an_image_without_a_stand_in_is_an_error_if_the_pull_fails(daemon):
    with pytest.raises(images.DockerError, match="pg17-trixie, and there is no stand-in"):
        ensure_base_images(print, major=17, pgvector="0.8.7")


def test_the_stand_ins_of_an_earlier_release_are_renamed_and_not_rebuilt(daemon):
    others = {"python:3.13": None, "kbpg-lab-host:latest": CURRENT}
    daemon.labels = dict.fromkeys(PUBLIC, CURRENT) | others
    for _ in range(2):
        images.rename_old_stand_ins(print)
        ensure_base_images(print)
    assert daemon.labels == dict.fromkeys(STAND_INS, CURRENT) | others
    assert daemon.built == []


@pytest.mark.parametrize(
    ("name", "labels", "is_rebuilt"),
    [
        (STAND_INS[2], {LABEL_STAND_IN: "1"}, True),
        (STAND_INS[2], {LABEL_STAND_IN: "1", RECIPE_LABEL: "earlier"}, True),
        (STAND_INS[2], CURRENT, False),
        (PUBLIC[2], None, False),
        (PUBLIC[2], {LABEL_STAND_IN: "1"}, False),
    ],
    ids=["no recipe", "earlier recipe", "current", "public image", "lab of an earlier release"],
)
def test_only_an_outdated_stand_in_is_rebuilt(daemon, name, labels, is_rebuilt):
    daemon.labels = {DEBIAN: None, PYTHON: None, name: labels}
    ensure_base_images(print)
    assert daemon.built == ([name] if is_rebuilt else [])


@pytest.mark.parametrize("debian", [DEBIAN, STAND_INS[0]])
@pytest.mark.parametrize("name", ["python", "pgvector", "pgvector-debian"])
def test_stand_ins_start_from_this_machines_debian(daemon, tmp_path, name, debian):
    daemon.labels = {debian: None}
    copy = standin.copy_dockerfile(lab_templates_directory() / "standin" / f"{name}.Dockerfile", tmp_path)
    assert set(re.findall(r"^FROM (\S+)", copy.read_text(), re.MULTILINE)) - {"server"} == {debian}


def test_an_upgrade_finds_the_stand_in_of_the_new_version():
    assert base_image_for(STAND_INS[2], 16, 18) == stand_in_name(pgvector_tag(18, PG16_14.pgvector))


@pytest.mark.parametrize(
    ("major", "cpu", "local_labels", "can_pull", "expected"),
    [
        (16, X86_64 | AVX_512, None, False, "0.8.7"),
        (16, X86_64, None, False, "0.8.6"),
        (16, X86_64, {LABEL_STAND_IN: "1"}, False, "0.8.6"),
        (16, X86_64, {}, False, "0.8.7"),
        (16, {"aarch64"}, None, True, "0.8.7"),
        (17, X86_64 | AVX_512, None, False, "0.8.6"),
        (17, X86_64, None, True, "0.8.7"),
        (18, X86_64, None, False, "0.8.7"),
        (18, {"aarch64"}, None, False, "0.8.6"),
    ],
)
def test_older_pgvector_is_a_reported_fallback(
    daemon, monkeypatch, major, cpu, local_labels, can_pull, expected
):
    tag = pgvector_tag(major, "0.8.7")
    daemon.labels = {} if local_labels is None else {tag: local_labels}
    daemon.pullable = [tag] if can_pull else []
    monkeypatch.setattr(standin_postgresql, "read_cpu_features", lambda: cpu)
    reports = []
    assert images.choose_pgvector(reports.append, major) == expected
    assert ("using pgvector 0.8.6" in "".join(reports)) == (expected == "0.8.6")


@pytest.mark.external
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("echo pulled", None),
        (f"echo '{RATE_LIMIT}' >&2; exit 1", RATE_LIMIT),
        ("exit 3", "exit code 3"),
        ("exec sleep 60", "the registry did not respond within 2 s"),
    ],
)
def test_a_failed_pull_has_dockers_own_error(tmp_path, monkeypatch, script, expected):
    (tmp_path / "docker").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(images, "REGISTRY_SECONDS", 2)
    assert images._pull_image(DEBIAN) == expected


@pytest.mark.parametrize("consensus", NewConsensus)
@pytest.mark.parametrize("patroni", images.PATRONI_VERSIONS)
@pytest.mark.parametrize("python", images.PYTHON_VERSIONS)
def test_every_package_that_the_build_installs_is_collected(consensus, patroni, python):
    versions = f"versions: {{patroni: {patroni}, python: '{python}'}}\n"
    inventory = context(f"consensus: {consensus}\n{versions}").inventory
    with_wheels = inventory.model_copy(update={"build": inventory.build.model_copy(update={"wheels": "w"})})
    dockerfile = render("patroni/Dockerfile.j2", inventory=with_wheels).replace("\\\n", "")
    commands = " ".join(re.findall(r"pip install ([^&\n]*)", dockerfile))
    installed = {word for word in commands.split() if not word.startswith(("-", "$", "/"))}

    assert f"patroni=={inventory.versions.patroni}" in installed
    assert installed <= {each for group in images.patroni_image_requirements(python) for each in group}
    assert inventory.images.python in images.STAND_IN_BUILDERS
