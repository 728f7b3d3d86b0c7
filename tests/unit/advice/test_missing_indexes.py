"""Proposals of indexes, against a real planner with hypopg."""

import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from psycopg.sql import SQL
from tests.migration.servers import programs
from tests.unit.advice.servers import advise, cluster_of

from kbpg.capabilities.advice.health.missing_indexes import find_missing_indexes
from kbpg.capabilities.advice.health.model import Source
from kbpg.capabilities.advice.health.statements import read_statements
from kbpg.capabilities.advice.health.survey import survey
from kbpg.capabilities.advice.output import format_report
from kbpg.capabilities.advice.services import hypothetical
from kbpg.capabilities.advice.services.workload import RecordedWorkload
from kbpg.cli.console import Style, to_plain_text
from kbpg.common.local import DEFAULT_INVENTORY

pytestmark = pytest.mark.external

SOURCES = [Source("missing indexes", find_missing_indexes)]
SCHEMA = """
create table orders as
select n as id, n * 7919 % 2000 as customer, n % 20 as shop, n % 97 as product, n % 2 = 0 as is_gift,
       n % 1000 > 0 as is_paid, case when n % 1000 = 0 then 'new' else 'done' end as state,
       ('User' || n)::varchar(40) as email, now() - n * interval '1 min' as created, repeat('x', 100) as remark
  from generate_series(1, 20000) n;
alter table orders add primary key (id);
create table customers as select n as id, md5(n::text) as name from generate_series(1, 20000) n;
alter table customers add primary key (id);
"""
REJECT_DDL_WITH_TIMEOUT = """
create function reject() returns event_trigger language plpgsql
  as $$ begin assert current_setting('statement_timeout') = '0'; end $$;
create event trigger reject on ddl_command_start execute function reject()
"""
LOOKUP = "select * from orders where customer = 7"


@pytest.fixture
def shop(server):
    if not server.admin("select name from pg_available_extensions where name = 'hypopg'"):
        pytest.skip("needs hypopg")
    server.sql(SCHEMA)
    server.sql("vacuum analyze orders, customers")
    return server


def run(server, *statements, times=3, **login):
    with server.connect(**login) as connection:
        for statement in statements * times:
            connection.execute(statement)


def proposed(report):
    return sorted(
        f"{item.object.removeprefix('public.')} ({', '.join(item.details['keys'])})" for item in report.items
    )


def pages_read(server, statement):
    [([result],)] = server.sql(f"explain (analyze, buffers, format json) {statement}")
    return result["Plan"]["Shared Hit Blocks"] + result["Plan"]["Shared Read Blocks"]


def run_as_printed(server, report):
    lines = format_report(report, DEFAULT_INVENTORY, whole=True)
    assert all(line.text.isprintable() for line in lines)
    script = to_plain_text(line for line in lines if line.style is Style.HINT)
    kbpg = f'kbpg() {{ shift 2; {programs(server.major)}/psql -X "$@"; }}'
    login = {"PGHOST": str(server.directory), "PGUSER": "admin"}
    subprocess.run(["bash", "-ec", f"{kbpg}\n{script}"], env=os.environ | login, check=True)


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        (f"/* from an ORM */ {LOOKUP}", ["orders (customer)"]),
        ("select * from orders where customer in (1, 2, 3)", ["orders (customer)"]),
        ("select * from orders where email = 'User7' and shop = 7 and not is_gift", ["orders (email)"]),
        ("select * from orders where shop = 7 and product = 7", ["orders (product, shop)"]),
        ("select * from orders where customer = 7 or email = 'a'", ["orders (customer)", "orders (email)"]),
        ("select * from orders where lower(email) = 'user7'", ["orders (lower((email)::text))"]),
        ("select * from orders order by created desc limit 10", ["orders (created)"]),
        ("select * from orders order by shop, created desc limit 10", ["orders (shop, created DESC)"]),
        ("select * from orders where product = 7 order by email limit 10", ["orders (product, email)"]),
        ("select max(created) from orders", ["orders (created)"]),
        ("select * from orders where not is_paid", ["orders (is_paid)"]),
        ("select * from orders where state = 'new'", ["orders (state)"]),
        ("select * from orders where state = 'new' order by id limit 10", ["orders (state)"]),
        ("select * from orders where customer > 1997", ["orders (customer)"]),
        ("select * from orders where created > now() - interval '1 hour'", ["orders (created)"]),
        (
            "select * from orders where customer = 7 and created > now() - interval '1 day'",
            ["orders (customer)"],
        ),
        ("update orders set remark = 'y' where email = 'User7'", ["orders (email)"]),
        ("delete from orders where customer = -1", ["orders (customer)"]),
        (
            "select * from customers c join orders o on o.customer = c.id where c.name = md5('7')",
            ["customers (name)", "orders (customer)"],
        ),
    ],
)
def test_a_proposal_reduces_the_pages_that_are_read(shop, statement, expected):
    run(shop, statement)
    report = advise(find_missing_indexes, shop)
    assert report.notes == []
    assert proposed(report) == expected

    before = pages_read(shop, statement)
    run_as_printed(shop, report)
    assert pages_read(shop, statement) < before / 4
    again = advise(find_missing_indexes, shop)
    assert again.items + again.notes == []


