"""With the default settings, a PgBouncer client never gets another's session state or schema."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

POOLED = 6432
CLIENTS = 80
"""More than the pool has connections, so that none is ever idle."""
LEAVE_STATE = """
set app.tenant = 'a'; select pg_advisory_lock_shared(1); create temporary table left_over ();
declare left_over cursor with hold for select 1; prepare left_over as select 1; set role pg_read_all_stats
"""
FIND_STATE = """
select array_remove(array[
    case when current_setting('app.tenant', true) <> '' then 'setting' end,
    case when current_user <> session_user then 'role' end,
    (select 'advisory lock' from pg_locks where locktype = 'advisory' and pid = pg_backend_pid()),
    (select 'temporary table' where to_regclass('pg_temp.left_over') is not null),
    (select 'cursor' from pg_cursors where name = 'left_over'),
    (select 'prepared statement' from pg_prepared_statements where name = 'left_over')], null)
"""


def test_no_client_sees_session_state_under_saturation_and_across_a_switchover(cluster):
    proxy = cluster.proxies[0]
    with cluster.connect(proxy, 5432, admin=True) as admin:
        admin.execute("grant pg_read_all_stats to kb_app")
    stop = threading.Event()
    transactions = [0] * CLIENTS
    connections = [cluster.connect(proxy, POOLED) for _ in range(CLIENTS)]

    def run(number):
        seen = Counter()
        with connections[number] as connection:
            while not stop.is_set() and not seen:
                with connection.transaction():
                    seen.update(connection.execute(FIND_STATE).fetchone()[0])
                    connection.execute("select pg_sleep(0.3)")
                    if number % 4 == 0 and not seen:
                        connection.execute(LEAVE_STATE)
                transactions[number] += 1
        return seen

    def await_transactions(clients):
        before = list(transactions)

        def is_done():
            has_progressed = all(now >= then + 5 for now, then in zip(transactions, before, strict=True))
            return has_progressed or any(client.done() for client in clients)

        cluster.until(is_done, 90, "five transactions of each client")

    with ThreadPoolExecutor(CLIENTS) as threads:
        clients = [threads.submit(run, number) for number in range(CLIENTS)]
        try:
            await_transactions(clients)
            cluster.json("switchover")
            await_transactions(clients)
        finally:
            stop.set()
    assert sum((client.result() for client in clients), Counter()) == {}


@pytest.mark.parametrize("between", ["select 1", "reset all"])
@pytest.mark.keeps_cluster
def test_rows_go_into_the_schema_of_the_connection_string(cluster, between):
    proxy = cluster.proxies[0]
    with (
        cluster.connect(proxy, 5432) as direct,
        cluster.connect(proxy, POOLED, options="-c search_path=shop") as shop,
        cluster.connect(proxy, POOLED, options="-c search_path=shop") as other_shop,
        cluster.connect(proxy, POOLED) as plain,
    ):
        direct.execute("create schema shop; create table shop.t (who text); create table public.t (who text)")
        for _ in range(20):
            with cluster.connect(proxy, POOLED, options="-c search_path=shop") as passing:
                passing.execute(between)
            for connection, who in ((shop, "shop"), (plain, "plain"), (other_shop, "shop")):
                connection.execute("insert into t values (%s)", (who,))
        count = "select who, count(*) from {}.t group by 1"
        rows = {schema: direct.execute(count.format(schema)).fetchall() for schema in ("shop", "public")}
        direct.execute("drop schema shop cascade; drop table public.t")
    assert rows == {"shop": [("shop", 40)], "public": [("plain", 20)]}


def test_diagnose_points_to_the_roles_settings(cluster):
    if cluster.major >= 18:
        assert use_search_path(cluster, options="-c search_path=shop") == {"shop"}
        assert "search-path-changed" not in cluster.findings()
        return
    assert use_search_path(cluster, options="-c search_path=shop") == {"shop"}
    assert "role's settings" in cluster.findings()["search-path-changed"]["remedy"]

    (role,) = cluster.settings["roles"]
    cluster.edit(roles=[role | {"settings": {"search_path": "shop"}}])
    cluster.apply()

    def is_fixed():
        return use_search_path(cluster) == {"shop"} and "search-path-changed" not in cluster.findings()

    cluster.until(is_fixed, 90, "the path from the role's settings, and no finding")


def test_reconnect_releases_a_lock_that_idle_isolation_has_left_and_waits_for_no_transaction(cluster):
    proxy = cluster.proxies[0]
    cluster.set("pgbouncer", isolation="idle")
    cluster.apply()
    cluster.one(proxy, POOLED, "select pg_advisory_lock(4711)", admin=True)
    assert "session-left-over" in cluster.findings()
    with cluster.connect(proxy, POOLED) as client, client.transaction():
        cluster.json("reconnect")
        held = "select count(*) from pg_locks where locktype = 'advisory' and objid = 4711"
        cluster.until(lambda: client.execute(held).fetchone() == (0,), 10, "the lock is released")


def use_search_path(cluster, **options):
    with cluster.connect(cluster.proxies[0], POOLED, **options) as connection:
        return {connection.execute("show search_path").fetchone()[0].strip() for _ in range(60)}
