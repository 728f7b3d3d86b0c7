"""In a batch, a probe reads a container's files from the host, and calls Docker only if that is inconclusive."""

import json
import os
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.shell_answers import answers_of

from kbpg.health.queries import PgbouncerPackageFact, UnknownStatementsFact
from kbpg.services.docker import ContainerProbe, ContainersFact, ImagesFact
from kbpg.services.raft import RAFT_PATCH, RaftPatchFact

pytestmark = pytest.mark.external

UNKNOWN = 'ERROR:  prepared statement "one" does not exist'


def run_probe(directory: Path, probe: ContainerProbe[Any], output: str, log: str = "c-json.log") -> Any:
    """Return the probe's result, where `docker exec` and `docker logs` print `output`."""
    inspected = [
        {"State": {"Pid": os.getpid()}, "LogPath": "/other-json.log", "Name": "/other"},
        {"State": {"Pid": 0}, "LogPath": str(directory / log), "Name": f"/{probe.container}"},
    ]
    (directory / "inspected").write_text(json.dumps(inspected, indent=4))
    (directory / "output").write_text(output)
    docker = directory / "docker"
    docker.write_text(
        f'#!/bin/sh\ncd {directory}\nif [ "$1" = inspect ]; then cat inspected; else cat output; fi\n'
    )
    docker.chmod(0o755)
    before, after = ContainersFact(("other",)), ContainersFact((probe.container,))
    outputs = answers_of([ImagesFact(("image",)), before, probe, after], programs=directory)
    assert list(before.parse(outputs[before.key])) == ["other"]
    assert list(after.parse(outputs[after.key])) == [probe.container]
    return probe.parse(outputs[probe.key])


def test_a_log_without_a_match_is_not_read_through_docker(tmp_path: Path) -> None:
    (tmp_path / "c-json.log").write_text('{"log":"LOG:  checkpoint complete"}\n')
    assert run_probe(tmp_path, UnknownStatementsFact(), UNKNOWN) == ()


@pytest.mark.parametrize("name", ["c-json.log", "c-json.log.1", "c-json.log.1.gz"])
def test_a_log_that_may_match_is_read_through_docker(tmp_path: Path, name: str) -> None:
    (tmp_path / "c-json.log").touch()
    (tmp_path / name).write_text("" if name.endswith(".gz") else json.dumps({"log": UNKNOWN}))
    assert run_probe(tmp_path, UnknownStatementsFact(), UNKNOWN) == (UNKNOWN,)


@pytest.mark.parametrize("log", ["", "container.log", "missing-json.log"])
def test_other_log_drivers_are_read_through_docker(tmp_path: Path, log: str) -> None:
    (tmp_path / "container.log").touch()
    assert run_probe(tmp_path, UnknownStatementsFact(), UNKNOWN, log) == (UNKNOWN,)


def test_docker_exec_is_used_if_the_root_directory_cannot_be_read(tmp_path: Path) -> None:
    assert run_probe(tmp_path, RaftPatchFact(), RAFT_PATCH) is True
    assert run_probe(tmp_path, PgbouncerPackageFact(), "1.24.1-1") == "1.24.1-1"
