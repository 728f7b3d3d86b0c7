"""Raft status across all members, stale members and their removal, and when a rebuild is refused."""

from dataclasses import replace
from typing import Any

import pytest
import yaml
from tests.fakes.clock import Clock
from tests.fakes.outage_hosts import EMPTY, MEMBER, OutageHosts
from tests.fakes.small_cluster import DATABASES, context

from kbpg.cluster.outage.reader import UNREACHABLE
from kbpg.cluster.outage.state import WalPosition
from kbpg.cluster.replicas import why_not_stop_patroni
from kbpg.common.errors import Refused
from kbpg.operations.raft import (
    BeforeRebuild,
    Rebuild,
    config_without_partners,
    require_may_rebuild,
)
from kbpg.services.consensus import member_addresses
from kbpg.services.quorum import Consensus, ConsensusMember
from kbpg.steps.node import render_patroni_config
from kbpg.steps.resources.wal_position import NO_DATA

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


STARTED = "20261123T135809Z"


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch, clock: Clock) -> OutageHosts:
    fake = OutageHosts(CONTEXT)
    fake.lose_quorum()
    monkeypatch.setattr("kbpg.operations.raft.read_wal_position", lambda _, host: fake.positions[host.name])
    return fake


def why_not_rebuild(seen: BeforeRebuild) -> Refused | None:
    try:
        require_may_rebuild(seen)
    except Refused as error:
        return error
    return None


def read_state(cluster: OutageHosts, *without: str, started: str = "") -> BeforeRebuild:
    return replace(Rebuild(cluster.runtime(), without).read_state(), started=started)


def refusal(cluster: OutageHosts, *without: str, started: str = "") -> str:
    """Return the message, the details and the hint; "" if the rebuild is allowed."""
    error = why_not_rebuild(read_state(cluster, *without, started=started))
    return "\n".join((error.message, *error.detail, error.hint or "")) if error else ""


def regain_quorum(cluster: OutageHosts) -> None:
    cluster.set_members(has_quorum=True, leader=MEMBER.leader)


def test_a_lost_quorum_may_be_rebuilt(cluster: OutageHosts) -> None:
    assert refusal(cluster) == ""
    regain_quorum(cluster)
    assert refusal(cluster).startswith("cannot rebuild Raft: it has a quorum")


def test_a_running_primary_prevents_a_rebuild(cluster: OutageHosts) -> None:
    cluster.set_status("db-1", role="primary")
    assert "db-1 is running as the primary" in refusal(cluster)


def test_a_primary_in_failsafe_mode_prevents_a_rebuild_only_if_other_members_have_a_quorum(
    cluster: OutageHosts,
) -> None:
    cluster.set_status("db-1", role="primary", failsafe=True)
    assert refusal(cluster) == ""
    regain_quorum(cluster)
    assert "it has a quorum" in refusal(cluster)


def test_a_primary_in_failsafe_mode_is_stopped_so_it_does_not_replace_consent(cluster: OutageHosts) -> None:
    cluster.set_status("db-1", role="primary", failsafe=True)
    cluster.set_positions({"db-2": EMPTY})
    assert refusal(cluster).endswith("--without db-2")


@pytest.mark.parametrize("status", ["exited", None])
def test_a_stopped_node_is_to_be_started_first(cluster: OutageHosts, status: str | None) -> None:
    cluster.stop_patroni("db-2", status)
    assert "is not running on db-2" in refusal(cluster)
    assert refusal(cluster).endswith("kbpg apply-all --host db-2")


def test_a_missing_container_does_not_block_the_only_way_out(cluster: OutageHosts) -> None:
    """db-1 is lost, Raft's data is lost on the others, and db-2 has no container."""
    cluster.disconnect("db-1")
    cluster.stop_patroni("db-2", None)
    cluster.stop_patroni("db-3")
    for name in ("db-2", "db-3"):
        cluster.set_member_data(name, exists=False)
    assert refusal(cluster, "db-1") == ""


@pytest.mark.parametrize(
    ("positions", "reason"),
    [
        (dict.fromkeys(DATABASES, "cannot be read"), "no node has readable data"),
        ({"db-2": WalPosition(2, 9, "8")}, "different system identifiers"),
    ],
)
def test_a_rebuild_needs_the_data_of_one_cluster(cluster: OutageHosts, positions, reason: str) -> None:
    cluster.set_positions(positions)
    assert reason in refusal(cluster)


def test_the_record_of_another_cluster_prevents_a_rebuild(cluster: OutageHosts) -> None:
    cluster.record_identifier("8", "db-2")
    assert "different system identifiers" in refusal(cluster)


@pytest.mark.parametrize("problem", [UNREACHABLE, "no pg_control"])
def test_node_with_an_unknown_position_must_be_excluded_explicitly(
    cluster: OutageHosts, problem: str
) -> None:
    cluster.set_positions({"db-2": problem})
    assert "db-2 may have commits that the other nodes lack" in refusal(cluster)
    assert f"db-2: {problem}" in refusal(cluster)
    assert refusal(cluster).endswith("kbpg consensus rebuild --without db-2")
    assert refusal(cluster, "db-1") != ""
    assert refusal(cluster, "db-2") == ""
    assert read_state(cluster, "db-2").excluded_with_unknown_position == ("db-2",)


CUT_OFF = ("db-1", "db-2")
"""Only db-3 is on this side of a partition. These may have a primary on theirs."""