def test_nothing_is_proposed_where_an_index_would_not_help(shop):
    shop.sql("create index on orders (email) where state = 'new'")
    run(
        shop,
        "select * from orders where state = 'new' and email = 'User1000'",
        "select * from orders where state = 'done'",
        "select * from orders where state = 'done' order by id limit 1000",
        "select count(*) from orders where is_gift = true",
        "select * from orders where customer between 0 and 5000",
        "select * from orders order by created limit 20000",
        "select count(*) from orders o join customers c on c.id = o.customer",
        "select * from orders where id = 7",
        "select count(*) from orders where created > '2000-01-01' and remark like 'x%'",
        "select * from orders where state = 'done' and email like '%77' order by md5(email) limit 5",
    )
    run(shop, "select * from orders where state = 'new' and email = 'User1000'", times=300)
    run(shop, LOOKUP, times=1)
    assert proposed(advise(find_missing_indexes, shop)) == []


def test_a_prefix_search_that_uses_an_index_gets_no_other(shop):
    shop.sql("create index on orders (email varchar_pattern_ops)")
    names = "select (select name from customers where id = customer) from orders"
    run(shop, f"{names} where email like 'User77%' and shop between 0 and 20")
    assert proposed(advise(find_missing_indexes, shop)) == []


def test_one_index_serves_several_statements(shop):
    run(shop, "select * from orders where product = 7", times=20)
    run(shop, "select * from orders where product = 7 and shop = 7")
    report = advise(find_missing_indexes, shop)
    assert proposed(report) == ["orders (product, shop)"]
    assert sorted(each["calls"] for each in report.items[0].details["statements"]) == [3, 20]


def test_a_dropped_index_is_found_although_the_average_is_still_good(shop):
    statement = "select * from orders where email = 'User7'"
    shop.sql("create index by_email on orders (email)")
    run(shop, statement, times=1000)
    shop.sql("drop index by_email")
    run(shop, statement)
    assert proposed(advise(find_missing_indexes, shop)) == ["orders (email)"]


def test_the_history_adds_a_former_primary_and_counts_no_call_twice(shop):
    run(shop, LOOKUP)
    with shop.connect("admin", "postgres") as connection:
        [live] = read_statements(connection, "db-1")
    recorded = RecordedWorkload([replace(live, calls=1, seconds=0), replace(live, nodes=("db-2",))])
    [item] = survey(cluster_of(shop), SOURCES, ["app"], recorded).items
    [statement] = item.details["statements"]
    assert statement["calls"] == 6
    assert statement["nodes"] == ["db-1", "db-2"]


