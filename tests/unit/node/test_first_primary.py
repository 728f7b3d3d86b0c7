"""Which node may lead an empty consensus store, and which must not join."""

from types import SimpleNamespace as Fake
from unittest.mock import Mock

import pytest

from kbpg.on_host.node import first_primary, startup
from kbpg.on_host.node.adapter.node import Node
from kbpg.on_host.node.adapter.settings import Settings, listed_hosts
from kbpg.on_host.node.extension import Extension

PREFIX, OWN, OTHER = "/service/kb/", "192.0.2.1", "192.0.2.12"
REST = {"restapi": {"connect_address": f"{OWN}:8008"}}
LISTED, UNLISTED = {"db_hosts": f"{OTHER} {OWN}"}, {"db_hosts": OTHER}


@pytest.fixture(autouse=True)
def state_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(startup, "STATE", tmp_path)
    monkeypatch.setattr(startup, "WAITING", tmp_path / "waiting")


def ha(
    *,
    empty=True,
    primary=False,
    other_primary=False,
    candidate="",
    registered=True,
    tags=LISTED,
    paused=False,
):
    cluster = Fake(
        config=None if empty else Fake(data={"ttl": 10}, version=1),
        failover=Fake(candidate=candidate) if candidate else None,
        has_member=lambda name: registered,
        leader=None,
        members=[Fake(tags=tags)],
    )
    return Fake(
        cluster=cluster,
        state_handler=Fake(name="db-1", is_starting=lambda: False, is_primary=lambda: primary),
        is_paused=lambda: paused,
        dcs=Fake(client_path=lambda key: PREFIX + key),
        patroni=Fake(config=REST),
        fetch_nodes_statuses=lambda members: [Fake(in_recovery=not other_primary)],
    )


@pytest.mark.parametrize(
    ("state", "chosen", "decision"),
    [
        ({}, "", "never"),
        ({}, "/pg17/kb/", "never"),
        ({"candidate": "db-2"}, "", "never"),
        ({"other_primary": True}, PREFIX, "never"),
        ({"empty": False, "registered": False, "tags": UNLISTED}, "", "never"),
        ({}, PREFIX, "always"),
        ({"primary": True}, "", "Patroni"),
        ({"candidate": "db-1"}, "", "Patroni"),
        ({"paused": True}, PREFIX, "Patroni"),
        ({"empty": False}, PREFIX, "Patroni"),
        ({"empty": False, "tags": UNLISTED}, "", "Patroni"),
        ({"empty": False, "registered": False, "tags": {}}, "", "Patroni"),
    ],
)
def test_who_may_take_the_leader_lock(state, chosen, decision):
    if chosen:
        (startup.STATE / first_primary.CHOSEN).write_text(chosen)
    node = Node(ha(**state))
    results = (
        first_primary.may_take_lock(node, lambda: False),
        first_primary.may_take_lock(node, lambda: True),
    )
    assert results == {"never": (False, False), "always": (True, True), "Patroni": (False, True)}[decision]


@pytest.mark.parametrize(
    ("store", "chosen", "kept"),
    [
        ("empty", PREFIX, True),
        ("unreachable", PREFIX, True),
        ("keys", PREFIX, False),
        ("keys", "/pg17/kb/", True),
    ],
)
def test_the_choice_counts_until_its_store_has_keys(store, chosen, kept):
    """The node still remembers the keys of the former store."""
    patroni = ha(empty=False)
    patroni.state_handler.state = "stopped"
    patroni.has_lock = lambda _: False

    def run_cycle():
        patroni.dcs.cluster = None if store == "unreachable" else ha(empty=store == "empty").cluster

    (startup.STATE / first_primary.CHOSEN).write_text(chosen)
    Extension(Node(patroni), Mock(fence=Fake(enforce=lambda: None))).run_cycle(run_cycle)
    assert (startup.STATE / first_primary.CHOSEN).exists() is kept


@pytest.mark.parametrize(
    ("files", "quorum", "tags", "reason"),
    [
        ("PG_VERSION", False, None, "LOST_LOG"),
        ("PG_VERSION", True, None, ""),
        ("PG_VERSION new-cluster", False, None, ""),
        ("PG_VERSION a.journal", False, None, ""),
        ("PG_VERSION a.journal", True, LISTED, ""),
        ("PG_VERSION a.journal", True, UNLISTED, "REMOVED"),
        ("", False, UNLISTED, ""),
    ],
)
def test_when_a_raft_member_waits(files, quorum, tags, reason):
    for name in files.split():
        (startup.STATE / name).touch()
    config = {**REST, "postgresql": {"data_dir": startup.STATE}, "raft": {"partner_addrs": [f"{OTHER}:7000"]}}
    settings = Settings(config)
    settings.partners_have_quorum = lambda: quorum
    settings.fetch_hosts_listed_by_primaries = lambda: [listed_hosts(tags)] if tags else []
    expected = getattr(startup, reason) if reason else None
    assert startup.reason_to_wait(settings, None, replica_only=False) == expected
    settings.fetch_hosts_listed_by_primaries = list
    assert startup.reason_to_wait(settings, expected, replica_only=False) == expected


def test_only_the_chosen_node_of_an_empty_store_skips_the_timeline_check():
    assert not first_primary.is_deliberate_promotion(Node(ha()))
    (startup.STATE / first_primary.CHOSEN).write_text(PREFIX)
    assert first_primary.is_deliberate_promotion(Node(ha()))
    assert not first_primary.is_deliberate_promotion(Node(ha(empty=False)))
