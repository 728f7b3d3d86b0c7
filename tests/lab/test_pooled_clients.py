"""PgBouncer clients on a real cluster: sessions are isolated, and logins work while there is no primary."""

from __future__ import annotations

import json
import time
from typing import Any

import psycopg
import pytest
from tests.lab.conftest import PROXIES, Lab
from tests.lab.faults import pooler
from tests.lab.load import writing
from tests.lab.test_findings import power

from kbpg.cluster.pooler_reconnect import reconnect_servers
from kbpg.engine.options import Options
from kbpg.session import CHANGE_REACHABLE_HOSTS, open_session

pytestmark = pytest.mark.lab

CLEANED = 10.0
"""Seconds until a session is reset. PgBouncer checks for idle connections three times a second."""
DROPPED = 20.0
"""Seconds until the connections to an unused database are closed. Their lifetime is 2 s."""
LEADERLESS = 8.0
"""Seconds after a power loss during which there is certainly no primary, because the leader lock lasts longer."""


def ask(connection: psycopg.Connection[Any], statement: str) -> Any:
    """Return the statement's single value, None if it has none, or its SQLSTATE on an error."""
    try:
        found = connection.execute(statement.encode())
    except psycopg.Error as error:
        return error.sqlstate
    row = found.fetchone() if found.description else None
    return row[0] if row else None


def findings(lab: Lab) -> set[str]:
    return {each["id"] for each in json.loads(lab.kbpg("diagnose", "--json").out)["findings"]}


@pytest.mark.parametrize("proxy", PROXIES)
@pytest.mark.parametrize(
    ("leave", "look", "clean"),
    [
        ("select set_config('search_path', '', false)", "show search_path", '"$user", public'),
        ("set statement_timeout = 12345", "show statement_timeout", "0"),
        ("create temp table left_over ()", "select to_regclass('pg_temp.left_over')::text", None),
        ("prepare left_over as select 1", "select count(*) from pg_prepared_statements where from_sql", 0),
    ],
    ids=["search_path", "timeout", "table", "statement"],
)
def test_the_next_client_finds_a_clean_session(
    converged: Lab, proxy: str, leave: str, look: str, clean: Any
) -> None:
    with converged.connect(proxy, 6432) as first, converged.connect(proxy, 6432) as second:
        ask(first, leave)
        converged.until(lambda: ask(second, look) == clean, CLEANED, f"{look} gives {clean}")


@pytest.mark.parametrize("proxy", PROXIES)
@pytest.mark.parametrize("reset", ["reset all", "discard all"])
def test_a_session_that_its_driver_resets_stays_read_only_for_others(
    converged: Lab, proxy: str, reset: str
) -> None:
    with (
        converged.connect(proxy, 6432, dbname="keybuzz_ro") as one,
        converged.connect(proxy, 6432, dbname="keybuzz_ro") as other,
    ):
        for _ in range(5):
            ask(one, reset)
            assert ask(other, "show default_transaction_read_only") == "on"
            assert ask(one, "create table never (n int)") == "25006"


@pytest.mark.parametrize("proxy", PROXIES)
def test_read_only_session_does_not_make_other_clients_read_only(converged: Lab, proxy: str) -> None:
    with converged.connect(proxy, 6432) as one, converged.connect(proxy, 6432) as other:
        for _ in range(5):
            ask(one, "set session characteristics as transaction read only")
            assert ask(other, "show transaction_read_only") == "off"
            assert ask(one, "show transaction_read_only") == "on"


def test_clients_can_log_in_while_there_is_no_primary(converged: Lab) -> None:
    for proxy in PROXIES:
        assert converged.one(proxy, 6432, "select 1") == 1
    leader = converged.leader()
    power(leader, "kill")
    try:
        ends, logins = time.monotonic() + LEADERLESS, 0
        while time.monotonic() < ends:
            for proxy in PROXIES:
                converged.connect(proxy, 6432).close()
                logins += 1
        assert logins > 0
    finally:
        power(leader, "start")
        converged.await_streaming(180)


