"""A database gets another owner."""

import re

import psycopg
import pytest
from tests.contract.primary import running_primary
from tests.fakes.small_cluster import step
from tests.migration.servers import give_to_server

from kbpg.engine.model import CLUSTER, Placed, Stage
from kbpg.services import lock_waits
from kbpg.steps.resources.databases import Database

pytestmark = pytest.mark.external

INVENTORY = """
databases:
  - {{name: shop, owner: {owner}, schemas: [sales]}}
  - {{name: other, owner: old}}
roles:
  - {{name: old, {old}}}
  - {{name: new, grants: [{{on: other, access: connect}}]}}
  - {{name: reader, grants: [{{on: shop.public, access: read}}]}}
"""
OBJECTS = """
create type mood as enum ('ok'); create table orders (id serial primary key, m mood);
insert into orders default values; create view latest as table orders; create table sales.lines ();
create schema extra; create function extra.one() returns int return 1; select lo_create(7)
"""
OWNED = """
select count(*) from pg_shdepend where refobjid = '{}'::regrole and deptype = 'o'
   and classid <> 'pg_default_acl'::regclass and dbid = (select oid from pg_database where datname = 'shop')
"""
SHARED = """
select datname, datdba::regrole::text, datacl::text from pg_database where datname = 'other' union all
select spcname, spcowner::regrole::text, spcacl::text from pg_tablespace union all
select rolname, '', '' from pg_roles order by 1
"""
SHOP_OWNER = "select datdba::regrole::text from pg_database where datname = 'shop'"


def inventory(owner, old=""):
    return INVENTORY.format(owner=owner, old=old)


@pytest.fixture(params=[16, 18])
def server(request, monkeypatch):
    with running_primary(monkeypatch, request.param) as primary:
        primary.apply(inventory("old"))
        primary.sql(OBJECTS, "old", "shop")
        yield primary


def test_the_new_owner_gets_the_objects_in_that_database_and_nothing_else(server):
    (space := server.directory / "space").mkdir()
    give_to_server(space)
    server.admin(f"create tablespace space owner old location '{space}'")
    server.sql("create table kept ()", "old", "other")
    trap = "returns text language plpgsql as $$ begin raise 'called as %', current_user; end $$"
    server.sql(f"create function public.format(text, name) {trap}", "old", "shop")
    shared = server.admin(SHARED)
    owned = server.admin(OWNED.format("old"))

    plan = server.plan(inventory("new"))
    assert "new gets the objects of old in database shop" in plan
    assert "old loses its access to them, unless you list it under roles with member_of: [new]" in plan
    server.apply(inventory("new"))

    assert server.admin(OWNED.format("new")) == owned
    assert server.admin(OWNED.format("old")) == [(0,)]
    assert server.admin(SHARED) == shared
    server.sql("drop table kept", "old", "other")
    server.sql(
        "alter table orders add n int; insert into orders default values; create table t ()", "new", "shop"
    )
    assert server.sql("table t; select count(*) from orders", "reader", "shop") == [(2,)]
    with pytest.raises(psycopg.OperationalError, match="permission denied for database"):
        server.connect("old", "shop")


def test_the_announced_membership_keeps_the_former_owner_working(server):
    [entry] = re.findall(r"under roles with (.*)", "\n".join(server.plan(inventory("new"))))
    assert not any("loses" in line for line in server.plan(inventory("new", entry)))
    server.apply(inventory("new", entry))
    server.sql("alter table orders add n int; insert into orders default values", "old", "shop")


def test_an_interrupted_change_is_undone_and_the_next_run_completes_it(server, monkeypatch):
    monkeypatch.setattr(lock_waits, "MAX_WAIT", 0.0)
    shared = server.admin(SHARED)
    with server.connect("old", "shop") as report:
        report.execute("begin; table sales.lines")
        assert f"held by pid {report.info.backend_pid} " in server.failure(inventory("new"))
    assert server.admin(SHOP_OWNER) == [("old",)]
    assert server.admin(OWNED.format("new")) == [(0,)]
    assert server.admin(SHARED) == shared

    server.apply(inventory("new"))
    assert server.admin(OWNED.format("old")) == [(0,)]


def test_no_object_moves_to_or_from_the_superuser(server):
    owned = server.admin(OWNED.format("old"))
    change = inventory("admin").replace(", schemas: [sales]", "")
    assert "the objects of old in database shop keep their owner and their privileges" in server.plan(change)
    server.apply(change)
    assert server.admin(OWNED.format("old")) == owned

    server.sql("create table private ()", "admin", "shop")
    server.apply(inventory("new"))
    assert server.admin(SHOP_OWNER) == [("new",)]
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        server.sql("table private", "new", "shop")


def test_another_application_role_is_refused_until_it_can_get_the_tables(server):
    server.sql("create table orders ()", "kb_app", "keybuzz")
    refusal = server.failure("", app_user="web")
    assert "web could not read any table of kb_app in database keybuzz" in refusal
    assert server.admin("select to_regrole('web')") == [(None,)]

    [entry] = re.findall(r"under roles with (.*)", refusal)
    server.apply(f"roles: [{{name: kb_app, {entry}}}]", app_user="web")
    server.sql("alter table orders add a int", "web", "keybuzz")
    server.sql("alter table orders add b int", "kb_app", "keybuzz")


def test_restored_data_from_before_such_a_change_is_not_refused(server):
    server.sql("create table orders ()", "kb_app", "keybuzz")
    server.admin("create role web login")
    context = server.context("", app_user="web")
    database = Database(context, context.inventory.application_database).on_future_primary("db-1")
    assert not server.engine(context).apply([step(Stage("", (Placed(CLUSTER, database),)))]).has_failures
    server.sql("alter table orders add a int", "web", "keybuzz")


def test_the_owner_of_an_adopted_application_database_keeps_its_tables(server):
    server.admin("create role migrator login; alter database keybuzz owner to migrator")
    server.sql("create table orders (); grant select on orders to kb_app", "migrator", "keybuzz")
    server.apply("")
    server.sql("alter table orders add a int; create table more (); create schema s", "migrator", "keybuzz")
    server.sql("table orders; create schema own", "kb_app", "keybuzz")
