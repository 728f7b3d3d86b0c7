"""Safety checks before a replica's data is replaced or its Patroni is stopped, one condition at a time."""

from dataclasses import replace
from typing import Any

import pytest

from kbpg.cluster.replicas import (
    CLONE_WAL_RESERVE,
    ReplicaState,
    check_disk_space_for_clone,
    disk_space_for_clone,
    why_not_replace_data,
    why_not_stop_patroni,
)
from kbpg.services.quorum import ConsensusMember

GB = 1 << 30
FIT = ReplicaState(
    host="db-2",
    leaders=("db-1",),
    writable=True,
    quorum=True,
    leader_identifier="7",
    identifier="7",
    recorded="7",
    reaches_leader=True,
    size=GB,
    leader_size=GB,
    free=4 * GB,
)


def test_replica_of_a_healthy_primary_may_be_reinitialized() -> None:
    assert why_not_replace_data(FIT) is None


def test_unreadable_data_is_identified_by_the_ownership_record() -> None:
    assert why_not_replace_data(replace(FIT, identifier="")) is None


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"leaders": ()}, "there is no healthy primary"),
        ({"leaders": ("db-1", "db-3")}, "both claim to be the primary"),
        ({"leaders": ("db-2",)}, "is the primary, whose data is never replaced"),
        ({"leads": True}, "is the primary, whose data is never replaced"),
        ({"writable": False}, "does not accept writes"),
        ({"quorum": False}, "has no quorum"),
        ({"leader_identifier": ""}, "could not read the system identifier of db-1"),
        ({"recorded": ""}, "no record"),
        (
            {"recorded": "8"},
            "the ownership record on db-2 has system identifier 8, but the primary db-1 has 7",
        ),
        ({"identifier": "8"}, "the data on db-2 has system identifier 8, but the primary db-1 has 7"),
        ({"foreign": "PostgreSQL 15 data"}, "PostgreSQL 15 data"),
        ({"reaches_leader": False}, "cannot connect to PostgreSQL on db-1"),
    ],
)
def test_each_failed_condition_refuses_with_its_reason(change: dict[str, Any], reason: str) -> None:
    assert reason in (why_not_replace_data(replace(FIT, **change)) or "")


def test_keeping_old_data_needs_disk_space_for_both_copies() -> None:
    tight = replace(FIT, free=disk_space_for_clone(GB) - 1)
    assert check_disk_space_for_clone(tight, keep=True) == (
        f"a clone needs {disk_space_for_clone(GB) >> 20} MB on db-2 in addition to the existing data, "
        f"but only {(disk_space_for_clone(GB) - 1) >> 20} MB are free"
    )
    assert check_disk_space_for_clone(tight, keep=False) is None
    assert check_disk_space_for_clone(replace(tight, free=disk_space_for_clone(GB)), keep=True) is None


def test_clone_needs_more_disk_space_than_the_primary_uses() -> None:
    assert disk_space_for_clone(10 * GB) == 11 * GB + CLONE_WAL_RESERVE


def raft(name: str, **connected: bool) -> ConsensusMember:
    partners = {f"192.0.2.{number[-1]}:7000": up for number, up in connected.items()}
    return ConsensusMember("192.0.2.1:7000", True, 1, 1, 1, partners, f"192.0.2.{name[-1]}:7000", "follower")


AWAY = ("db-2", "192.0.2.2:7000", ("db-1",))


def test_replica_may_be_stopped_if_the_others_keep_the_quorum() -> None:
    assert why_not_stop_patroni(*AWAY, {"db-1": raft("db-1", n2=True, n3=True)}) is None


def test_replica_that_is_already_down_may_be_restarted() -> None:
    assert why_not_stop_patroni(*AWAY, {"db-1": raft("db-1", n2=False, n3=True)}) is None


def test_two_of_five_members_may_be_down() -> None:
    assert why_not_stop_patroni(*AWAY, {"db-1": raft("db-1", n2=True, n3=False, n4=True, n5=True)}) is None


@pytest.mark.parametrize(
    ("leaders", "statuses", "reason"),
    [
        (("db-2",), {"db-1": raft("db-1", n2=True, n3=True)}, "switch over first"),
        ((), {"db-1": raft("db-1", n2=True, n3=True)}, "there is no primary"),
        (("db-1",), {}, "Raft on db-1 is not responding"),
        (("db-1",), {"db-1": raft("db-1", n2=True, n3=False)}, "would lose its quorum"),
        # Five members, two of them stale: the quorum is three, so no node may stop
        (("db-1",), {"db-1": raft("db-1", n2=True, n3=True, n8=False, n9=False)}, "would lose its quorum"),
    ],
)
def test_node_that_the_cluster_needs_is_not_stopped(
    leaders: tuple[str, ...], statuses: dict[str, ConsensusMember], reason: str
) -> None:
    assert reason in (why_not_stop_patroni("db-2", "192.0.2.2:7000", leaders, statuses) or "")
