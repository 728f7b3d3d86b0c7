"""What the check for obstacles names."""

import psycopg
import pytest
from tests.migration.fixes import remove_obstacles
from tests.migration.servers import LiveImport

GENERATED = """create table t (id int primary key, twice int generated always as (2 * id) stored);
alter table t replica identity full"""


def test_obstacles_to_an_upgrade(upgrade):
    upgrade.old.admin(
        """create table no_key (doc json); create table procedures (id int primary key, p regproc[]);
        create unlogged table cache (id int primary key); select lo_create(4242); create extension citext;
        create table secret (id int primary key); create table comparable (n int);
        alter table secret enable row level security, force row level security;
        create function own(citext) returns int language c as '$libdir/citext', 'citext_hash'"""
    )
    upgrade.new.image_files = lambda: ["plpgsql.control", "plpgsql--1.0.sql"]
    in_place = upgrade.check("in-place", 17)
    assert in_place == {
        "reg-columns": ["public.procedures.p"],
        "extension-missing": ["citext"],
        "library-missing": ["public.own(public.citext)"],
    }
    assert upgrade.check("live", 17) == in_place | {
        "wal-level": ["max_wal_senders=21"],
        "no-key": ["public.no_key"],
        "unlogged-tables": ["public.cache"],
        "large-objects": ["1 large objects"],
        "forced-row-security": ["public.secret"],
    }


def test_partitioned_tables_are_listed_and_a_partition_made_beforehand_takes_rows(upgrade):
    assert "partitioned-tables" not in upgrade.check(blocking=False)
    upgrade.old.sql(
        """create table job (queue text primary key) partition by list (queue);
        create table job_mail partition of job for values in ('mail') partition by hash (queue);
        create table job_mail_0 partition of job_mail for values with (modulus 1, remainder 0)"""
    )
    assert upgrade.check(blocking=False)["partitioned-tables"] == ["public.job"]
    assert "partitioned-tables" not in upgrade.check("in-place", blocking=False)

    upgrade.prepare()

    upgrade.old.sql("insert into job values ('mail')")
    with pytest.raises(psycopg.errors.CheckViolation, match="no partition"):
        upgrade.old.sql("insert into job values ('sms')")
    for statement in (
        "create table job_sms partition of job for values in ('sms')",
        "alter table job detach partition job_mail",
        "drop table job_mail",
    ):
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
            upgrade.old.sql(statement)


def test_obstacles_to_an_import(importing):
    importing.old.admin("create unlogged table theirs (id int primary key); alter role owner noreplication")
    importing.new.sql("create table ours ()")
    following, importing.slot = importing.check().keys(), ""
    assert importing.check().keys() == {"not-empty", "not-readable"}
    assert following == {"not-empty", "not-readable", "no-replication", "not-owner", "unlogged-tables"}


def test_full_identity_with_a_generated_column_is_refused_where_18_publishes(upgrade, node):
    for each in (upgrade, LiveImport(node(18), node(18))):
        each.old.sql(GENERATED)
        assert each.check() == {"generated-key": ["public.t"]}
        each.old.sql("alter table t replica identity default")
        assert each.check() == {}


def test_functions_that_need_the_search_path_are_named(migration):
    migration.old.sql(
        """create table allowed (n int primary key);
        create function inner_ok(int) returns bool immutable language plpgsql
          as 'begin return exists (select from allowed where n = $1); end';
        create function outer_ok(int) returns bool language sql as 'select public.inner_ok($1)';
        create function indexed(int) returns bool immutable language sql as 'select inner_ok($1)';
        create function harmless(allowed int) returns bool language sql as 'select abs(allowed) > 0 -- inner_ok()';
        create function unused() returns bool language sql as 'select inner_ok(1)';
        create table t (n int primary key check (outer_ok(n) and harmless(n)) , b bool default unused());
        create index on t (indexed(n))"""
    )
    assert migration.check() == {"search-path": ["public.indexed(integer)", "public.inner_ok(integer)"]}
    for name in ("indexed", "inner_ok"):
        migration.old.sql(f"alter function {name} set search_path from current")
    assert migration.check() == {}


def test_an_import_needs_a_free_replication_origin(node):
    importing = LiveImport(node(16), node(18, options="-c max_active_replication_origins=0"))
    assert importing.check() == {"wal-level": ["max_active_replication_origins=1"]}


def test_a_single_free_slot_does_not_block_an_import(node):
    importing = LiveImport(node(16, options="-c max_replication_slots=1"), node(16))
    assert importing.check() == {}
    assert importing.check(blocking=False)["verification-slot"] == ["max_replication_slots=2"]


def test_the_value_of_a_custom_setting_is_not_printed(importing):
    importing.old.admin("alter database app set app.key = 'secret'; alter database app set work_mem = '8MB'")
    assert importing.check(blocking=False)["database-settings"] == ["app.key", "work_mem=8MB"]


def test_an_import_names_the_tables_whose_columns_change_their_order(importing):
    importing.old.sql(
        """create table parent (a int); create table same () inherits (parent);
        create table child (b int) inherits (parent); alter table parent add c int;
        create table grandchild () inherits (child)"""
    )
    assert importing.check(blocking=False)["column-order"] == ["public.child", "public.grandchild"]


def test_what_pg_dump_or_the_import_omits_is_named_and_its_fix_works(importing):
    importing.old.admin(
        """grant select (rolname) on pg_authid to admin; grant create on schema public to public;
        create operator === (function = int4eq, leftarg = int, rightarg = int);
        alter operator family text_ops using btree add operator 3 === (int, int)"""
    )
    assert importing.check().keys() == {"operator-families"}
    assert importing.check(blocking=False) == {
        "system-privileges": ["table pg_authid"],
        "public-create": ["public"],
    }
    remove_obstacles(lambda: importing.check() | importing.check(blocking=False), importing.old.admin)


def test_unlogged_tables_with_circular_foreign_keys_can_be_made_logged(importing):
    importing.old.sql(
        """create unlogged table a (n int primary key); create unlogged table b (n int primary key references a);
        alter table a add foreign key (n) references b"""
    )
    assert importing.check() == {"unlogged-tables": ["public.a", "public.b"]}
    remove_obstacles(importing.check, importing.old.sql)
