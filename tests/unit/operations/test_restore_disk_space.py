"""Placing a restored copy: next to a replica's data if it fits, otherwise in its place if another replica streams."""

from types import SimpleNamespace

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context, looking

from kbpg.capabilities.backup.operations import restore_copy, restore_placement
from kbpg.capabilities.backup.operations.restore_placement import (
    CopyPlacement,
    DiskSpace,
    find_copy_placement,
    has_placeholder,
    hosts_with_placeholder,
)
from kbpg.cluster.replicas import DirectorySpaceFact
from kbpg.common.errors import HostError, Refused
from kbpg.engine.facts import NotKnown
from kbpg.services.data_directory import DataFact, DataState
from kbpg.services.layout import host_paths
from kbpg.services.missing_data import data_volumes_fact

GB = 1 << 30
WIDE, TIGHT, FULL = DiskSpace(5 * GB, 9 * GB), DiskSpace(5 * GB, 3 * GB), DiskSpace(3 * GB, 1 * GB)


@pytest.mark.parametrize(
    ("leading", "second", "third", "found"),
    [
        (WIDE, WIDE, TIGHT, CopyPlacement("db-2")),
        (WIDE, TIGHT, WIDE, CopyPlacement("db-3")),
        (TIGHT, WIDE, TIGHT, CopyPlacement("db-2", full="db-1")),
        (TIGHT, TIGHT, TIGHT, CopyPlacement("db-2", vacated=True, full="db-1")),
        (WIDE, FULL, TIGHT, CopyPlacement("db-3", vacated=True)),
        (WIDE, FULL, FULL, None),
        (WIDE, TIGHT, None, None),  # it is the only replica
        (WIDE, WIDE, None, CopyPlacement("db-2")),
    ],
)
def test_copy_placement_depends_on_disk_space(
    leading: DiskSpace, second: DiskSpace, third: DiskSpace | None, found: CopyPlacement | None
) -> None:
    rooms = {"db-1": leading, "db-2": second, **({"db-3": third} if third else {})}
    assert find_copy_placement(rooms, "db-1", 6 * GB, clients=True) == found


def test_table_restore_needs_no_disk_space_on_the_primary() -> None:
    assert find_copy_placement({"db-1": FULL, "db-2": WIDE}, "db-1", 6 * GB, clients=False) == CopyPlacement(
        "db-2"
    )


def test_which_placements_cost_a_replica() -> None:
    assert not CopyPlacement("db-2").costs_a_replica
    assert CopyPlacement("db-2", full="db-1").costs_a_replica
    assert CopyPlacement("db-2", vacated=True).costs_a_replica


def test_placeholder_check_queries_every_host_and_fails_if_one_is_unreachable() -> None:
    paths = host_paths(context())
    whole, place = (DataState(paths.pgdata, True, version, "7") for version in ("16", ""))
    answers: dict[str, object] = {"db-1": whole, "db-2": place, "db-3": whole}
    hosts = {name: FakeHost(name) for name in answers}
    runtime = looking(hosts, context(), lambda name: {DataFact(paths.data_mount).key: answers[name]})
    assert hosts_with_placeholder(runtime) == ["db-2"]
    assert [has_placeholder(runtime, name) for name in answers] == [False, True, False]
    answers["db-3"] = NotKnown("the SSH connection was lost")
    with pytest.raises(HostError, match="db-3: the SSH connection was lost"):
        hosts_with_placeholder(runtime)


@pytest.fixture
def unmeasured(monkeypatch):
    """Return a function that makes a runtime in which the disk query fails on the given hosts."""
    replicas = [SimpleNamespace(name=name, state="streaming") for name in ("db-2", "db-3")]
    monkeypatch.setattr(restore_placement, "list_switchover_candidates", lambda *_: replicas)
    paths = host_paths(context())
    key = DirectorySpaceFact(paths.data_mount, paths.pgdata).key
    volumes = data_volumes_fact(context()).key

    def make_runtime(*failing):
        answers = dict.fromkeys(context().db_names, (WIDE.data, WIDE.free))
        answers |= dict.fromkeys(failing, NotKnown("timed out"))
        hosts = {name: FakeHost(name) for name in answers}
        return looking(hosts, context(), lambda name: {key: answers[name], volumes: {}})

    return make_runtime


def test_a_copy_is_placed_only_on_disks_that_were_measured(unmeasured) -> None:
    read = restore_placement.read_primary_and_replica_disk_space
    assert read(unmeasured("db-2"), "db-1") == {"db-1": WIDE, "db-3": WIDE}
    with pytest.raises(Refused, match="no streaming replica on whose host"):
        read(unmeasured("db-2", "db-3"), "db-1")
    with pytest.raises(HostError, match="db-1: could not measure the disk space: timed out"):
        read(unmeasured("db-1"), "db-1")


@pytest.mark.parametrize("failing", ["db-1", "db-2"])
def test_the_old_primary_does_not_clone_after_a_failed_disk_query(unmeasured, failing, monkeypatch) -> None:
    held = set()
    monkeypatch.setattr(
        restore_placement, "run_agent_with_patroni_stopped", lambda _, host, __: held.add(host)
    )
    monkeypatch.setattr(restore_placement, "has_placeholder", lambda _, host: host in held)
    assert not restore_placement.add_placeholder_if_disk_full(unmeasured(), "db-1", "db-2")
    assert restore_placement.add_placeholder_if_disk_full(unmeasured(failing), "db-1", "db-2")


def test_a_broken_disk_does_not_prevent_a_restore_without_a_primary(unmeasured, monkeypatch) -> None:
    monkeypatch.setattr(restore_copy.agent, "call_agent", lambda *_: (1, 100))
    assert restore_copy._most_advanced_host(unmeasured("db-1")) == "db-2"
