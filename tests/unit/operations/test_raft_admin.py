"""Raft status across all members, stale members and their removal, and when a rebuild is refused."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import yaml
from tests.fakes.small_cluster import DATABASES, context

from kbpg.cluster.replicas import why_not_stop_patroni
from kbpg.operations.raft import (
    BeforeRebuild,
    config_without_partners,
    render_full_patroni_config,
    why_not_rebuild,
)
from kbpg.services.consensus import member_addresses
from kbpg.services.quorum import Consensus, ConsensusMember
from kbpg.steps.resources.wal_position import NO_DATA, WalPosition

CONTEXT = context()
MEMBERS = member_addresses(CONTEXT)
GHOST = "192.0.2.99:7000"


def member(
    name: str, *, quorum: bool = True, ghosts: tuple[str, ...] = (), away: str = ""
) -> ConsensusMember:
    partners = {address: other != away for other, address in MEMBERS.items() if other != name}
    partners |= dict.fromkeys(ghosts, False)
    leader = MEMBERS["db-1"] if quorum else None
    return ConsensusMember(leader, quorum, 3, 100, 10, partners, MEMBERS[name], "follower")


def consensus(**how: Any) -> Consensus:
    return Consensus(MEMBERS, {name: member(name, **how) for name in DATABASES})


def test_three_agreeing_members_are_healthy() -> None:
    found = consensus()
    assert found.is_healthy
    assert found.hosts_with_quorum_and_leader == list(DATABASES)
    assert found.members_not_in_inventory == {}
    document = found.to_json()
    assert (document["healthy"], document["quorum"]) == (True, True)
    assert [each["host"] for each in document["members"]] == list(DATABASES)


def test_unresponsive_member_is_shown_with_the_error() -> None:
    found = Consensus(MEMBERS, {**consensus().seen, "db-2": "no answer"})
    assert not found.is_healthy
    assert found.to_json()["members"][1] == {
        "host": "db-2",
        "address": MEMBERS["db-2"],
        "error": "no answer",
    }


def test_stale_members_are_listed_with_the_hosts_that_know_them() -> None:
    assert consensus(ghosts=(GHOST,)).members_not_in_inventory == {GHOST: list(DATABASES)}
    assert not consensus(ghosts=(GHOST,)).is_healthy


@pytest.mark.parametrize(
    ("found", "address", "reason"),
    [
        (consensus(ghosts=(GHOST,)), GHOST, None),
        (consensus(), MEMBERS["db-2"], "which is in the inventory and is responding"),
        (consensus(), GHOST, "is not a member of Raft"),
        (
            consensus(ghosts=(GHOST,), quorum=False),
            GHOST,
            "no quorum, which is required to change its members",
        ),
    ],
)
def test_which_members_may_be_removed(found: Consensus, address: str, reason: str | None) -> None:
    why = found.why_not_remove(address)
    assert why is None if reason is None else reason in str(why)


def test_unresponsive_inventory_member_may_be_removed() -> None:
    found = Consensus(MEMBERS, {**consensus(away="db-3").seen, "db-3": "no answer"})
    assert found.why_not_remove(MEMBERS["db-3"]) is None


def test_stale_members_count_toward_the_quorum() -> None:
    assert member("db-1").keeps_quorum_without(MEMBERS["db-2"])
    assert not member("db-1", away="db-3").keeps_quorum_without(MEMBERS["db-2"])
    assert not member("db-1", ghosts=(GHOST, "192.0.2.98:7000")).keeps_quorum_without(MEMBERS["db-2"])


@pytest.mark.parametrize(
    ("fields", "verdict"),
    [
        ({"log_failure": "it lacks 9 entries"}, "degraded: db-3 does not store the log: it lacks 9 entries"),
        ({"alarms": ("CORRUPT",)}, "degraded: Raft has raised the alarm CORRUPT"),
    ],
)
def test_connected_members_whose_logs_differ_do_not_agree(fields: dict[str, Any], verdict: str) -> None:
    found = Consensus(MEMBERS, {**consensus().seen, "db-3": replace(member("db-3"), **fields)})
    assert (found.verdict, found.to_json()["healthy"]) == (verdict, False)


def test_a_member_that_does_not_store_the_log_is_the_only_one_that_may_be_stopped() -> None:
    members = {**consensus().responding_members, "db-3": replace(member("db-3"), log_failure="behind")}
    assert "would lose its quorum" in str(why_not_stop_patroni("db-2", MEMBERS["db-2"], ("db-1",), members))
    assert why_not_stop_patroni("db-3", MEMBERS["db-3"], ("db-1",), members) is None


def test_no_quorum_if_the_raft_leader_has_none() -> None:
    """Members that lost their log count only the three that they know, while the leader counts stale members too."""
    others = {name: member(name) for name in ("db-2", "db-3")}
    leader = replace(member("db-1", quorum=False, ghosts=(GHOST,)), leader=MEMBERS["db-1"], state="leader")
    found = Consensus(MEMBERS, {"db-1": leader, **others})
    assert found.hosts_with_quorum_and_leader == []
    assert not found.to_json()["quorum"]
    # An unresponsive leader still counts if other members report it
    assert Consensus(MEMBERS, {"db-1": "no answer", **others}).hosts_with_quorum_and_leader == [
        "db-2",
        "db-3",
    ]
    # A partitioned member does not override those that follow another leader
    elsewhere = {name: replace(status, leader=MEMBERS["db-2"]) for name, status in others.items()}
    assert Consensus(MEMBERS, {"db-1": leader, **elsewhere}).hosts_with_quorum_and_leader == ["db-2", "db-3"]


LOST = BeforeRebuild(
    consensus(quorum=False),
    leaders=(),
    positions={name: WalPosition(2, 100, "7") for name in DATABASES},
    states=dict.fromkeys(DATABASES, "running"),
    recorded=dict.fromkeys(DATABASES, "7"),
)


def test_a_lost_quorum_may_be_rebuilt() -> None:
    assert why_not_rebuild(LOST) is None


def test_a_primary_in_failsafe_mode_prevents_a_rebuild_only_if_other_members_have_a_quorum() -> None:
    serving = replace(LOST, leaders=("db-1",), failsafe=True)
    assert why_not_rebuild(serving) is None
    assert "nothing to rebuild" in str(why_not_rebuild(replace(serving, consensus=consensus())))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"consensus": consensus()}, "there is nothing to rebuild"),
        ({"leaders": ("db-1",)}, "db-1 is running as the primary"),
        ({"lost": ("db-3",)}, "db-3 is unreachable, and its data may be the most advanced"),
        ({"states": {**LOST.states, "db-2": "exited"}}, "is not running on db-2: start it first"),
        ({"states": {**LOST.states, "db-2": "missing"}}, "is not running on db-2: start it first"),
        ({"positions": dict.fromkeys(DATABASES, "cannot be read")}, "could not read the data of any node"),
        ({"positions": {**LOST.positions, "db-2": WalPosition(2, 9, "8")}}, "different system identifiers"),
        ({"recorded": {**LOST.recorded, "db-2": "8"}}, "different system identifiers"),
        (
            {"positions": {**LOST.positions, "db-2": "no pg_control"}},
            "db-2: no pg_control; that data may be the most",
        ),
        ({"started": "20261123T135809Z", "leaders": ("db-1", "db-2")}, "db-1 and db-2 are both primaries"),
    ],
)
def test_a_rebuild_is_refused(change: dict[str, Any], reason: str) -> None:
    assert reason in (why_not_rebuild(replace(LOST, **change)) or "")


def test_unreachable_host_can_be_excluded_with_without() -> None:
    assert why_not_rebuild(replace(LOST, lost=("db-3",), without=("db-3",))) is None


GONE = replace(
    LOST,
    lost=("db-1", "db-2"),
    without=("db-1", "db-2"),
    states={"db-3": "running"},
    positions={"db-3": WalPosition(2, 100, "7")},
)
"""Only db-3 is on this side of a partition. The others may have a primary on theirs."""


def test_excluded_host_that_haproxy_reports_up_blocks_the_rebuild() -> None:
    dead = replace(GONE, has_up={"p-1": frozenset(), "p-2": frozenset({"db-3"})})
    assert why_not_rebuild(dead) is None
    alive = (
        why_not_rebuild(replace(GONE, has_up={"p-1": frozenset(), "p-2": frozenset({"db-1", "db-3"})})) or ""
    )
    assert alive.startswith("HAProxy on p-2 reports db-1 as up, so it is running and may be the primary")
    assert "power the host off" in alive


@pytest.mark.parametrize("sender", ["db-1", "db-2", ""])
def test_streaming_from_an_unreachable_primary_blocks_the_rebuild(sender: str) -> None:
    why = why_not_rebuild(replace(GONE, streams_from={"db-3": sender})) or ""
    assert why.startswith("db-3 is streaming from a primary that kbpg cannot reach")
    assert "wal_receiver_timeout" in why


def test_primary_that_can_be_stopped_does_not_block_the_rebuild() -> None:
    """Its Patroni is unresponsive, so no node reports it as the primary. It is stopped like the others."""
    two = replace(LOST, lost=("db-1",), without=("db-1",), states={"db-2": "running", "db-3": "running"})
    assert why_not_rebuild(replace(two, streams_from={"db-3": "db-2"})) is None
    assert why_not_rebuild(replace(LOST, streams_from={"db-3": ""})) is None


def test_host_with_unresponsive_docker_blocks_the_rebuild_if_haproxy_reports_it_up() -> None:
    seen = replace(
        LOST,
        consensus=Consensus(MEMBERS, {**LOST.consensus.seen, "db-2": "no answer"}),
        positions={**LOST.positions, "db-2": "cannot be read"},
        states={**LOST.states, "db-2": "unknown"},
        without=("db-2",),
        has_up={"p-1": frozenset({"db-2"})},
    )
    assert "reports db-2 as up" in (why_not_rebuild(seen) or "")
    assert why_not_rebuild(replace(seen, has_up={"p-1": frozenset({"db-1"})})) is None


def test_rebuild_with_a_new_primary_finishes_although_an_excluded_host_is_up() -> None:
    left = replace(GONE, started="20261123T135809Z", has_up={"p-1": frozenset({"db-1"})})
    assert "reports db-1 as up" in (why_not_rebuild(left) or "")
    assert why_not_rebuild(replace(left, leaders=("db-3",), consensus=consensus())) is None


def test_node_with_unreadable_data_must_be_excluded_explicitly() -> None:
    seen = replace(LOST, positions={**LOST.positions, "db-2": "no pg_control"}, without=("db-2",))
    assert why_not_rebuild(seen) is None
    assert seen.excluded_with_unknown_position == ("db-2",)
    assert why_not_rebuild(replace(seen, without=("db-1",))) is not None


def test_a_node_without_data_is_not_more_advanced() -> None:
    assert why_not_rebuild(replace(LOST, positions={**LOST.positions, "db-2": NO_DATA})) is None


def test_excluded_empty_host_needs_no_container() -> None:
    seen = replace(
        LOST, positions={**LOST.positions, "db-2": NO_DATA}, states={**LOST.states, "db-2": "missing"}
    )
    assert "is not running on db-2" in (why_not_rebuild(seen) or "")
    assert why_not_rebuild(replace(seen, without=("db-2",))) is None
    assert replace(seen, without=("db-2",)).excluded_without_container == ("db-2",)


def test_host_with_unresponsive_docker_can_be_excluded_only_if_its_raft_is_down() -> None:
    seen = replace(
        LOST,
        consensus=Consensus(MEMBERS, {**LOST.consensus.seen, "db-2": "no answer"}),
        positions={**LOST.positions, "db-2": "cannot be read"},
        states={**LOST.states, "db-2": "unknown"},
    )
    assert "Docker on db-2 is not responding, so patroni cannot be stopped there" in (
        why_not_rebuild(seen) or ""
    )
    left_out = replace(seen, without=("db-2",))
    assert why_not_rebuild(left_out) is None
    assert left_out.excluded_without_container == ("db-2",)
    alive = why_not_rebuild(replace(left_out, consensus=LOST.consensus)) or ""
    assert alive.startswith("Raft on db-2 is still running")


def test_two_primaries_do_not_count_as_a_nearly_finished_rebuild() -> None:
    left = replace(LOST, started="20261123T135809Z", leaders=("db-1", "db-2"), consensus=consensus())
    assert not left.only_joins_remain


def test_interrupted_rebuild_can_resume() -> None:
    """Its containers are stopped, or its first node is already the primary. Neither may block the resumed rebuild."""
    left = replace(LOST, started="20261123T135809Z", states=dict.fromkeys(DATABASES, "exited"))
    assert why_not_rebuild(left) is None
    assert not left.only_joins_remain
    leading = replace(left, leaders=("db-1",), consensus=consensus())
    assert why_not_rebuild(leading) is None
    assert leading.only_joins_remain


def test_restarting_container_does_not_block_the_rebuild() -> None:
    assert why_not_rebuild(replace(LOST, states={**LOST.states, "db-1": "restarting"})) is None


def test_seed_configuration_differs_only_in_its_partners() -> None:
    text = render_full_patroni_config(CONTEXT, "db-1")
    before, after = yaml.safe_load(text), yaml.safe_load(config_without_partners(text))
    assert before["raft"].pop("partner_addrs") == [MEMBERS["db-2"], MEMBERS["db-3"]]
    assert after["raft"].pop("partner_addrs") == []
    assert before == after
