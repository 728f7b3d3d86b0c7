"""Nodes that `kbpg advise` cannot read."""

import os
import signal
import threading
from dataclasses import replace
from types import SimpleNamespace

import psycopg
import pytest
from tests.fakes.small_cluster import context

from kbpg.capabilities.advice.health.nodes import connect_to_node
from kbpg.capabilities.advice.health.observers import locate_observers
from kbpg.engine.context import SiblingCluster
from kbpg.engine.transport import sql


@pytest.mark.external
def test_the_deadline_ends_a_query_on_a_frozen_node_but_not_a_long_session(server, monkeypatch):
    monkeypatch.setattr(sql, "connect", lambda *_, **__: server.connect("admin"))
    runtime = SimpleNamespace(context=context(), hosts={"db-1": None})
    with connect_to_node(runtime, "db-1", "app", seconds=3) as connection:
        for _ in range(8):
            connection.execute("select pg_sleep(0.5)")
        backend = connection.info.backend_pid
        os.kill(backend, signal.SIGSTOP)
        thaw = threading.Timer(15, os.kill, (backend, signal.SIGCONT))
        thaw.start()
        try:
            with pytest.raises(psycopg.OperationalError):
                connection.execute("select")
        finally:
            thaw.cancel()
            os.kill(backend, signal.SIGCONT)


def test_a_replica_that_an_upgrade_has_converted_counts_as_unread():
    upgrading = replace(context(), sibling=SiblingCluster(frozenset({"db-3"}), 18, serves_clients=False))
    observers = locate_observers(SimpleNamespace(context=upgrading), "db-1", None)
    assert list(observers.unread) == ["db-3"]