def test_clients_wait_for_a_failover_when_their_pgbouncer_uses_the_other_proxy(converged: Lab) -> None:
    lab, proxy = converged, PROXIES[0]
    lab.await_streaming(60)
    lab.sh(proxy, "docker restart pgbouncer && docker stop haproxy")
    try:
        assert lab.one(proxy, 6432, "select 1") == 1
    finally:
        lab.sh(proxy, "docker start haproxy")
    leader = lab.leader()
    with writing(lab, clients=4) as load:
        assert "pgbouncer-remote" in findings(lab)
        load.reset()
        power(leader, "pause")  # the sessions stay open until HAProxy closes them
        try:
            load.keep_writing_for(LEADERLESS)
            seen = load.stop()
        finally:
            power(leader, "unpause")
            lab.await_streaming(180)
    assert seen.lost == 0
    assert max(len(client.errors) for client in load.clients) <= 1, seen.errors


def test_leftover_advisory_lock_is_reported_and_released_by_reconnect(converged: Lab) -> None:
    with converged.connect(PROXIES[0], 6432, admin=True) as client:
        ask(client, "select pg_advisory_lock(4711)")
    assert "session-left-over" in findings(converged)
    assert converged.kbpg("reconnect").code == 0
    held = "select count(*) from pg_locks where locktype = 'advisory' and objid = 4711"
    converged.until(lambda: converged.one(PROXIES[0], 5432, held) == 0, CLEANED, "the lock is gone")


def test_reconnect_causes_no_errors_during_logins_and_waits_for_no_transaction(converged: Lab) -> None:
    """With this lifetime, PgBouncer is nearly always opening a server connection."""
    try:
        for proxy in PROXIES:
            pooler(converged, proxy, "SET server_lifetime = '0.02'")
        with (
            writing(converged, 8) as load,
            converged.connect(PROXIES[0], 6432) as client,
            client.transaction(),
        ):
            backend = ask(client, "select pg_backend_pid()")
            for _ in range(3):
                assert converged.kbpg("reconnect").code == 0
                load.keep_writing_for(0.5)
            seen = load.stop()
            assert ask(client, "select pg_backend_pid()") == backend
    finally:
        for proxy in PROXIES:
            pooler(converged, proxy, "SET server_lifetime = 3600")
    print(seen)
    assert (seen.errors, seen.lost) == ((), 0)


def test_reconnect_causes_no_errors_while_the_pool_refills_after_another(converged: Lab) -> None:
    """apply-all does this when it reloads both HAProxies. Two commands could not follow each other as closely."""
    options = Options(chosen=converged.inventory)
    with writing(converged) as load, open_session(options, "test", CHANGE_REACHABLE_HOSTS) as session:
        for _ in range(30):
            reconnect_servers(session.context, session.hosts[PROXIES[0]])
        load.keep_writing_for(0.5)
        seen = load.stop()
    print(seen)
    assert (seen.errors, seen.lost) == ((), 0)


def test_driver_that_deallocates_statements_with_sql_is_reported(converged: Lab) -> None:
    with converged.connect(PROXIES[0], 6432, application_name="shop") as client:
        assert ask(client, "deallocate pdo_stmt_00000001") == "26000"
    found = findings(converged)
    # The finding would last as long as the log line, and later tests expect a healthy cluster
    converged.sh(converged.leader(), ": > $(docker inspect --format '{{.LogPath}}' patroni)")
    assert "statement-unknown" in found


def test_a_database_that_the_inventory_does_not_list_can_be_dropped(converged: Lab) -> None:
    with converged.connect(PROXIES[0], 5432, admin=True, dbname="postgres") as server:
        ask(server, "create database lab_unlisted")
        with converged.connect(PROXIES[0], 6432, admin=True, dbname="lab_unlisted") as client:
            assert ask(client, "select 1") == 1
        converged.until(lambda: ask(server, "drop database lab_unlisted") is None, DROPPED, "it is dropped")
