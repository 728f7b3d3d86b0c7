"""Ownership checks before `destroy`: what on the hosts belongs to this cluster."""

import json
import subprocess
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context

from kbpg.cli.operating.destroy import format_removal_plan
from kbpg.cluster.replicas import DirectorySpaceFact
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.transport.host import Output
from kbpg.on_host.log_shipping.settings import CONTAINERS_DIR
from kbpg.operations.uninstall import (
    BeforeRemoval,
    HostFootprint,
    RemovalOptions,
    find_ownership_problems,
    read_host_footprints,
)
from kbpg.services.data_directory import DataFact, DataState, Ownership
from kbpg.services.docker import ContainersFact, ImagesFact
from kbpg.services.files import FileFact
from kbpg.services.volumes import KeptDataVolumeFact, MissingVolumesFact

CONTEXT = context()
DATA = DataState("/opt/keybuzz/postgres/data/pgdata", True, "16", "7")
OURS = Ownership("kb", "7")


def container(name: str, *binds: str, label: bool = True) -> dict[str, Any]:
    labels = {"kbpg.spec": "1"} if label else None
    mounts = list(binds or (f"/opt/keybuzz/{name}:/etc/{name}:ro",))
    return {"Name": f"/{name}", "Config": {"Labels": labels}, "HostConfig": {"Binds": mounts}}


def stock() -> dict[str, HostFootprint]:
    nodes = {
        name: HostFootprint(name, {"patroni": container("patroni")}, {}, data=DATA, owner=OURS)
        for name in ("db-1", "db-2", "db-3")
    }
    routes = frozenset({"192.0.2.1", "192.0.2.2", "192.0.2.3"})
    return {**nodes, "px-1": HostFootprint("px-1", {"haproxy": container("haproxy")}, {}, routes=routes)}


def found(name: str, **change: Any) -> list[str]:
    return find_ownership_problems(CONTEXT, {**stock(), name: replace(stock()[name], **change)})


def test_own_installation_has_no_ownership_problems() -> None:
    assert find_ownership_problems(CONTEXT, stock()) == []


@pytest.mark.parametrize(("base", "problems"), [("/opt/keybuzz", 0), ("/opt/other", 1)])
def test_log_shipper_may_mount_dockers_directory(base: str, problems: int) -> None:
    mounts = (f"{base}/log-shipper:/etc/log-shipper:ro", f"/srv/docker/containers:{CONTAINERS_DIR}:ro")
    shipper = container("kbpg-log-shipper", *mounts)
    assert len(found("db-1", containers={"kbpg-log-shipper": shipper})) == problems


def test_leftovers_of_a_killed_run_have_no_ownership_problems() -> None:
    nothing = DataState(DATA.path, present=False)
    assert found("db-1", containers={}, data=nothing, owner=Ownership()) == []
    half = DataState(DATA.path, True, "", "")
    assert found("db-2", containers={}, data=half) == []
    assert found("px-1", containers={}, routes=frozenset()) == []


@pytest.mark.parametrize(
    ("name", "change", "reason"),
    [
        ("db-1", {"owner": Ownership("other", "7")}, "belongs to cluster other, not kb"),
        ("db-1", {"owner": Ownership()}, "kbpg has no record of it"),
        ("db-2", {"data": replace(DATA, system_identifier="8")}, "ownership record has system identifier 7"),
        ("db-3", {"data": replace(DATA, readable=False, system_identifier="")}, "pg_control cannot be read"),
        ("db-1", {"containers": {"patroni": container("patroni", label=False)}}, "was not started by kbpg"),
        (
            "db-1",
            {"containers": {"patroni": container("patroni", "/opt/keybuzz2/data:/data:rw")}},
            "mounts /opt/keybuzz2/data:/data:rw, outside /opt/keybuzz/",
        ),
        ("px-1", {"routes": frozenset({"192.0.2.71"})}, "serves another cluster: 192.0.2.71"),
        ("px-1", {"problem": "Docker is not responding"}, "Docker is not responding"),
    ],
)
def test_ownership_problem_is_reported_with_its_host(name: str, change: dict[str, Any], reason: str) -> None:
    (line,) = [line for line in found(name, **change) if reason in line]
    assert line.startswith(f"{name}: ")


def test_host_of_another_cluster_with_the_same_name_is_detected() -> None:
    """Its data and its record agree with each other, and not with the other hosts."""
    stranger = replace(DATA, system_identifier="8")
    lines = found("db-3", data=stranger, owner=Ownership("kb", "8"))
    assert lines == ["db-3: system identifier 8 here, 7 on db-1, 7 on db-2"]


def test_proxy_that_routes_to_one_of_our_nodes_is_ours() -> None:
    assert found("px-1", routes=frozenset({"192.0.2.3", "192.0.2.9"})) == []


