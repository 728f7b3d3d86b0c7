"""The source's fence, and the privileges after an import."""

import psycopg
import pytest
from tests.migration.servers import LiveImport, refusal

from kbpg.common.wait import Poll

TENANTS = """
create role tenants; create role alice login password 'x' in role tenants; create role outsider login;
create role boss login createrole in role tenants, pg_read_all_data;
alter role alice set search_path = "Sales", public; alter role alice in database app set app.tenant = 'a';
set role owner;
create schema "Sales"; grant usage on schema "Sales" to tenants; comment on schema "Sales" is 'ours';
create table "Sales".t (tenant text primary key); insert into "Sales".t values ('a'), ('b');
alter table "Sales".t enable row level security; grant select on "Sales".t to tenants;
create policy own on "Sales".t to tenants using (tenant = current_setting('app.tenant'));
alter default privileges grant select on tables to tenants;
"""


def test_the_source_rejects_writes_after_the_cutover_until_it_is_reopened(importing):
    old = importing.old
    old.sql(
        "create table t (n int primary key) partition by list (n); create table part partition of t default"
    )
    importing.prepare()
    importing.cut_over()
    for user, setup in (("owner", ""), ("admin", "set session_replication_role = replica")):
        for write in ("insert into t values (1)", "update part set n = 2", "delete from t", "truncate t"):
            with pytest.raises(psycopg.errors.ReadOnlySqlTransaction, match="has moved"):
                old.sql(f"begin read write; {setup}; {write}; commit", user)
    old.sql("begin read write; alter database app reset default_transaction_read_only; commit")
    assert old.sql("insert into t values (1) returning n") == [(1,)]


def test_an_abort_after_the_source_was_closed_leaves_nothing(importing):
    importing.old.admin(f"{TENANTS} create table keyless (n int)")
    importing.keep_roles, before = True, importing.old.dump(18)
    importing.prepare()
    for _ in range(2):
        importing.close_source(importing.verify())
    importing.end(abort=True)
    assert importing.old.dump(18) == before
    assert importing.old.sql("insert into keyless default values; select to_regnamespace('kbpg_import')") == [
        (None,)
    ]
    assert importing.new.sql("select count(*) from pg_roles where oid >= 16384") == [(1,)]


@pytest.mark.parametrize("slot", ["kbpg_import_1", ""], ids=["following", "offline"])
def test_public_gets_no_privilege_that_was_revoked(importing, slot):
    importing.slot = slot
    importing.old.admin(
        """create extension citext; revoke execute on function citext_hash, pg_sleep from public; set role owner;
        create function secret() returns int security definer language sql as 'select 1';
        create function open() returns int language sql as 'select 1'; create type mood as enum ();
        revoke execute on function secret from public; revoke usage on type mood from public;
        alter default privileges revoke execute on functions from public"""
    )
    importing.prepare()
    importing.cut_over()
    assert importing.new.sql(
        """create function later() returns int language sql as 'select secret()';
        select proname, has_type_privilege('public', 'mood', 'usage') from pg_proc
         where proname in ('secret', 'open', 'later', 'citext_hash', 'pg_sleep')
           and has_function_privilege('public', oid, 'execute')"""
    ) == [("open", False)]


def test_row_level_security_requires_the_roles_to_be_kept(importing):
    old, new = importing.old, importing.new
    old.admin(TENANTS)
    assert importing.check()["row-security"] == ['"Sales".t']
    importing.keep_roles = True
    notes = importing.check(blocking=False)
    assert notes["role-passwords"] == ["alice", "boss"]
    assert (notes["role-attributes"], notes["role-memberships"]) == (["boss"], ["boss in pg_read_all_data"])
    new.admin("create role alice bypassrls")
    assert importing.check().keys() == {"role-conflict"}
    new.admin("drop role alice")

    importing.user = "admin"
    importing.prepare()
    old.admin("alter role alice password 'y'; revoke tenants from boss")
    importing.cut_over()

    assert new.sql("table t", "alice") == [("a",)]
    assert new.dump(18) == old.dump(18)
    password = "select rolpassword from pg_authid where rolname = 'alice'"
    assert new.admin(password) == old.admin(password)
    assert (
        new.admin(
            "select rolcreaterole, rolcanlogin, pg_has_role(oid, 'tenants', 'member') from pg_roles"
            " where rolname in ('boss', 'outsider')"
        )
        == []
    )


