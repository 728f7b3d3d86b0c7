"""The DDL block, the fence and the repair of a live upgrade."""

import psycopg
import pytest
from tests.migration.servers import refusal


def admits_application(node):
    try:
        node.connect().close()
    except psycopg.OperationalError:
        return False
    return True


def test_ddl_is_blocked_on_both_versions_except_for_temporary_tables_and_refreshes(upgrade):
    upgrade.old.sql(
        "create table t (n int); create materialized view m as table t; create unique index on m (n)"
    )
    upgrade.prepare()
    for number in (1, 2):
        for user, statement in (
            ("owner", "create table u ()"),
            ("owner", "drop table t cascade"),
            ("owner", "create index concurrently i on t (n)"),
            ("owner", "set kbpg.allow_ddl = on; create table u ()"),
            ("admin", "set session_replication_role = replica; create table u ()"),
        ):
            with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
                upgrade.source.sql(statement, user)
        with upgrade.source.connect() as client:
            client.execute("create temp table u (id serial); drop table u")
            client.execute("insert into t values (%s)", [number])
            client.execute("refresh materialized view concurrently m")
            upgrade.cut_over()
            with pytest.raises(psycopg.OperationalError):
                client.execute("select")
        assert upgrade.source.sql("select count(*), to_regclass('i') from m") == [(number, None)]
        assert not admits_application(upgrade.target)


def test_patroni_can_rewind_from_a_fenced_cluster(upgrade):
    upgrade.old.admin("create role rewind_user login")
    upgrade.prepare()
    for _ in range(2):
        with upgrade.target.connect("admin") as admin:
            address = admin.info.dsn
        psycopg.connect(
            address, user="rewind_user", dbname="postgres", target_session_attrs="read-write"
        ).close()
        upgrade.cut_over()
        assert (
            upgrade.source.sql(
                "select setconfig from pg_db_role_setting where setrole = 'rewind_user'::regrole"
            )
            == []
        )


def test_changes_that_pass_the_ddl_block_stop_the_cutover(upgrade):
    old = upgrade.old
    old.admin("create role first; create role second; create table t (); alter table t owner to first")
    upgrade.prepare()
    old.admin("reassign owned by first to second; drop role first")
    assert "table public.t: different privileges, owner" in refusal(upgrade.cut_over)
    old.admin("create role first; reassign owned by second to first")
    for change, revert, reported in (
        ("create database late", "drop database late", "database late"),
        ("alter database app connection limit 9", "alter database app connection limit -1", "database app"),
        (
            "grant set on parameter fsync to first",
            "revoke set on parameter fsync from first",
            "parameter fsync",
        ),
    ):
        assert reported in refusal(upgrade.cut_over, lambda change=change: old.admin(change))
        assert (admits_application(old), admits_application(upgrade.new)) == (True, False)
        old.admin(revert)
    with pytest.raises(psycopg.OperationalError):
        upgrade.cut_over(upgrade.new.stop)
    assert admits_application(old)


def test_stopped_reverse_replication_is_repaired_and_the_undo_keeps_every_row(upgrade):
    upgrade.old.sql(
        """create function one() returns int language sql as 'select 1';
        create function ok(int) returns bool language plpgsql
          as $$ begin execute 'select one' || '()'; return true; end $$;
        create table t (id int generated always as identity primary key check (ok(id)),
                        twice int generated always as (2 * id) stored);
        create table child (id int references t); create table untouched as select 1;
        insert into t select from generate_series(1, 99); insert into child select 1 from generate_series(1, 3)"""
    )
    upgrade.prepare()
    upgrade.cut_over()
    upgrade.new.sql("insert into t default values; delete from t where id = 5; insert into child values (1)")
    assert "kbpg upgrade resync" in refusal(upgrade.cut_over)
    assert "ALTER FUNCTION" in refusal(upgrade.resync)

    upgrade.new.sql("alter function ok set search_path from current")
    assert upgrade.resync() == 2

    upgrade.new.sql("insert into t default values")
    upgrade.cut_over()
    assert upgrade.old.sql("select count(*), max(twice), (select count(*) from child) from t") == [
        (100, 202, 4)
    ]


def test_more_databases_than_the_default_number_of_replication_origins(upgrade):
    for number in range(9):
        upgrade.old.admin(f"create database more_{number} strategy file_copy")
    upgrade.old.sql("create table t (n int)", "admin", "more_8")
    upgrade.prepare()
    upgrade.old.sql("insert into t values (1)", "admin", "more_8")
    upgrade.cut_over()
    assert upgrade.new.sql("table t", "admin", "more_8") == [(1,)]
