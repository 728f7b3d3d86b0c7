"""The lab's Docker commands, and how their output is parsed."""

from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

import pytest

from kbpg.common.errors import Refused
from kbpg.drills.lab.docker import (
    DockerError,
    assign_host_addresses,
    build_image,
    capability_arguments,
    docker,
    inspect,
    parse_network,
    run_arguments,
)

HOST = assign_host_addresses(IPv4Network("172.29.77.0/24"))[0]
SAID: dict[str, Any] = {
    "Name": "kbpg-lab",
    "Labels": {"kbpg.lab": "abc", "kbpg.lab.directory": "/home/me/.lab"},
    "IPAM": {"Config": [{"Subnet": "172.29.77.0/24"}]},
    "Containers": {"1f": {"Name": "kbpg-db-master-01", "IPv4Address": "172.29.77.120/24"}},
}


def test_a_host_is_run_with_its_name_address_and_labels() -> None:
    arguments = run_arguments(HOST, "image", "abc", "/home/me/.lab", "ssh-ed25519 AAAA", ["--privileged"])
    assert arguments == [
        "run", "--detach", "--name", "kbpg-db-master-01", "--hostname", "db-master-01",
        "--label", "kbpg.lab=abc", "--label", "kbpg.lab.directory=/home/me/.lab",
        "--label", "kbpg.lab.role=db",
        "--network", "kbpg-lab", "--ip", "172.29.77.120",
        "--tmpfs", "/run:exec,mode=755", "--volume", "/var/lib/docker", "--restart", "on-failure",
        "--stop-timeout", "30",
        "--env", "KBPG_AUTHORIZED_KEY=ssh-ed25519 AAAA", "--privileged", "image",
    ]  # fmt: skip


def test_unprivileged_host_cannot_set_the_system_clock() -> None:
    arguments = capability_arguments("2")
    assert "--cap-add=SYS_ADMIN" in arguments
    assert "--security-opt=systempaths=unconfined" in arguments
    assert not any("SYS_TIME" in argument for argument in arguments)


@pytest.mark.parametrize(("version", "mounted"), [("1", True), ("2", False)])
def test_cgroups_are_mounted_only_for_v1(version: str, mounted: bool) -> None:
    assert ("--volume=/sys/fs/cgroup:/sys/fs/cgroup:rw" in capability_arguments(version)) is mounted


def test_build_removes_containers_and_passes_its_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    given: list[str] = []
    monkeypatch.setattr("kbpg.drills.lab.docker.docker", lambda *words, **_: given.extend(words))
    build_image(Path("c"), Path("c/D"), "tag", args={"A": "1"}, labels={"l": "x"}, network="host")
    assert given == [
        "build", "--quiet", "--force-rm", "--tag", "tag", "--file", "c/D",
        "--network", "host", "--build-arg", "A=1", "--label", "l=x", "c",
    ]  # fmt: skip


def test_network_has_its_lab_subnet_and_running_hosts() -> None:
    network = parse_network(SAID)
    assert (network.lab, network.directory) == ("abc", "/home/me/.lab")
    assert network.subnet == IPv4Network("172.29.77.0/24")
    assert network.running == {"kbpg-db-master-01": "172.29.77.120"}


@pytest.mark.parametrize("containers", [{}, None])
def test_a_network_without_running_hosts(containers: Any) -> None:
    assert parse_network({**SAID, "Containers": containers}).running == {}


@pytest.mark.parametrize("labels", [{}, None, {"other": "x"}])
def test_foreign_network_with_the_same_name_is_refused(labels: Any) -> None:
    with pytest.raises(Refused, match=r"kbpg-lab was not created by `kbpg lab up`"):
        parse_network({**SAID, "Labels": labels})


@pytest.mark.external
def test_missing_docker_command_has_a_hint(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(DockerError, match="the docker command was not found") as caught:
        inspect("network", "kbpg-lab")
    assert caught.value.hint is not None


def _docker_that(directory: Path, says: str, exit_code: int, monkeypatch: pytest.MonkeyPatch) -> None:
    program = directory / "docker"
    program.write_text(f"#!/bin/sh\n{says}\nexit {exit_code}\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{directory}:/bin:/usr/bin")


@pytest.mark.external
def test_inspect_ignores_missing_objects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    says = """echo '[{"Name": "a"}]'; echo 'Error response from daemon: network b not found' >&2"""
    _docker_that(tmp_path, says, 1, monkeypatch)
    assert inspect("network", "a", "b") == [{"Name": "a"}]


@pytest.mark.external
@pytest.mark.parametrize(
    "message",
    [
        "Cannot connect to the Docker daemon at unix:///var/run/docker.sock. Is the docker daemon running?",
        "permission denied while trying to connect to the Docker daemon socket",
    ],
)
def test_unreachable_daemon_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, message: str
) -> None:
    _docker_that(tmp_path, f"echo '{message}' >&2", 1, monkeypatch)
    with pytest.raises(DockerError, match="could not connect to the Docker daemon") as caught:
        docker("ps")
    assert caught.value.detail == (message,)
    assert caught.value.hint is not None


@pytest.mark.external
def test_hanging_docker_command_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    _docker_that(tmp_path, "exec sleep 30", 0, monkeypatch)
    with pytest.raises(DockerError, match=r"`docker ps` timed out after 0.3 s"):
        docker("ps", timeout=0.3)
