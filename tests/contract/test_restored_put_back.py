"""The printed transaction returns the database to what it was before a table or schema was dropped."""

# ruff: noqa: S311, S608

import random

import pytest
from tests.contract.partial_restore import TARGET, put_back, run_transaction
from tests.fakes.shop_schema import random_schema

from kbpg.capabilities.backup.cli.put_back import format_transaction
from kbpg.common.secret import mask_sql_passwords

AS_OWNER = "grant create on database app to owner; grant create on schema public to owner; set role owner;"


def assert_round_trip(app, bring, drop, part):
    before = app.living_data()
    app.ask(app.living, drop)
    loaded = bring(part)
    assert loaded.missing == []
    put_back(app, loaded)
    assert app.living_data() == before


@pytest.mark.parametrize("seed", range(20))
def test_a_random_table(app, bring, seed):
    schema, tables = random_schema(seed, "reader")
    app.both(AS_OWNER + schema)
    table = f"shop.{random.Random(seed).choice(tables)}"
    assert_round_trip(app, bring, f"drop table {table} cascade", table)


@pytest.mark.parametrize("seed", range(3))
def test_a_random_schema(app, bring, seed):
    app.both(AS_OWNER + random_schema(seed, "reader")[0])
    app.both("""set role owner; create view outside as table shop.t0;
create table notes (id int references shop.t1); insert into notes values (1)""")
    before = app.living_data()
    app.ask(app.living, "drop schema shop cascade")
    loaded = bring("shop")
    assert all(each.startswith("the rows of materialized view") for each in loaded.missing)
    put_back(app, loaded)
    assert app.living_data() == before


ORDERS = f"""{AS_OWNER}
create table customers (id int primary key); insert into customers values (1);
create table orders (id serial primary key, customer int references customers); insert into orders values (1, 1);
create table items (id int default nextval('orders_id_seq'), "order" int references orders);
insert into items values (1, 1);
create function touch() returns trigger language plpgsql as $$ begin return new; end $$;
create trigger touch before update on orders for each row execute function touch();
create view totals as select id, customer from orders group by id;
reset role;
"""


@pytest.mark.parametrize(
    "more",
    [
        "",
        "create publication some_tables for table orders where (id > 0), customers",
        "alter table items owner to reader; grant references (id) on orders to reader",
        "alter table customers owner to reader; grant references (id) on customers to owner",
        "alter table orders owner to admin; alter table totals owner to admin; alter function touch owner to admin",
        "alter table orders enable row level security, force row level security;"
        "alter table customers enable row level security, force row level security",
        "create schema other; create statistics other.pair on id, customer from orders;"
        "alter statistics other.pair set statistics 5",
        "grant select on orders to reader with grant option; set role reader; grant select on orders to public",
        "create policy ordered on customers using (id in (select customer from orders))",
        "create view \"a\n\\! b\t$sql$ $put_back$ é\x1b[0m\" as select E'\\\\q :x \n' from orders",
    ],
)
def test_a_table_with_foreign_keys_a_trigger_and_a_view(app, bring, more):
    app.both(ORDERS + more)
    assert_round_trip(app, bring, "drop table orders cascade", "public.orders")


def test_a_schema_with_a_foreign_key_to_another_owners_table(app, bring):
    app.both("""create schema shop; grant usage on schema shop to owner, reader;
create table shop.keys (id int primary key); insert into shop.keys values (1);
create table shop.items (key int references shop.keys); insert into shop.items values (1);
alter table shop.keys owner to reader; alter table shop.items owner to owner""")
    assert_round_trip(app, bring, "drop schema shop cascade", "shop")


@pytest.mark.parametrize(
    "text",
    [
        "\\! echo no",
        "$sql$; $put_back$; \\q",
        "a$sql",
        "'\\'\n\\q\n\t:USER \r\x1b[2J \n",
        "password 'x'",
        "password ",
    ],
)
def test_psql_interprets_nothing_in_a_statement_and_masking_changes_nothing(app, text):
    statement = f"create table said as select $x${text}$x$::text as text -- {text.splitlines()[0]}"
    printed = format_transaction([statement], mask_sql_passwords)
    assert mask_sql_passwords(printed) == printed
    assert all(
        line.isascii() and line.isprintable() and line == line.rstrip() for line in printed.split("\n")
    )
    assert app.ask(app.living, printed) == ""
    assert (
        app.ask(app.living, "select encode(convert_to(text, 'utf8'), 'hex') from said") == text.encode().hex()
    )


def test_names_in_another_encoding(app, bring):
    app.both("drop database app; create database app template template0 encoding 'LATIN1'", "postgres")
    app.both("""set client_encoding = utf8; create table "été" (n int); create view "à" as table "été" """)
    app.ask(app.living, """set client_encoding = utf8; drop table "été" cascade""")
    put_back(app, bring('public."été"'))
    assert app.ask(app.living, """set client_encoding = utf8; select count(*) from "à", "été" """) == "0"


