"""Listing sessions and terminating transactions on a real PostgreSQL."""

import psycopg
import pytest
from tests.fakes.small_cluster import DATABASES, hosts, runtime
from tests.fakes.waiting import until
from tests.unit.advice.conftest import installation, running_server  # noqa: F401 - fixtures

from kbpg.engine.transport import sql
from kbpg.services.client_sessions import ClientSession, SessionRowsFact, terminate_transactions

pytestmark = pytest.mark.external

CLUSTER = runtime("cluster", hosts(DATABASES))


@pytest.fixture
def node(running_server, monkeypatch):  # noqa: F811
    monkeypatch.setattr(sql, "connect", lambda *_, **__: running_server.connect("admin", "postgres"))
    return running_server


def read_rows(node):
    fact = SessionRowsFact(CLUSTER.context.superuser_login())
    return {row.pid: row for row in fact.parse(node.sql(fact.query, "admin", "postgres"))}


def test_sessions_are_listed_with_the_age_of_their_transaction_but_no_statement(node):
    with node.connect(application_name="worker") as busy, node.connect() as idle:
        busy.execute("begin; select 'a card number', pg_sleep(0.05)")
        rows = read_rows(node)
        row = rows[busy.info.backend_pid]
        assert (row.role, row.database, row.application) == ("owner", "app", "worker")
        assert (row.state, row.address, row.is_on_primary) == ("idle in transaction", None, True)
        assert row.seconds >= 0.05
        assert rows[idle.info.backend_pid].seconds is None
        assert {each.role for each in rows.values()} == {"owner", "admin"}
        assert "card" not in str(rows)


def test_sessions_are_listed_with_the_advisory_locks_that_they_hold(node):
    with node.connect() as worker, node.connect() as finished:
        worker.execute("select pg_advisory_lock(7), pg_advisory_lock_shared(0, 7)")
        finished.execute("select pg_advisory_lock(8), pg_advisory_unlock(8), pg_advisory_xact_lock(9)")
        rows = read_rows(node)
        assert sorted(rows[worker.info.backend_pid].advisory_locks) == ["0/7/1", "0/7/2"]
        assert rows[finished.info.backend_pid].advisory_locks == []


def test_only_transactions_that_are_still_open_are_terminated(node):
    with node.connect() as first, node.connect() as second, node.connect() as reused, node.connect() as done:
        clients = (first, second, reused, done)
        pids = [each.info.backend_pid for each in clients]
        for client in clients:
            client.execute("begin")
        rows = read_rows(node)
        reused.execute("commit")
        reused.execute("begin")
        done.execute("commit")
        terminate_transactions(CLUSTER, [ClientSession("db-1", rows[pid]) for pid in pids])
        until(lambda: read_rows(node).keys().isdisjoint(pids[:2]))
        for client in (first, second):
            with pytest.raises(psycopg.OperationalError):
                client.execute("commit")
        assert [each.execute("select 1").fetchone() for each in (reused, done)] == [(1,), (1,)]
