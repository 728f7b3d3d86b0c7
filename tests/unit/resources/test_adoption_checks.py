"""Checks that must pass before kbpg adopts a cluster that it did not create."""

import dataclasses
from collections.abc import Callable
from typing import Any

import pytest
from tests.fakes.health_scenario import Scenario

from kbpg.common.secret import Secret
from kbpg.credentials import scram
from kbpg.engine.facts import Facts, NotKnown
from kbpg.services.data_directory import DataFact
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.resources.adoption import (
    AdoptionCheck,
    directory_contains,
    hba_allows_replication,
    is_mounted,
    to_host_path,
)
from kbpg.steps.resources.databases import databases_fact
from kbpg.steps.resources.files import DataDirectory, DataDirectoryFact

Break = Callable[[Scenario], None]
MOUNT = "/opt/keybuzz/postgres/data"


def doubts(scenario: Scenario, host: str = "db-2", rules: Any = ()) -> list[str]:
    facts: Facts = scenario.snapshot().facts
    proof = AdoptionCheck(scenario.context, facts)
    hba = next(f for f in proof.required_facts() if isinstance(f, RowsFact) and f.name == "pg_hba.conf rules")
    if rules:
        for name in scenario.context.db_names:
            scenario.answers[name][hba.key] = rules
        proof = AdoptionCheck(scenario.context, scenario.snapshot().facts)
    return proof.find_obstacles(host)


def where(scenario: Scenario) -> RowsFact:
    """Return the query for PostgreSQL's data directory."""
    facts = AdoptionCheck(scenario.context, scenario.snapshot().facts).required_facts()
    return next(f for f in facts if isinstance(f, RowsFact) and f.name == "data directory")


def unowned() -> Scenario:
    scenario = Scenario()
    scenario.nobodys()
    return scenario


def test_matching_cluster_has_no_obstacles() -> None:
    scenario = unowned()
    assert [doubts(scenario, host) for host in scenario.context.db_names] == [[], [], []]


# --- one host ------------------------------------------------------------------------------------------


def other_system(scenario: Scenario) -> None:
    scenario.change("db-2", DataFact(MOUNT), system_identifier="999")


def other_owner(scenario: Scenario) -> None:
    scenario.report("db-2", DataDirectoryFact(f"{MOUNT}/pgdata", 999), DataDirectory("70:70", 0o700, ""))


def other_name(scenario: Scenario) -> None:
    scenario.change("db-2", scenario.ask.node, name="pg2")


def other_scope(scenario: Scenario) -> None:
    scenario.change("db-2", scenario.ask.node, scope="batman")


def other_container(scenario: Scenario) -> None:
    scenario.report("db-2", scenario.containers("db-2"), {})


def other_mount(scenario: Scenario) -> None:
    scenario.container("db-2", "patroni")["HostConfig"]["Binds"] = ["/srv/pg:/var/lib/postgresql/data"]


def old_copy(scenario: Scenario) -> None:
    """The same cluster runs from another directory of the mount."""
    fact = where(scenario)
    scenario.report("db-2", fact, (("/var/lib/postgresql/data/main",),))


def old_log(scenario: Scenario) -> None:
    """Raft uses another directory, and the expected one is not empty."""
    binds = scenario.container("db-2", "patroni")["HostConfig"]["Binds"]
    binds[:] = [bind for bind in binds if "raft" not in bind]


def bridged(scenario: Scenario) -> None:
    scenario.container("db-2", "patroni")["HostConfig"]["NetworkMode"] = "bridge"


# --- the cluster ---------------------------------------------------------------------------------------


def away(scenario: Scenario) -> None:
    scenario.lost("db-3")


def other_raft_password(scenario: Scenario) -> None:
    scenario.silence("db-3", scenario.ask.member, "Raft on port 7000 uses another password")


def no_raft_password(scenario: Scenario) -> None:
    scenario.silence("db-3", scenario.ask.member, "Raft on port 7000 closed the connection")


def other_member(scenario: Scenario) -> None:
    status = scenario.get("db-1", scenario.ask.member)
    scenario.change("db-1", scenario.ask.member, partners={**status.partners, "192.0.2.99:7000": True})


def other_superuser_password(scenario: Scenario) -> None:
    scenario.silence("db-1", scenario.ask.roles, "port 5432: password authentication failed")


def other_app_password(scenario: Scenario) -> None:
    scenario.role("kb_app", verifier=scram.make_verifier(Secret("another-password")))


def md5(scenario: Scenario) -> None:
    scenario.role("replicator", verifier="md5" + "0" * 32)


def latin1(scenario: Scenario) -> None:
    rows = [(name, "LATIN1", True, [], "kb_admin", "C") for name in ("keybuzz", "not_in_the_inventory")]
    scenario.report("db-1", databases_fact(scenario.context), tuple(rows))


