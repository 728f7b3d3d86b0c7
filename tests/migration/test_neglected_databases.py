"""An invalid database, an outdated extension and a narrow foreign key on a real server, and their remedies."""

import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest.mock import Mock

import psycopg
import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.health_scenario import Scenario

from kbpg.capabilities.history.statements import count_live_evictions
from kbpg.cluster.assessment.write_promise import Application, WriteObstaclesFact
from kbpg.common.errors import HostError, Refused
from kbpg.common.wait import Poll
from kbpg.engine.compare import compare
from kbpg.engine.model import CLUSTER, Placed
from kbpg.engine.transport import sql
from kbpg.health.finding import Severity
from kbpg.operations import password_verification
from kbpg.services.pgbouncer import PoolsFact
from kbpg.steps.resources.databases import databases_fact
from kbpg.steps.resources.extensions import UpdatedExtension

PSQL = """kbpg() {
  shift
  for word; do shift; [ "$word" = -- ] || set -- "$@" "$word"; done
  psql -X -U admin "$@"
}
"""


@pytest.fixture
def server(node, monkeypatch):
    started = node(16, options="-c shared_preload_libraries=pg_stat_statements")
    monkeypatch.setattr(sql, "connect", lambda *_, **__: started.connect("admin", "postgres"))
    return started


def run_as_printed(server, command):
    environment = {**os.environ, "PGHOST": str(server.directory)}
    return subprocess.run(
        ["sh", "-c", PSQL + command], env=environment, capture_output=True, text=True, check=False
    )


def faults(server, scenario, *facts, database="postgres"):
    """Diagnose a healthy cluster whose primary gets these facts from the server."""
    for fact in facts:
        rows = server.sql(f"set search_path = pg_catalog, pg_temp; {fact.query}", "admin", database)
        scenario.report("db-1", fact, fact.parse(rows))
    return [each for each in scenario.diagnose().findings if each.severity > Severity.NOTICE]


@contextmanager
def cancelled_drop(server, name):
    """Inside the block, DROP DATABASE waits for its checkpoint."""
    [(checkpointer,)] = server.admin("select pid from pg_stat_activity where backend_type = 'checkpointer'")
    waiting = "select pid from pg_stat_activity where wait_event ~ '^Checkpoint(Start|Done)'"
    with server.connect("admin", "postgres") as session, ThreadPoolExecutor() as pool:
        os.kill(checkpointer, signal.SIGSTOP)
        try:
            dropping = pool.submit(session.execute, psycopg.sql.SQL("drop database {}").format(name))
            assert Poll(30, 0.05).until(lambda: server.sql(waiting, "admin", "postgres"))
            yield
            session.cancel()
            assert isinstance(dropping.exception(30), psycopg.errors.QueryCanceled)
        finally:
            os.kill(checkpointer, signal.SIGCONT)


def test_an_invalid_database_is_named_once_its_drop_has_stopped(server):
    scenario = Scenario()
    name = psycopg.sql.Identifier("""it's "$old" """)
    server.admin(psycopg.sql.SQL("create database {}").format(name))
    server.admin("create role kb_app")
    server.admin("create database keybuzz owner kb_app")
    server.admin("revoke all on database keybuzz from public")
    facts = (databases_fact(scenario.context), scenario.ask.views.invalid_databases)
    with cancelled_drop(server, name):
        assert faults(server, scenario, *facts) == []
    (found,) = faults(server, scenario, *facts)
    assert """database it's "$old"  is invalid""" in found.seen
    assert run_as_printed(server, found.remedy).returncode == 0
    assert faults(server, scenario, *facts) == []


def test_an_invalid_database_is_an_obstacle_to_writes(server):
    fact = WriteObstaclesFact(None, (Application("app", "owner"),))
    with cancelled_drop(server, psycopg.sql.Identifier("app")):
        pass
    assert fact.parse(server.sql(fact.query, "admin", "postgres")) == {"app": "invalid"}


@pytest.mark.parametrize(("invalid", "tried"), [("app", "keybuzz"), ("keybuzz", "postgres")])
def test_a_new_password_is_not_tried_in_an_invalid_database(server, invalid, tried):
    """PgBouncer still has pools for it."""
    server.admin("create database keybuzz")
    with cancelled_drop(server, psycopg.sql.Identifier(invalid)):
        pass

    def answer(fact, host):
        if isinstance(fact, PoolsFact):
            return [{"user": "kb_app", "database": each} for each in (invalid, f"{invalid}_ro")]
        return server.sql(fact.query, "admin", "postgres")

    runtime = Mock(context=Scenario().context)
    runtime.refresh_facts.return_value.get_or_none = answer
    endpoints = password_verification._endpoints_for_password(runtime, "POSTGRES_APP_PASS")
    assert {each.service for each in endpoints} == {
        f"kb_app in {tried}, port {port}" for port in (5432, 6432)
    }


def test_pg_stat_statements_is_updated(server):
    scenario = Scenario()
    resource = UpdatedExtension(scenario.context, "pg_stat_statements")
    assert faults(server, scenario, *resource.facts) == []
    server.sql("create extension pg_stat_statements version '1.8'", "admin", "postgres")
    server.sql("create view slow as table pg_stat_statements", "admin", "postgres")
    (found,) = faults(server, scenario, *resource.facts)
    assert (found.id, found.remedy) == ("drift", "kbpg step 05")
    assert "1.8 → 1.10" in found.seen

    facts = scenario.snapshot().facts
    runtime = Mock(context=scenario.context, facts=facts, hosts={"db-1": FakeHost("db-1")})
    change = compare(Placed(CLUSTER, resource), facts).change
    with pytest.raises(Refused, match="outdated") as refusal:
        count_live_evictions(runtime, "db-1")
    assert refusal.value.hint == found.remedy
    with pytest.raises(HostError) as failure:
        resource.fix(runtime, change)
    listing = failure.value.hint.partition("this lists them: ")[2]
    assert "view slow depends on" in run_as_printed(server, listing).stderr

    server.sql("drop view slow", "admin", "postgres")
    resource.fix(runtime, change)
    assert faults(server, scenario, *resource.facts) == []
    assert count_live_evictions(runtime, "db-1") == 0


@pytest.mark.parametrize("key", ["bigserial", "serial"])
def test_a_narrow_foreign_key_is_widened(server, key):
    scenario = Scenario()
    fact = scenario.ask.views.sequences[1]
    server.sql(f"create table orders (id {key} primary key); select setval('orders_id_seq', 2147483646)")
    server.sql(
        """create table "order's lines" (id serial, "order" int references orders, other int references orders)"""
    )
    insert = """with new as (insert into orders default values returning id)
                insert into "order's lines" ("order", other) select id, id from new"""
    server.sql(insert)
    with pytest.raises(psycopg.DataError):
        server.sql(insert)
    (found,) = faults(server, scenario, fact, database="app")
    assert (found.id, found.severity) == ("sequence-limit", Severity.CRITICAL)
    done = run_as_printed(server, found.remedy.removesuffix(" && kbpg reconnect"))
    assert done.returncode == 0, done.stderr
    server.sql(insert)
    assert faults(server, scenario, fact, database="app") == []
