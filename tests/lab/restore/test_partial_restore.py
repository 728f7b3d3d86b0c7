"""A restored table or database has exactly the commits up to its target, and its copy affects nothing else."""

import shlex
import subprocess

import pytest
from psycopg.conninfo import make_conninfo
from tests.fakes import owner_code
from tests.fakes.shop_schema import random_schema
from tests.lab.backups import unique, until
from tests.lab.harness import ENVIRONMENT, KBPG

pytestmark = pytest.mark.layout("backup")


@pytest.mark.keeps_cluster
def test_a_dropped_database_is_restored_from_a_read_only_repository(cluster):
    """No commit lies between the target and the drop, which marks the database invalid before it commits."""
    name = unique("dropped")
    cluster.sql(f"create database {name}")
    cluster.sql("create table items as select 1 as n", name)
    target = cluster.now()
    cluster.sql(f"drop database {name}")
    cluster.archive()

    with cluster.read_only_repository():
        restored = cluster.json("restore", "--to", target, "--database", name)["database"]

    assert cluster.rows("items", restored) == [1]


@pytest.mark.keeps_cluster
def test_an_interrupted_restore_to_just_before_a_transaction_reuses_its_copy(cluster):
    table = cluster.create_table(1)
    xid = cluster.sql(f"insert into {table} values (2) returning pg_current_xact_id()::text")  # noqa: S608
    target = (f"xid:{xid}", "--exclusive")
    cluster.interrupt("restore.load", "restore", "--to", *target, "--table", f"public.{table}")
    assert "restore-copy" in cluster.findings()

    restored = cluster.restore_table(table, *target)

    assert (restored["values"], restored["reused"]) == ([1], True)
    assert cluster.data_directories() == {"pgdata"}


@pytest.mark.keeps_cluster
def test_an_applications_table_comes_back_with_its_types_and_large_objects(cluster):
    with cluster.connect(cluster.proxy, 5432) as application:
        application.execute(owner_code.SCHEMA.replace("return value;", "assert not superuser; return value;"))
        application.execute("alter table owner_code.items add body oid default lo_from_bytea(0, 'text')")
        target = cluster.now()
        application.execute("select lo_unlink(body) from owner_code.items; drop schema owner_code cascade")

    restored = cluster.json("restore", "--to", target, "--table", "owner_code.items")

    assert (restored["rows"], restored["large_objects"]) == (3, 3)
    assert "type owner_code.mood" in restored["dependencies"]
    assert "CREATE VIEW owner_code.listed" in restored["transaction"]
    with cluster.connect(cluster.proxy, 5432) as application:
        query = f"select lo_get(body), lo_unlink(body) from {restored['schema']}.items"  # noqa: S608
        assert application.execute(query).fetchall() == [(b"text", 1)] * 3
        application.execute(f"drop schema {restored['schema']} cascade")


@pytest.mark.keeps_cluster
def test_the_printed_transaction_puts_a_dropped_table_back(cluster):
    """With this seed, t2 is partitioned, and has foreign keys in both directions."""
    database = unique("shop")
    owner = unique("owner")
    cluster.sql(f"create role {owner}")
    cluster.sql(f"create database {database} owner {owner}")
    cluster.sql(f"set role {owner}; {random_schema(1, 'pg_monitor')[0]}", database)

    def dump():
        command = f"docker exec -u 999 patroni pg_dump -h /var/run/postgresql -U kb_admin {database}"
        return [
            line for line in cluster.sh(cluster.leader(), command).splitlines() if "restrict " not in line
        ]

    before = dump()
    target = cluster.now()
    cluster.sql("drop table shop.t2 cascade", database)

    restored = cluster.kbpg("restore", "--to", target, "--database", database, "--table", "shop.t2")

    assert restored.code == 0, restored.output
    assert "not restored" not in restored.out
    hint, _, transaction = restored.out.partition("to put it back, run this transaction in ")[2].partition(
        "\n"
    )
    psql = [*KBPG, *shlex.split(hint)[1:]]
    ran = subprocess.run(
        psql, input=transaction, env=ENVIRONMENT, capture_output=True, text=True, check=False, timeout=120
    )
    assert ran.stdout.split() == ["DO"], ran.stderr
    schema = cluster.sql("select nspname from pg_namespace where nspname like 'restored%'", database)
    cluster.sql(f"drop schema {schema} cascade", database)
    assert dump() == before
    cluster.sql(f"drop database {database} with (force)")
    cluster.sql(f"drop role {owner}")


@pytest.mark.keeps_cluster
def test_a_generated_column_may_call_a_function_without_its_schema(cluster):
    with cluster.connect(cluster.proxy, 5432) as application:
        application.execute("""
create schema nested; set search_path = nested;
create function twice(n int) returns int language sql immutable as 'select n * 2';
create function derive(n int) returns int language sql immutable as 'select twice(n)';
create table items (n int, derived int generated always as (derive(n)) stored);
insert into items values (21)""")
        target = cluster.now()
        application.execute("delete from items")

    schema = cluster.json("restore", "--to", target, "--table", "nested.items")["schema"]

    assert cluster.sql(f"select derived from {schema}.items") == 42  # noqa: S608
    cluster.sql(f"drop schema {schema}, nested cascade")


def test_the_copy_runs_no_subscription(cluster):
    """It would consume changes from the publisher's slot, and the live subscriber would never get them."""
    table, primary = cluster.create_table(), cluster.leader()
    publisher = make_conninfo(
        host=cluster.addresses[primary],
        dbname="feed",
        user="kb_admin",
        password=cluster.credentials["POSTGRES_SUPERPASS"],
    )
    cluster.sh(primary, "docker exec patroni patronictl edit-config --force -s 'ignore_slots=[{name: feed}]'")
    cluster.sql("create database feed")
    cluster.sql(f"create table {table} (n int); create publication feed for table {table}", "feed")
    cluster.sql("select pg_create_logical_replication_slot('feed', 'pgoutput')", "feed")
    cluster.sql(
        f"create subscription feed connection $c${publisher}$c$ publication feed"
        " with (create_slot = false, copy_data = false)"
    )
    cluster.insert(table, 1, database="feed")
    until(lambda: cluster.rows(table) == [1], 30, "the subscription to start")
    cluster.sql("select pg_create_restore_point('subscribed')")
    cluster.sql("alter subscription feed disable")
    until(lambda: not cluster.sql("select count(pid) from pg_stat_subscription"), 30, "it to stop")
    cluster.insert(table, 2, database="feed")

    assert cluster.restored_rows(table, "name:subscribed") == [1]

    cluster.sql("alter subscription feed enable")
    until(lambda: cluster.rows(table) == [1, 2], 30, "the live subscriber to get the second row")