def leaderless(scenario: Scenario) -> None:
    scenario.change("db-1", scenario.ask.node, role="replica")


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        (other_system, "but the data directory here does not match: 999"),
        (other_owner, "the data directory is owned by 70:70; kbpg's image needs all its files owned by 999:999"),
        (other_name, "Patroni's node name is pg2, but the inventory has db-2"),
        (other_scope, "Patroni's scope is batman, but cluster.name is test"),
        (other_container, "no container is named patroni; `docker rename NAME patroni` needs no restart"),
        (other_mount, f"container patroni does not mount {MOUNT}"),
        (old_copy, f"PostgreSQL must use the data directory {MOUNT}/pgdata; found: {MOUNT}/main"),
        (old_log, "/opt/keybuzz/postgres/raft contains files that the container does not use"),
        (bridged, "container patroni uses network mode `bridge`, expected `host`"),
        (away, "db-3 is not streaming from the primary db-1"),
        (other_raft_password, "db-3: Raft on port 7000 uses another password (RAFT_PASS in the credentials"),
        (no_raft_password, "if Raft has none, set one: docs/adopting.md#prepare-the-cluster"),
        (other_member, "db-1: the Raft members are "),
        (other_superuser_password, "could not log in to db-1 as kb_admin with the credentials file"),
        (other_app_password, "POSTGRES_APP_PASS in the credentials file is not kb_app's password"),
        (md5, "replicator: passwords are stored as MD5"),
        (latin1, "database keybuzz has the encoding LATIN1"),
        (leaderless, "could not find its primary"),
    ],
)  # fmt: skip
def test_each_obstacle_is_reported(damage: Break, said: str) -> None:
    scenario = unowned()
    damage(scenario)
    found = doubts(scenario)
    assert len(found) == 1, found
    assert said in found[0]


def test_unreadable_data_directory_is_an_obstacle() -> None:
    scenario = unowned()
    scenario.answers["db-2"][DataFact(MOUNT).key] = NotKnown("cannot be read")
    assert "cannot be read" in doubts(scenario)[0]


# --- pg_hba.conf ---------------------------------------------------------------------------------------

WIDE = ("host", ["all"], ["all"], "0.0.0.0", "0.0.0.0", "scram-sha-256")
REPLICATION = ("host", ["replication"], ["replicator"], "192.0.2.0", "255.255.255.0", "md5")


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        ([REPLICATION], True),
        ([WIDE], False),  # `all` is not `replication`
        ([("host", ["replication"], ["repl"], "192.0.2.0", "255.255.255.0", "md5")], False),
        ([("host", ["replication"], ["all"], "all", None, "scram-sha-256")], True),
        ([("hostssl", ["replication"], ["all"], "all", None, "scram-sha-256")], False),
        ([("host", ["replication"], ["all"], "all", None, "reject"), REPLICATION], False),
        ([("host", ["replication"], ["all"], "db.example", None, "md5")], False),
        ([("local", ["replication"], ["all"], None, None, "trust")], False),
    ],
)
def test_hba_rules_that_allow_a_replication_login(rules: list[Any], allowed: bool) -> None:
    assert hba_allows_replication(rules, "192.0.2.2") is allowed


def test_other_replication_user_requires_an_hba_line_for_kbpg() -> None:
    scenario = unowned()
    leader = scenario.get("db-1", scenario.ask.node)
    others = tuple(dataclasses.replace(each, user="repl") for each in leader.replicas)
    scenario.change("db-1", scenario.ask.node, replicas=others)
    assert (
        "pg_hba.conf on db-1 needs a line such as `host replication replicator"
        in doubts(scenario, rules=[WIDE])[0]
    )
    assert doubts(scenario, rules=[REPLICATION]) == []


# --- mounts --------------------------------------------------------------------------------------------


def test_mounts_are_read_from_binds_and_mounts() -> None:
    container = {"Mounts": [{"Source": "/srv/a"}], "HostConfig": {"Binds": ["/srv/a:/a", "/srv/b:/b:ro"]}}
    mounted = {
        "Mounts": [{"Source": "/srv", "Destination": "/var/lib"}],
        "HostConfig": {"Binds": ["/srv/a:/a"]},
    }
    assert to_host_path(mounted, "/var/lib/pg/data") == "/srv/pg/data"
    assert to_host_path(mounted, "/a") == "/srv/a"
    assert to_host_path(mounted, "/elsewhere") == ""
    assert is_mounted(container, "/srv/a")
    assert is_mounted(container, "/srv/b/data")
    assert not is_mounted(container, "/srv")
    assert directory_contains("/opt/keybuzz", MOUNT)
    assert not directory_contains("/opt/key", MOUNT)
