"""Step 05 while another transaction is changing the same objects."""

import re

import pytest
from tests.contract.primary import running_primary
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.common.parallel import run_in_background
from kbpg.common.wait import Poll
from kbpg.services import lock_waits

pytestmark = pytest.mark.external

READER = "roles: [{name: reader, grants: [{on: keybuzz.public, access: read}]}]"
PUBLICATION = """
postgresql: {parameters: {wal_level: logical}}
databases: [{name: keybuzz, publications: [{name: feed, tables: [public.orders]}]}]
"""
MIGRATION = "alter table orders add note text"
WAITING = "select from pg_stat_activity where application_name = 'kbpg' and wait_event_type = 'Lock'"


@pytest.fixture(params=[16, 18])
def server(request, monkeypatch):
    monkeypatch.setattr(lock_waits, "RETRY_INTERVAL", 0.1)
    with running_primary(monkeypatch, request.param) as primary:
        primary.apply("")
        primary.sql("create table first (); create table orders (id int primary key)", "kb_app", "keybuzz")
        yield primary


def await_lock_wait(server):
    assert Poll(HANG_TIMEOUT, 0.01).until(lambda: server.admin(f"select exists ({WAITING})") == [(True,)])


@pytest.mark.parametrize(
    ("statement", "change"),
    [
        (MIGRATION, READER),
        ("drop table orders", READER),
        (MIGRATION, PUBLICATION),
        ("alter role kb_app password 'other'", ""),
    ],
    ids=["grant", "dropped table", "publication", "role"],
)
def test_a_change_completes_after_the_transaction_commits(server, monkeypatch, statement, change):
    """The commit comes during an attempt, which then finds its catalog row updated."""
    monkeypatch.setitem(lock_waits.ATTEMPT_SETTINGS, "lock_timeout", "0")
    with server.connect("kb_app", "keybuzz") as migration:
        migration.execute(f"begin; {statement}")
        applying = run_in_background(server.failure, change)
        await_lock_wait(server)
        migration.execute("commit")
    assert applying.result(HANG_TIMEOUT) == ""


def test_the_migration_can_alter_a_table_that_the_waiting_grant_has_already_changed(server):
    with server.connect("kb_app", "keybuzz") as migration:
        migration.execute(f"begin; {MIGRATION}")
        applying = run_in_background(server.failure, READER)
        await_lock_wait(server)
        migration.execute("alter table first add n int; create table later ()")
        await_lock_wait(server)
        migration.execute("commit")
    assert applying.result(HANG_TIMEOUT) == ""
    server.sql("table first; table orders; table later", "reader", "keybuzz")


def test_queries_do_not_stay_behind_a_waiting_change(server):
    change = "roles: [{name: kb_app, member_of: [web]}]"
    with server.connect("kb_app", "keybuzz") as report:
        report.execute("begin; table orders")
        applying = run_in_background(lambda: server.failure(change, app_user="web"))
        await_lock_wait(server)
        server.sql(
            "set lock_timeout = '10s'; table first; insert into orders values (1)", "kb_app", "keybuzz"
        )
        assert not applying.done()
    assert applying.result(HANG_TIMEOUT) == ""


def test_a_long_autovacuum_gives_way(server):
    slow = "autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1"
    server.sql(
        f"alter table orders set ({slow}); insert into orders select generate_series(1, 100000)",
        "kb_app",
        "keybuzz",
    )
    server.admin("alter system set autovacuum_naptime = 1")
    server.admin("select pg_reload_conf()")
    vacuuming = "select 1 from pg_stat_activity where query like 'autovacuum: %orders'"
    assert Poll(HANG_TIMEOUT, 0.1).until(lambda: server.admin(vacuuming))
    server.apply(PUBLICATION)


def test_the_session_is_named_and_the_printed_command_ends_it(server, monkeypatch):
    monkeypatch.setattr(lock_waits, "MAX_WAIT", 1.0)
    migration = server.connect("kb_app", "keybuzz", application_name="migrate")
    try:
        migration.execute(f"begin; {MIGRATION}")
        failure = server.failure(READER)
        session = f"pid {migration.info.backend_pid} (kb_app in keybuzz, migrate; idle in transaction"
        assert f"timed out after 1 s waiting for a lock held by {session}" in failure
        server.run_printed(re.search(r"to roll it back: (.*)", failure)[1])
        server.apply(READER)
    finally:
        migration.close()
    server.sql("table orders", "reader", "keybuzz")


def test_a_prepared_transaction_has_no_session_to_name(server, monkeypatch):
    monkeypatch.setattr(lock_waits, "MAX_WAIT", 0.0)
    server.sql(f"begin; {MIGRATION}; prepare transaction 'x'", "kb_app", "keybuzz")
    assert "a prepared transaction may hold it" in server.failure(READER)