def test_rows_that_the_source_receives_as_a_subscriber_arrive(importing, node):
    upstream, old = node(16), importing.old
    upstream.sql("create table t (n int primary key); create publication p for table t")
    old.sql("create table t (n int primary key)")
    old.admin(
        f"create subscription s connection 'host={upstream.directory} user=owner dbname=app' publication p"
        " with (copy_data = false)"
    )
    importing.prepare()
    upstream.sql("insert into t values (1)")
    assert Poll(60, 0.02).until(lambda: old.sql("table t"))
    old.admin(refusal(importing.cut_over).splitlines()[1])
    assert Poll(60, 0.02).until(lambda: not old.admin("select from pg_stat_subscription where pid > 0"))
    importing.cut_over()
    assert importing.new.sql("table t") == [(1,)]


def test_an_offline_import_verifies_large_objects_and_unlogged_tables(importing):
    importing.slot = ""
    importing.old.sql(
        "create unlogged table t as select lo_from_bytea(99, repeat('abc', 1000000)::bytea) as id"
    )
    importing.prepare()
    assert importing.cut_over().tables == 1
    assert importing.new.sql("select length(lo_get(id)) from t") == [(3000000,)]


def test_a_database_with_pg_cron_is_imported_without_it(node):
    if "pg_cron.so" not in node(15, empty=True).image_files():
        pytest.skip("needs pg_cron for PostgreSQL 15 (postgresql-15-cron)")
    old = node(15, options="-c shared_preload_libraries=pg_cron -c cron.database_name=app")
    old.admin("create extension pg_cron; grant usage on schema cron to owner; grant all on cron.job to owner")
    old.sql("create table t as select 1; select cron.schedule('0 0 29 2 *', 'select')")
    importing = LiveImport(old, node(16))
    importing.keep_roles = True
    assert "cron-jobs" in importing.check(blocking=False)
    importing.prepare()
    importing.cut_over()
    assert importing.new.sql("table t") == [(1,)]


def test_changes_to_an_extensions_tables_arrive(node):
    directory = node(18, empty=True).directory / "extension"
    directory.mkdir()
    (directory / "units.control").write_text("default_version = 1")
    (directory / "units--1.sql").write_text(
        """create table units (id serial, own bool); insert into units (own) values (false);
        select pg_extension_config_dump('units', 'WHERE own'); select pg_extension_config_dump('units_id_seq', '');
        grant all on units, units_id_seq to public"""
    )
    importing = LiveImport(
        *(node(18, options=f"-c extension_control_path={directory.parent}") for _ in range(2))
    )
    importing.new.image_files = lambda: [
        "units.control",
        "units--1.sql",
        "plpgsql.control",
        "plpgsql--1.0.sql",
    ]
    importing.old.admin("create extension units; insert into units (own) values (true)")
    importing.prepare()
    importing.cut_over(lambda: importing.old.sql("update units set id = default where own"))
    assert importing.new.sql("select array_agg(id order by id), nextval('units_id_seq') from units") == [
        ([1, 3], 4)
    ]


@pytest.mark.parametrize("keep_roles", [False, True])
def test_objects_that_every_database_has_may_have_been_recreated(node, keep_roles):
    importing = LiveImport(node(13), node(18))
    importing.keep_roles = keep_roles
    importing.old.admin(
        """drop schema public; create schema public authorization owner; drop extension plpgsql;
        create extension plpgsql; create extension btree_gist; create extension pg_stat_statements; set role owner;
        create type span as range (subtype = float8); create collation bytes from "C";
        create table t (n int primary key, s span, name text collate bytes, exclude using gist (n with =, s with &&))
          with (fillfactor = 90); create statistics on_t on n, name from t; insert into t values (1, '[1,2]', 'ä')"""
    )
    importing.prepare()
    assert importing.cut_over().tables == 1
    assert importing.new.sql("select has_schema_privilege('public', 'public', 'usage') from t") == [(False,)]


def test_the_column_versions_of_newer_minor_releases_are_no_difference(importing):
    importing.old.sql("create table t (n int)")
    importing.prepare()
    importing.old.admin("update pg_attribute set attoptions = '{pg_attver=7}' where attname = 'n'")
    assert importing.verify(skip_checksums=True).warnings == []
