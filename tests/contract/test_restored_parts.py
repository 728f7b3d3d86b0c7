"""Partial restore of a table, schema or database next to the live data, using two local PostgreSQL servers.

The backup agent does everything that it does on a db host, except for the physical restore.
"""

from collections.abc import Callable
from pathlib import Path

import pytest
from tests.contract.partial_restore import TARGET
from tests.contract.postgresql import Servers

from kbpg.on_host.backup.messages import Loaded


@pytest.mark.parametrize("typo", ["public.nubmers", "pubilc"])
def test_a_mistyped_name_leaves_the_copy_usable(
    app: Servers, bring: Callable[..., Loaded], typo: str
) -> None:
    app.both("create table numbers as select generate_series(1, 9) as n")
    with pytest.raises(Exception, match="does not exist"):
        bring(typo)
    assert bring("public.numbers") == Loaded(TARGET, tables=1, rows=9, large_objects=0, put_back=[])


@pytest.mark.parametrize("part", ["public.numbers", "public", ""])
@pytest.mark.parametrize(
    ("end", "said"), [("echo 'pg_dump: error: no memory' >&2; exit 1", "no memory"), ("kill -9 $$", "killed")]
)
def test_interrupted_dump_leaves_no_schema_or_database(
    app: Servers,
    bring: Callable[..., Loaded],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    part: str,
    end: str,
    said: str,
) -> None:
    app.ask(app.copy, "create table numbers as select generate_series(1, 9) as n")
    program = tmp_path / "pg_dump"
    program.write_text(f'#!/bin/sh\n{app.programs}/pg_dump "$@" | sed "/^4$/q"\n{end}\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    with pytest.raises(Exception, match=said):
        bring(part)
    left = "select nspname from pg_namespace union select datname from pg_database"
    assert TARGET not in app.ask(app.living, left).splitlines()


PARTITIONED = """
create table events (id int primary key, parent int references events) partition by range (id);
create table events_1 partition of events for values from (0) to (10);
create table events_2 partition of events for values from (10) to (20);
create table notes (event int references events);
insert into events values (1, 1), (11, 1);
insert into notes values (1);
create table places (name text);
create table towns (people int) inherits (places);
insert into towns values ('Nice', 340000);
"""


@pytest.mark.parametrize("table", ["events_1", "events_2", "towns"])
@pytest.mark.parametrize("dropped", [False, True])
def test_child_table_is_restored_without_affecting_its_live_parent(
    app: Servers, bring: Callable[..., Loaded], table: str, dropped: bool
) -> None:
    app.both(PARTITIONED)
    if dropped:
        app.ask(app.living, f"drop table {table} cascade")
    before = app.living_data(), app.rows("events"), app.rows("places")
    loaded = bring(f"public.{table}")
    assert (loaded.tables, loaded.rows) == (1, 1)
    assert any(f"the link of public.{table} to its parent" in each for each in loaded.missing) != dropped
    assert (app.living_data(), app.rows("events"), app.rows("places")) == before
    assert app.rows(f"{TARGET}.{table}") == 1


def test_partitioned_table_is_restored_with_all_partitions(
    app: Servers, bring: Callable[..., Loaded]
) -> None:
    app.both(PARTITIONED)
    assert bring("public.events") == Loaded(TARGET, tables=2, rows=2, large_objects=0, put_back=[])
    assert app.rows(f"{TARGET}.events") == 2


def test_schema_is_restored_without_its_extensions(app: Servers, bring: Callable[..., Loaded]) -> None:
    """kbpg installs pgvector into `public`; xml2 is not relocatable."""
    app.both("""
create extension hstore; create extension xml2;
create table items (tags hstore, text text, title text generated always as (xpath_string(text, '/a')) stored);
create index on items using gin (tags);
insert into items values ('colour => red', '<a>b</a>');
""")
    before = app.living_data()
    assert bring("public") == Loaded(TARGET, tables=1, rows=1, large_objects=0, put_back=[])
    assert app.ask(app.living, f"select tags -> 'colour', title from {TARGET}.items") == "red|b"  # noqa: S608
    assert app.living_data() == before


def test_table_restore_is_refused_if_a_publication_covers_all_tables(
    app: Servers, bring: Callable[..., Loaded]
) -> None:
    app.both("create table orders (n int); create publication everything for all tables")
    app.ask(app.living, "select pg_create_logical_replication_slot('subscriber', 'pgoutput')")
    try:
        with pytest.raises(Exception, match=r"everything is for all tables.* --database app"):
            bring("public.orders")
        assert bring("") == Loaded(TARGET, tables=1, rows=0, large_objects=0)
    finally:
        app.ask(app.living, "select pg_drop_replication_slot('subscriber')")


LIKE = """
select encoding, datcollate, datctype, datlocprovider, datconnlimit, datdba::regrole, datacl,
  to_jsonb(pg_database) ->> 'daticulocale', to_jsonb(pg_database) ->> 'datlocale',
  shobj_description(oid, 'pg_database'),
  (select array_agg((setrole::regrole, setconfig)::text order by 1) from pg_db_role_setting where setdatabase = oid)
from pg_database where datname = '%s'
"""


@pytest.mark.parametrize(
    "how", ["encoding 'LATIN1' locale 'C'", "locale_provider icu icu_locale 'fr-FR' locale 'C'"]
)
def test_database_is_restored_with_its_properties_and_privileges(
    app: Servers, bring: Callable[..., Loaded], how: str
) -> None:
    has_icu = app.ask(app.copy, "select 1 from pg_collation where collname = 'und-x-icu'")
    if "icu" in how and not has_icu and app.ask(app.copy, "show server_version").startswith("16."):
        pytest.skip("this build of PostgreSQL 16 has no ICU")
    app.ask(
        app.copy,
        f"""
drop database app;
create database app owner owner template template0 connection limit 7 {how};
alter database app set default_transaction_read_only = on;
alter role reader in database app set work_mem = '7MB';
comment on database app is 'it''s ours';
revoke all on database app from public;
grant connect on database app to reader with grant option;
""",
        "postgres",
    )
    app.ask(
        app.copy,
        """
set client_encoding = utf8; set default_transaction_read_only = off;
create table "données" as select 'été' as "saison";
grant select on "données" to reader;
""",
    )
    before = app.ask(app.copy, LIKE % "app")
    assert bring("") == Loaded(TARGET, tables=1, rows=1, large_objects=0)
    assert app.ask(app.living, LIKE % TARGET) == before
    seen = """set client_encoding = utf8; set role reader; select * from "données";"""
    assert app.ask(app.living, seen, TARGET) == "été"


def test_database_restore_reports_missing_roles(app: Servers, bring: Callable[..., Loaded]) -> None:
    """They are reported at the start, not hours later when the privileges are granted."""
    app.ask(app.copy, "create role gone; create table orders (n int); grant select on orders to gone")
    with pytest.raises(Exception, match='role "gone" does not exist'):
        bring("")
    app.ask(app.copy, "drop owned by gone; drop role gone")


REACHING = """
create schema shop;
create table log (what text);
create function noted() returns trigger language plpgsql as $$begin insert into log values (tg_op); return new; end$$;
create function told() returns event_trigger language plpgsql as $$begin insert into log values (tg_tag); end$$;
create function refused() returns event_trigger language plpgsql as $$begin raise 'ask first'; end$$;
create publication whole for tables in schema shop;
create publication one;
create table customers (id serial primary key, name text, town text);
create table shop.orders (id serial, customer int references customers, number int);
alter publication one add table shop.orders;
create trigger note after insert on shop.orders for each row execute function noted();
create rule also as on insert to shop.orders do also insert into log values ('rule');
create statistics shop.both_columns on name, town from customers;
create view shop.names as select name from customers;
create rule naming as on insert to shop.names do instead insert into customers (name) values (new.name);
insert into customers (name) values ('Ada');
insert into shop.orders (customer) values (1), (1);
create event trigger tell on ddl_command_end execute function told();
create event trigger refuse on sql_drop execute function refused();
"""


@pytest.mark.parametrize("part", ["shop.orders", "shop"])
def test_restored_objects_do_not_modify_live_data(
    app: Servers, bring: Callable[..., Loaded], part: str
) -> None:
    app.both(REACHING)
    before = app.living_data()
    loaded = bring(part)
    assert (loaded.tables, loaded.rows) == (1, 2)
    assert set(loaded.missing) >= {
        "table constraint orders_customer_fkey on shop.orders",
        "trigger note on shop.orders",
        "rule also on shop.orders",
    }
    assert app.living_data() == before
    app.ask(app.living, f"insert into {TARGET}.orders (customer, number) values (7, 8)")  # noqa: S608
    assert app.living_data() == before


def test_a_database_keeps_its_properties_in_its_own_encoding(app, bring):
    create = "create database app template template0 encoding 'LATIN1'"
    app.ask(app.copy, f"drop database app; {create}", "postgres")
    properties = "alter database app set app.city = 'Orléans'; comment on database app is 'été'"
    app.ask(app.copy, f"set client_encoding = utf8; {properties}")
    bring("")
    comment = (
        "select shobj_description(oid, 'pg_database') from pg_database where datname = current_database()"
    )
    shown = app.ask(app.living, f"set client_encoding = utf8; show app.city; {comment}", TARGET)
    assert shown.split() == ["Orléans", "été"]
