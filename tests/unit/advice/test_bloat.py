"""Bloat and dead rows, against a real PostgreSQL."""

# ruff: noqa: S608

from contextlib import closing

import pytest
from tests.fakes.waiting import until
from tests.unit.advice.remedies import follow, run_statements, summarize
from tests.unit.advice.servers import advise

from kbpg.capabilities.advice.health.autovacuum import find_vacuum_backlogs
from kbpg.capabilities.advice.health.bloat import find_bloat

pytestmark = pytest.mark.external

ROWS = "select n, lpad(n::text, 100, '0') as c from generate_series(1, 75000) n"


@pytest.mark.parametrize("deleted", ["n % 5 > 0", "n < 60000"])
def test_the_estimates_match_pgstattuple_and_a_rebuild(server, deleted):
    server.sql(f"create table t as {ROWS}; alter table t add primary key (c)")
    assert summarize(advise(find_bloat, server)) == []
    run_statements(server, ["create extension pgstattuple", f"delete from t where {deleted}", "vacuum t"])
    report = advise(find_bloat, server)
    assert sorted(summarize(report)) == [("index-bloat", "public.t_pkey"), ("table-bloat", "public.t")]
    index, table = sorted(report.items, key=lambda each: each.kind)
    assert table.program[-1] == "--table=public.t"

    for item, remedy, remaining in ((index, index.sql, 1), (table, ["vacuum full t"], 0)):
        [(free_percent,)] = server.admin(f"select free_percent from pgstattuple('{item.object}')")
        assert item.details["free_share"] == pytest.approx(free_percent / 100, abs=0.03)
        run_statements(server, remedy)
        [(size,)] = server.sql(f"select pg_relation_size('{item.object}')")
        assert item.details["rebuilt_bytes"] == pytest.approx(size, abs=0.05 * item.details["bytes"])
        assert len(summarize(advise(find_bloat, server))) == remaining


def test_a_fillfactor_and_wide_rows_are_no_bloat_but_an_emptied_toast_table_is(server):
    server.sql(f"""
        create table sparse with (fillfactor = 10) as {ROWS} limit 8000;
        create index on sparse (c) with (fillfactor = 10);
        create table wide (n int, c text storage plain);
        insert into wide select n, repeat('x', 4200) from generate_series(1, 2000) n;
        create table toasted (n int, c text storage external);
        insert into toasted table wide; delete from toasted where n % 5 > 0""")
    server.sql("vacuum toasted")
    report = advise(find_bloat, server)
    assert summarize(report) == [("table-bloat", "public.toasted")]
    assert "needs a primary key" in report.items[0].evidence[-1]


def test_a_table_without_autovacuum_gets_it_back(server):
    create = "create table t with (autovacuum_enabled = off) as select generate_series(1, 60000) n"
    run_statements(server, [create, "delete from t where n < 11000"])
    assert summarize(advise(find_vacuum_backlogs, server)) == []
    run_statements(server, ["delete from t where n < 40000"])
    report = advise(find_vacuum_backlogs, server)
    assert summarize(report) == [("vacuum-backlog", "public.t")]
    follow(server, report)
    assert summarize(advise(find_vacuum_backlogs, server)) == []
    assert server.sql("select reloptions from pg_class where relname = 't'") == [(None,)]


def test_the_session_that_holds_back_the_horizon_is_named(server):
    run_statements(server, ["create table t as select generate_series(1, 30000) n"])
    with server.connect() as holder, server.connect("admin", "postgres") as elsewhere:
        for each in (elsewhere, holder):
            each.execute("begin isolation level repeatable read; select 1")
        run_statements(server, ["delete from t", "select pg_sleep(2)"])
        server.sql("vacuum t")
        report = advise(find_vacuum_backlogs, server)
        assert summarize(report) == [("vacuum-backlog", "public.t")]
        [cause] = [each for each in report.items[0].evidence if "xmin horizon" in each]
        assert cause.startswith(f"pid {holder.info.backend_pid} (owner in app")
    follow(server, report)
    assert summarize(advise(find_vacuum_backlogs, server)) == []


def test_a_throttled_vacuum_gets_a_higher_cost_limit(server):
    throttled = "autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1"
    create = f"create table t with ({throttled}) as select generate_series(1, 300000) n"
    run_statements(server, [create, "delete from t"])
    with closing(server.connect("admin")) as vacuum:
        vacuum.execute("set vacuum_cost_delay = 100; set vacuum_cost_limit = 1")
        vacuum.pgconn.send_query(b"vacuum t")
        progress = f"select 1 from pg_stat_progress_vacuum where pid = {vacuum.info.backend_pid}"
        until(lambda: server.admin(progress))
        report = advise(find_vacuum_backlogs, server)
        vacuum.cancel()
    assert "throttled by a cost limit of 1" in report.items[0].evidence[-1]
    follow(server, report)
    [(options,)] = server.sql("select reloptions from pg_class where relname = 't'")
    assert "autovacuum_vacuum_cost_limit=5" in options
