"""The rules that templates/patroni/guard.py adds to Patroni."""

import importlib.util
from types import SimpleNamespace as Fake

import pytest

PREFIX, OWN, OTHER = "/service/kb/", "192.0.2.1", "192.0.2.12"
REST = {"restapi": {"connect_address": f"{OWN}:8008"}}
LISTED, UNLISTED = {"db_hosts": f"{OTHER} {OWN}"}, {"db_hosts": OTHER}


@pytest.fixture
def guard(tmp_path, node_module):
    spec = node_module("guard").__spec__
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.STATE, module.WAITING = tmp_path, tmp_path / "waiting"
    return module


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
        config=None if empty else Fake(data={"ttl": 10}),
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
def test_who_may_take_the_leader_lock(guard, state, chosen, decision):
    if chosen:
        (guard.STATE / guard.CHOSEN).write_text(chosen)
    results = guard.may_take_lock(ha(**state), lambda: False), guard.may_take_lock(ha(**state), lambda: True)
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
def test_the_choice_counts_until_its_store_has_keys(guard, store, chosen, kept):
    """The node still remembers the keys of the former store."""

    class Ha(Fake):
        is_healthiest_node = touch_member = None

        def run_cycle(self):
            self.dcs.cluster = None if store == "unreachable" else ha(empty=store == "empty").cluster

    guard.extend_ha(Ha)
    (guard.STATE / guard.CHOSEN).write_text(chosen)
    Ha(**vars(ha(empty=False))).run_cycle()
    assert (guard.STATE / guard.CHOSEN).exists() is kept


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
def test_when_a_raft_member_waits(guard, files, quorum, tags, reason):
    for name in files.split():
        (guard.STATE / name).touch()
    guard.has_quorum, guard.primary_tags = lambda *_: quorum, lambda *_: tags
    config = {**REST, "postgresql": {"data_dir": guard.STATE}, "raft": {"partner_addrs": [f"{OTHER}:7000"]}}
    expected = getattr(guard, reason) if reason else ""
    assert guard.reason_to_wait(config, "") == expected
    guard.primary_tags = lambda *_: None
    assert guard.reason_to_wait(config, expected) == expected