def test_partitions_are_indexed_concurrently_and_attached(shop):
    shop.sql("""
        create table events (id int, customer int) partition by range (id);
        create table early partition of events for values from (0) to (10000);
        create index on early (customer);
        create table late (customer int, id int) partition by range (id);
        create table latest partition of late for values from (10000) to (30000);
        create table future partition of late default;
        alter table events attach partition late default;
        insert into events select id, customer from orders;
        analyze events, early, latest, future
    """)
    run(shop, "select * from events where customer = 7")
    report = advise(find_missing_indexes, shop)
    assert [item.sql for item in report.items] == [
        [
            "CREATE INDEX CONCURRENTLY ON public.future (customer)",
            "CREATE INDEX CONCURRENTLY ON public.latest (customer)",
            "SET lock_timeout = 1000",
            "CREATE INDEX ON public.events (customer)",
        ]
    ]
    run_as_printed(shop, report)
    indexes = "select indisvalid from pg_index join pg_partition_tree('events') on relid = indrelid"
    assert shop.sql(indexes) == [(True,)] * 5


@pytest.mark.parametrize("name", ["select", "a=b 'c' \"d\".e %s {} $(f) \\ é", "new\nline\x1b[2J'", "L" * 63])
def test_the_printed_command_works_for_odd_names_and_despite_a_timeout(shop, name):
    quoted = '"' + name.replace('"', '""') + '"'
    login = {"user": name, "database": name}
    shop.admin(f"create role {quoted} login")
    shop.admin(f"create database {quoted} owner {quoted}")
    rows = f"select n as {quoted} from generate_series(1, 20000) n"  # noqa: S608
    shop.sql(f"create schema {quoted}; create table {quoted} as {rows}; analyze {quoted}", **login)
    run(shop, f"select * from {quoted} where {quoted} = 7", **login)  # noqa: S608
    report = survey(cluster_of(shop), SOURCES, [name])
    shop.admin(f"alter role admin in database {quoted} set statement_timeout = '1h'")
    shop.sql(REJECT_DDL_WITH_TIMEOUT, "admin", name)
    run_as_printed(shop, report)
    assert shop.sql("select indisvalid from pg_index where indexrelid >= 16384", **login) == [(True,)]


def test_without_hypopg_nothing_is_proposed(shop, monkeypatch):
    missing = hypothetical._FUNCTIONS.as_string().replace("$libdir/hypopg", "$libdir/missing")
    monkeypatch.setattr(hypothetical, "_FUNCTIONS", SQL(missing))
    run(shop, LOOKUP)
    report = advise(find_missing_indexes, shop)
    assert report.items == []
    assert "lacks hypopg" in report.notes[0].text


def test_scans_that_cannot_be_judged_are_named(shop):
    shop.sql("create table fresh with (autovacuum_enabled = off) as table orders")
    run(shop, "select * from fresh where customer = 7", "select * from orders where email like 'User77%'")
    notes = {note.example: note.text for note in advise(find_missing_indexes, shop).notes}
    assert "run ANALYZE" in notes["select * from fresh where customer = $1"]
    assert "depends on the values" in notes["select * from orders where email like $1"]


def test_the_survey_leaves_no_trace(shop):
    shop.admin("""
        create extension hypopg;
        create table audit (tag text);
        create function record() returns event_trigger language plpgsql
          as $$ begin insert into public.audit values (tg_tag); end $$;
        create function forbid() returns event_trigger language plpgsql as $$ begin raise 'no DDL'; end $$;
        create event trigger record on ddl_command_end execute function record();
        alter event trigger record enable always;
        create event trigger forbid on ddl_command_start execute function forbid();
        alter database app set log_statement = ddl
    """)
    run(shop, "update orders set shop = shop + 1 where customer = 7", "select extract(year from now())")
    state = """
        select (select count(*) from pg_proc), (select count(*) from pg_namespace),
               (select count(*) from audit), (select sum(shop) from orders)
    """
    log = Path(shop.directory, "log")
    before = shop.admin(state), log.read_text()
    assert proposed(advise(find_missing_indexes, shop)) == ["orders (customer)"]
    assert (shop.admin(state), log.read_text()) == before