@pytest.mark.parametrize("again", [False, True])
def test_the_schema_public(app, bring, again):
    app.both(ORDERS + "revoke create on schema public from owner")
    drop = "drop schema public cascade;"
    if again:
        drop += """create schema public authorization pg_database_owner; grant usage on schema public to public;
comment on schema public is 'standard public schema'"""
    assert_round_trip(app, bring, drop, "public")


def test_types_and_functions_that_were_dropped_too(app, bring):
    app.both(f"""{AS_OWNER} create schema shop; create schema "Other"; set search_path = shop;
create type state as enum ('new'); create type span as range (subtype = float8);
create function valid(state) returns bool immutable return true; revoke all on function valid from public;
create domain checked as state check (valid(value)); comment on domain checked is 'checked';
create table events (id serial, state checked, span span) partition by list (id);
create table "Other".early partition of events default; insert into events values (1, 'new', '[1,2]');
create function touch() returns trigger language plpgsql as $$ begin return new; end $$;
create trigger touch before update on events for each row execute function touch()""")
    assert_round_trip(app, bring, 'drop schema shop, "Other" cascade', "shop.events")


def test_a_changed_type_survives_dropping_the_restored_schema(app, bring):
    app.both("""create type state as enum ('new'); create function valid(state) returns bool immutable return true;
create table orders (state state check (valid(state))); insert into orders values ('new');
create view fresh as select from orders where state = 'new'""")
    app.ask(app.living, "drop table orders cascade; alter type state rename value 'new' to 'open'")
    loaded = bring("public.orders")
    assert loaded.missing == ["view public.fresh"]
    put_back(app, loaded)
    assert app.ask(app.living, "select state, pg_typeof(state) from orders") == f"new|{TARGET}_state"


@pytest.mark.parametrize(
    ("change", "constraint"),
    [
        ("delete from customers", "orders_customer_fkey"),
        ("insert into items values (2, 9)", "items_order_fkey"),
    ],
)
def test_a_violated_constraint_is_named_and_nothing_changes(app, bring, change, constraint):
    app.both(ORDERS + "alter table items enable row level security, force row level security")
    app.ask(app.living, f"drop table orders cascade; {change}")
    loaded = bring("public.orders")
    before = app.living_data()
    assert f'violates foreign key constraint "{constraint}"' in run_transaction(app, loaded)
    assert app.living_data() == before
    assert app.rows(f"{TARGET}.orders") == 1


def test_tables_that_were_dropped_together_come_back_one_by_one(app, bring):
    app.both(ORDERS)
    before = app.living_data()
    app.ask(app.living, "drop table customers, orders cascade")
    app.ask(app.copy, "create database unused template app", "postgres")
    first = bring("public.orders")
    assert first.missing == ["table constraint orders_customer_fkey on public.orders"]
    put_back(app, first)
    app.ask(app.copy, "drop database app; alter database unused rename to app", "postgres")
    put_back(app, bring("public.customers"))
    assert app.living_data() == before


def test_what_depends_on_lost_data_is_listed(app, bring):
    app.both(ORDERS + "alter table customers add last orders")
    app.ask(app.living, 'drop table orders cascade; alter table items drop "order"')
    loaded = bring("public.orders")
    assert loaded.missing == [
        "table column public.customers.last",
        "table constraint items_order_fkey on public.items",
    ]
    put_back(app, loaded)
    assert app.rows("totals") == 1


def test_the_transaction_leaves_nothing_in_the_session(app, bring):
    app.both(ORDERS)
    app.ask(app.living, "drop table orders cascade")
    text = format_transaction(bring("public.orders").put_back, str)
    left = """select relname from pg_class where relpersistence = 't'
union all select proname from pg_proc where pronamespace = pg_my_temp_schema(); show session_replication_role"""
    assert app.ask(app.living, f"begin; {text} rollback; {text} {left}") == "origin"


@pytest.mark.parametrize("part", ["public.orders", "public"])
def test_there_is_no_transaction_for_what_still_exists(app, bring, part):
    app.both(ORDERS)
    assert bring(part).put_back == []


SUMMARY = f"""{AS_OWNER} create table numbers as select generate_series(1, 5) n;
create materialized view summary as table numbers; create unique index on summary (n);
create view largest as select max(n) from summary; grant select on summary to reader;
"""


@pytest.mark.parametrize("change", ["refresh materialized view summary", "drop table numbers cascade"])
def test_a_materialized_view_has_the_rows_that_it_had(app, bring, change):
    app.both(SUMMARY + "delete from numbers")
    app.ask(app.living, change)
    loaded = bring("public.summary")
    assert (loaded.rows, loaded.put_back) == (5, [])
    assert app.ask(app.living, f"select sum(n) from {TARGET}.summary") == "15"


def test_a_dropped_materialized_view_is_defined_again(app, bring):
    app.both(SUMMARY)
    before = app.living_data()
    app.ask(app.living, "drop materialized view summary cascade")
    loaded = bring("public.summary")
    assert (loaded.rows, loaded.refreshed, loaded.missing) == (5, ["public.summary"], [])
    put_back(app, loaded)
    assert app.living_data() == before
    assert app.ask(app.living, "table largest") == "5"
