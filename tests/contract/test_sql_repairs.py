"""Repairs that Patroni usually forestalls, on a local PostgreSQL."""

import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.fakes.fake_host import FakeHost
from tests.migration.servers import Node, give_to_server

from kbpg.common.errors import Refused
from kbpg.engine.transport import sql
from kbpg.health import repair
from kbpg.health.finding import Action, Repair

pytestmark = pytest.mark.external

CREATE_SLOT = Repair(Action.CREATE_SLOT, "db-2", "create", parameters={"leader": "db-1", "slot": "db_2"})
SLOTS = "select slot_name, slot_type, restart_lsn is not null from pg_replication_slots"


@pytest.fixture
def server(monkeypatch):
    """The server of db-1."""
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        give_to_server(name)
        node = Node(Path(name, "node"), 16)
        node.initialize()
        node.start()
        monkeypatch.setattr(sql, "connect", lambda *_, **__: node.connect("admin", "postgres"))
        try:
            yield node
        finally:
            node.stop()


def perform(action):
    runtime = Mock(hosts={"db-1": FakeHost("db-1")})
    repair.perform_repair(repair.RepairContext(runtime, None, ()), action)


def test_a_missing_slot_is_created_once_and_retains_wal(server, monkeypatch):
    monkeypatch.setattr(repair, "find_primary", lambda _: "db-1")
    monkeypatch.setattr(repair, "await_streaming", Mock())
    perform(CREATE_SLOT)
    perform(CREATE_SLOT)
    assert server.admin(SLOTS) == [("db_2", "physical", True)]


def test_no_slot_is_created_on_a_former_primary(server, monkeypatch):
    monkeypatch.setattr(repair, "find_primary", lambda _: "db-3")
    with pytest.raises(Refused, match="the primary is now db-3"):
        perform(CREATE_SLOT)
    assert server.admin(SLOTS) == []


def test_paused_replay_is_resumed(server):
    server.stop()
    (server.data / "standby.signal").touch()
    server.start()
    server.admin("select pg_wal_replay_pause()")
    perform(Repair(Action.RESUME_REPLAY, "db-1", "resume"))
    assert server.admin("select pg_get_wal_replay_pause_state()") == [("not paused",)]