def test_the_routes_of_a_proxy_are_read_from_its_configuration() -> None:
    config = "listen primary\n    server db-1 192.0.2.1:5432\n    server b 2001:db8::1:5432\n"
    proxy = FakeHost(
        "px-1",
        answers={
            ContainersFact: lambda host, question: Output(0, "[]"),
            ImagesFact: lambda host, question: Output(0, "[]"),
            FileFact: lambda host, question: Output(0, f"0:0 644\n{config}"),
        },
    )
    runtime = make_cluster_runtime(CONTEXT, {"px-1": proxy}, FakeHost("c"))
    assert read_host_footprints(runtime)["px-1"].routes == {"192.0.2.1", "2001:db8::1"}


def test_images_of_other_major_versions_belong_to_the_cluster() -> None:
    tags = ["patroni-pg16-raft:latest", "patroni-pg17-raft:latest", "patroni-pg18-raft:previous"]
    images = [
        {"RepoTags": [tag], "Config": {"Labels": {"kbpg.inputs": "1"}}} for tag in (*tags, "own:latest")
    ]
    proxy = FakeHost(
        "px-1",
        answers={
            ContainersFact: lambda host, question: Output(0, "[]"),
            ImagesFact: lambda host, question: Output(0, json.dumps(images)),
            FileFact: lambda host, question: Output(44, ""),
        },
    )
    runtime = make_cluster_runtime(CONTEXT, {"px-1": proxy}, FakeHost("c"))
    assert list(read_host_footprints(runtime)["px-1"].images) == tags


def removal_plan(data: str, usage: Output, fstab: str = "") -> list[str]:
    def mounts(resolved: str) -> Output:
        return Output(0, "\n--- kbpg\n".join((resolved, fstab, "/dev/sda / ext4 rw 0 0")))

    node = FakeHost(
        "db-1",
        answers={
            ContainersFact: lambda host, question: Output(0, "[]"),
            ImagesFact: lambda host, question: Output(0, "[]"),
            FileFact: lambda host, question: Output(44, ""),
            DataFact: lambda host, question: Output(0, data),
            DirectorySpaceFact: lambda host, question: usage,
            MissingVolumesFact: lambda host, question: mounts(f"{DATA.path}/pg_wal"),
            KeptDataVolumeFact: lambda host, question: mounts("/mnt/former/kbpg-data-1"),
        },
    )
    runtime = make_cluster_runtime(CONTEXT, {"db-1": node}, FakeHost("c"))
    before = BeforeRemoval(read_host_footprints(runtime), clients={}, leaders=(), unreachable=())
    _, *lines = format_removal_plan(Mock(context=CONTEXT), before, RemovalOptions(with_data=True))
    return [line.text for line in lines]


@pytest.mark.parametrize(
    ("usage", "size"), [(Output(0, "2048\n4096\n"), "2 MB"), (Output(1, ""), "an unknown amount")]
)
def test_removal_plan_does_not_show_unmeasured_data_as_empty(usage: Output, size: str) -> None:
    (line,) = removal_plan(f"{DATA.path}\n16\n7\n0\n", usage)
    assert f"db-1: {size} of data in" in line


def test_removal_plan_warns_about_a_volume_that_is_not_mounted() -> None:
    line, warning = removal_plan("", Output(0, "0\n4096\n"), "/dev/sdb /opt/keybuzz ext4 nofail 0 2")
    assert line == "  db-1: an unknown amount of data"
    assert "/opt/keybuzz is in /etc/fstab but not mounted" in warning


def test_removal_plan_warns_about_moved_data_whose_volume_is_not_mounted() -> None:
    fstab = "/dev/sdb /mnt/former ext4 nofail 0 2"
    line, warning = removal_plan(f"{DATA.path}\n16\n7\n0\n", Output(0, "2048\n4096\n"), fstab)
    assert ", kept" in line
    assert "/mnt/former is in /etc/fstab but not mounted" in warning


@pytest.mark.external
def test_every_link_to_moved_data_is_resolved(tmp_path) -> None:
    fact = KeptDataVolumeFact(str(tmp_path / "my data"))
    (tmp_path / "my data.old-1").mkdir()
    (tmp_path / "my data.old-2").symlink_to("/mnt/former/kbpg-data-1")
    (tmp_path / "fstab").write_text("/dev/sdb /mnt/former ext4 nofail 0 2")

    def missing_volume() -> str | None:
        script = fact.script.replace("/etc/fstab", str(tmp_path / "fstab"))
        return fact.parse(Output(0, subprocess.check_output(["sh", "-c", script], text=True)))

    assert missing_volume() == "/mnt/former"
    (tmp_path / "my data.old-2").unlink()
    assert missing_volume() is None