def test_excluded_host_that_haproxy_reports_up_blocks_the_rebuild(cluster: OutageHosts) -> None:
    cluster.disconnect(*CUT_OFF)
    cluster.report_up("px-1")
    cluster.report_up("px-2", "db-3")
    assert refusal(cluster, *CUT_OFF) == ""
    cluster.report_up("px-2", "db-1", "db-3")
    why = refusal(cluster, *CUT_OFF)
    assert "HAProxy on px-2 reports db-1 as up, so it is running and may be the primary" in why
    assert "power it off" in why


@pytest.mark.parametrize("sender", ["192.0.2.1", "192.0.2.2", None])
def test_streaming_from_an_unreachable_primary_blocks_the_rebuild(
    cluster: OutageHosts, sender: str | None
) -> None:
    cluster.disconnect(*CUT_OFF)
    cluster.stream("db-3", sender)
    why = refusal(cluster, *CUT_OFF)
    assert "db-3 is streaming from a primary that kbpg cannot reach" in why
    assert "wal_receiver_timeout" in why


@pytest.mark.parametrize("accepts_login", [False, True], ids=["no login", "login"])
def test_primary_that_can_be_stopped_does_not_block_the_rebuild(
    cluster: OutageHosts, accepts_login: bool
) -> None:
    """Its Patroni is unresponsive, so no node reports it as the primary. It is stopped like the others."""
    cluster.disconnect("db-1")
    cluster.hang_patroni("db-2")
    cluster.stream("db-3", "192.0.2.2")
    if accepts_login:
        cluster.accept_writes("db-2")
    assert refusal(cluster, "db-1") == ""


def test_an_unknown_sender_does_not_block_the_rebuild_if_all_nodes_can_be_stopped(
    cluster: OutageHosts,
) -> None:
    cluster.stream("db-3", None)
    assert refusal(cluster) == ""


def test_host_with_unresponsive_docker_blocks_the_rebuild_if_haproxy_reports_it_up(
    cluster: OutageHosts,
) -> None:
    cluster.hang_docker("db-2")
    cluster.report_up("px-1", "db-2")
    assert "reports db-2 as up" in refusal(cluster, "db-2")
    cluster.report_up("px-1", "db-1")
    assert refusal(cluster, "db-2") == ""


def test_rebuild_with_a_new_primary_finishes_although_an_excluded_host_is_up(cluster: OutageHosts) -> None:
    cluster.disconnect(*CUT_OFF)
    cluster.report_up("px-1", "db-1")
    assert "reports db-1 as up" in refusal(cluster, *CUT_OFF, started=STARTED)
    cluster.set_status("db-3", role="primary")
    regain_quorum(cluster)
    assert refusal(cluster, *CUT_OFF, started=STARTED) == ""


def test_a_node_without_data_is_not_more_advanced(cluster: OutageHosts) -> None:
    cluster.set_positions({"db-2": NO_DATA})
    assert refusal(cluster) == ""


def test_excluded_empty_host_needs_no_container(cluster: OutageHosts) -> None:
    cluster.set_positions({"db-2": NO_DATA})
    cluster.stop_patroni("db-2", None)
    assert refusal(cluster, "db-2") == ""
    assert read_state(cluster, "db-2").excluded_without_container == ("db-2",)


def test_host_with_unresponsive_docker_can_be_excluded_only_if_its_raft_is_down(cluster: OutageHosts) -> None:
    cluster.hang_docker("db-2")
    assert "Docker on db-2 is not responding, so patroni cannot be stopped there" in refusal(cluster)
    assert refusal(cluster, "db-2") == ""
    assert read_state(cluster, "db-2").excluded_without_container == ("db-2",)
    cluster.put("db-2", cluster.store.status_fact(), member("db-2", quorum=False))
    assert "Raft on db-2 is still running" in refusal(cluster, "db-2")


def test_two_primaries_do_not_count_as_a_nearly_finished_rebuild(cluster: OutageHosts) -> None:
    cluster.set_status("db-1", role="primary")
    cluster.set_status("db-2", role="primary")
    regain_quorum(cluster)
    assert not read_state(cluster, started=STARTED).only_joins_remain
    assert "db-1 and db-2 are both primaries" in refusal(cluster, started=STARTED)


def test_interrupted_rebuild_can_resume_with_stopped_containers(cluster: OutageHosts) -> None:
    for name in DATABASES:
        cluster.stop_patroni(name)
    assert refusal(cluster, started=STARTED) == ""
    assert not read_state(cluster, started=STARTED).only_joins_remain


def test_interrupted_rebuild_can_resume_with_its_new_primary(cluster: OutageHosts) -> None:
    cluster.set_status("db-1", role="primary")
    cluster.stop_patroni("db-2")
    cluster.stop_patroni("db-3")
    regain_quorum(cluster)
    assert refusal(cluster, started=STARTED) == ""
    assert read_state(cluster, started=STARTED).only_joins_remain


def test_restarting_container_does_not_block_the_rebuild(cluster: OutageHosts) -> None:
    cluster.stop_patroni("db-1", "restarting")
    assert refusal(cluster) == ""


def test_seed_configuration_differs_only_in_its_partners() -> None:
    text = render_patroni_config(CONTEXT, CONTEXT.inventory.host("db-1"))
    before, after = yaml.safe_load(text), yaml.safe_load(config_without_partners(text))
    assert before["raft"].pop("partner_addrs") == [MEMBERS["db-2"], MEMBERS["db-3"]]
    assert after["raft"].pop("partner_addrs") == []
    assert before == after
