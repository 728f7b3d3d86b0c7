"""A restore runs no function of an application as the superuser, in the live cluster or in the copy."""

# ruff: noqa: S608

import shlex
import subprocess
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from tests.contract.partial_restore import TARGET, put_back
from tests.fakes import owner_code

from kbpg.on_host.backup import dump_filter, instance, restore_test
from kbpg.on_host.protocol import AgentError

AS_OWNER = "grant create on database app to owner; set role owner;"
# PostgreSQL evaluates these when it only reads their definitions
DEFINITIONS = """
set search_path = owner_code;
alter table items add body oid default lo_create(0), add amounts amount[] default '{1}',
  add folded int generated always as (report('folded', 1)) stored;
create view literal as select '{1}'::amount[];
create function argument(amount[] default '{1}') returns int language sql as 'select 1';
create materialized view summary as select report('materialized', 1);
create table events (n int references items) partition by list ((n + report('key', 0)));
create table early partition of events for values in (1);
create index on events ((n + report('partitioned index', 0)));
create trigger on_write after insert on events for each row execute function on_write();
insert into events values (1);
"""


@contextmanager
def no_superuser_calls(app):
    logs = {file: file.stat().st_size for file in app.base.glob("*.log")}
    yield
    for file, start in logs.items():
        assert owner_code.superuser_calls(file.read_bytes()[start:].decode()) == set(), file.name


def dump(app, server, database):
    argv = [app.programs / "pg_dump", "-h", server, "-U", "admin", database]
    lines = subprocess.run(argv, capture_output=True, check=True).stdout.splitlines()
    return [line for line in lines if b"restrict " not in line]


@pytest.mark.parametrize("dropped", [False, True])
@pytest.mark.parametrize(
    ("part", "rows"),
    [("owner_code.items", 3), ("owner_code.events", 1), ("owner_code.early", 1), ("owner_code", 4), ("", 4)],
)
def test_partial_restore(app, bring, part, rows, dropped):
    for server in [app.copy] if dropped else [app.copy, app.living]:
        app.ask(server, AS_OWNER + owner_code.SCHEMA + DEFINITIONS + owner_code.FORCE_POLICY)
    with no_superuser_calls(app):
        assert bring(part).rows == rows


AROUND = """
create table notes (n int references items); insert into notes values (1);
create index on notes ((n + report('referencing index', 0)));
create materialized view listing as select report('materialized', id) from items;
create view constant as select '{1}'::amount[] from items;
alter table items add foreign key (id) references items;
"""


@pytest.mark.parametrize(
    ("kind", "part"), [("table", "owner_code.items"), ("table", "owner_code.early"), ("schema", "owner_code")]
)
def test_the_printed_transaction(app, bring, kind, part):
    app.both(AS_OWNER + owner_code.SCHEMA + DEFINITIONS + AROUND)
    app.ask(app.living, f"drop {kind} {part} cascade")
    with no_superuser_calls(app):
        put_back(app, bring(part))
    assert app.rows("owner_code.events natural join owner_code.notes, owner_code.listing") == 3


@pytest.mark.parametrize(
    ("table", "owned", "role", "missing"),
    [
        ("items", "listing", "admin", "materialized view owner_code.listing"),
        ("items", "constant", "admin", "view owner_code.constant"),
        ("items", "notes", "admin", "table constraint notes_n_fkey on owner_code.notes"),
        ("early", "events", "reader", "the link of owner_code.early to its parent owner_code.events"),
    ],
)
def test_the_transaction_leaves_out_what_only_a_superuser_could_run(app, bring, table, owned, role, missing):
    change = f"reset role; alter table {owned} owner to {role}"
    app.both(AS_OWNER + owner_code.SCHEMA + DEFINITIONS + AROUND + change)
    app.ask(app.living, f"drop table owner_code.{table} cascade")
    with no_superuser_calls(app):
        loaded = bring(f"owner_code.{table}")
        put_back(app, loaded)
    assert loaded.missing == [missing]


@pytest.mark.usefixtures("bring")
def test_restore_test(app, monkeypatch):
    app.ask(app.copy, AS_OWNER + owner_code.SCHEMA + DEFINITIONS)
    monkeypatch.setattr(restore_test, "recover", lambda *_: SimpleNamespace(lsn="0/1"))
    monkeypatch.setattr(restore_test, "with_disk_space_guard", lambda *_: None)
    monkeypatch.setattr(instance.Instance, "stop", lambda _: app.run("pg_ctl", "-D", app.copy, "stop"))
    with no_superuser_calls(app):
        restore_test._restore_and_verify(
            SimpleNamespace(report=print), instance.Instance(app.copy), None, None
        )
    app.run("pg_ctl", "-D", app.copy, "-l", app.base / "copy.log", "start")


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("declare later cursor with hold for select owner_code.report(''cursor'', 1)", "security-restricted"),
        ("alter table owner_code.second add check (owner_code.report(''added'', n) > 0)", "changed while"),
    ],
)
def test_a_function_cannot_leave_work_for_the_superuser(app, bring, statement, error):
    app.ask(
        app.copy,
        f"""{AS_OWNER} {owner_code.FUNCTION}
create function owner_code.act() returns bool language plpgsql
  as $$ begin if current_database() <> 'app' then execute '{statement}'; end if; return true; end $$;
create table owner_code.first (n int check (owner_code.act())); insert into owner_code.first values (1);
create table owner_code.second as select 1 as n;
""",
    )
    with no_superuser_calls(app), pytest.raises(AgentError, match=error):
        bring("")


@pytest.mark.parametrize(("table", "role"), [("items", "admin"), ("early", "admin"), ("early", "reader")])
def test_a_table_that_only_a_superuser_could_load_is_refused_with_a_remedy(app, bring, table, role):
    app.ask(
        app.copy,
        f"{AS_OWNER} {owner_code.SCHEMA} {DEFINITIONS} reset role; alter table {table} owner to {role}",
    )
    with no_superuser_calls(app):
        with pytest.raises(AgentError, match="would run a function of owner as a superuser") as refused:
            bring("")
        (remedy,) = shlex.split(str(refused.value).partition("--show")[2])
        app.ask(app.copy, remedy)
        assert bring("").rows == 4


def test_a_partition_of_a_superusers_table_is_refused(app, bring):
    app.both(f"{AS_OWNER} {owner_code.SCHEMA} {DEFINITIONS} reset role; alter table events owner to admin")
    with no_superuser_calls(app), pytest.raises(AgentError, match="would run a function of owner"):
        bring("owner_code.early")


def test_rows_are_routed_by_the_new_hash_of_their_enum(app, bring):
    labels = tuple(map(str, range(40)))
    app.ask(
        app.copy,
        f"""{AS_OWNER} {owner_code.FUNCTION} set search_path = owner_code;
create type kind as enum {labels}; create table events (kind kind) partition by hash (kind);
create table even partition of events for values with (modulus 2, remainder 0);
create table odd partition of events (check (report('check', 1) = 1)) for values with (modulus 2, remainder 1);
insert into events select unnest(enum_range(null::kind));
""",
    )
    with no_superuser_calls(app):
        bring("owner_code.events")
    assert app.rows(f"{TARGET}.events") == 40


# The owners lack the privileges to create these
VARIED = r"""
set client_encoding = utf8;
create schema "lé ""x'"; create schema tools; create schema hidden; grant usage on schema tools to owner;
create extension citext schema tools; create extension hstore schema hidden;
set search_path = "lé ""x'"; grant usage on schema "lé ""x'" to reader;
create function tools.same(int) returns int immutable return $1;
create function wrapper(n int default 1) returns int language plpgsql immutable as $f$ begin /* $$ '
-- TOC entry 1 (class 0 OID 0)
COPY x FROM stdin;
*/ return tools.same(n); end $f$;
create function atomic() returns text begin atomic select 1; select 'a;\' as a; end;
create table keys (id int primary key) partition by hash (id);
create table keys_0 partition of keys for values with (modulus 1, remainder 0);
create table "é%
$a$" (
  id int generated always as identity check (wrapper(id) > 0), gone int, serial serial unique,
  key int references keys,
  fixed char(3), bits bit(3), bytes bytea, document json, tags hidden.hstore, name tools.citext, list text[],
  twice int generated always as (id * 2) stored, exact float8, span interval day, page xml, price money);
alter table "é%
$a$" drop gone, owner to owner;
insert into keys values (1);
insert into "é%
$a$" (key, fixed, bits, bytes, document, tags, name, list, exact, span, page, price)
select 1, 'é', '101', '\x005c', '{"a":  1}', 'a=>b', E'\\.\n''\t', '[0:1]={"",null}', 0.1 / n, '1', 'a<b/>', 1.5
from generate_series(1, 9) n;
create table empty (check (true)); insert into empty default values;
create table parent (a int, b text check (b <> ''), d int); create table child (c int) inherits (parent);
insert into child values (1, null, 3, 4);
create statistics tools.pair on a, (d + 1) from parent; alter statistics tools.pair set statistics 5;
create foreign data wrapper nothing; create server "No where" foreign data wrapper nothing;
create foreign table remote (n int) server "No where";
create view names as select id, null::hidden.hstore from keys group by id;
alter table keys owner to reader; alter table empty owner to owner; alter table names owner to owner;
alter table parent owner to owner; alter table child owner to owner; alter table remote owner to owner;
alter function wrapper owner to owner; alter function atomic owner to owner;
"""


@pytest.mark.parametrize("encoding", ["UTF8", "LATIN1", "SQL_ASCII"])
def test_a_database_loaded_by_its_owners_is_the_same(app, bring, monkeypatch, encoding):
    monkeypatch.setattr(dump_filter, "BATCH_BYTES", 200)
    app.ask(
        app.copy, f"drop database app; create database app template template0 encoding {encoding}", "postgres"
    )
    app.ask(app.copy, VARIED)
    loaded = bring("")
    assert (loaded.tables, loaded.rows) == (5, 12)
    assert dump(app, app.living, TARGET) == dump(app, app.copy, TARGET)


def nested_functions(schema, language="sql"):
    """`outer_call` names `inner_call` without its schema."""
    body = "select inner_call(n)" if language == "sql" else "begin return inner_call(n); end"
    return f"""{AS_OWNER} create schema shop; create schema tools; set search_path = {schema};
create function inner_call(n int) returns int language sql immutable as 'select n * 2';
create function shop.outer_call(n int) returns int language {language} immutable as '{body}';
"""


GENERATED = "create table shop.items (n int, twice int generated always as (shop.outer_call(n)) stored);"
INSERT = "insert into shop.items values (1);"


@pytest.mark.parametrize("language", ["sql", "plpgsql"])
@pytest.mark.parametrize(
    "table",
    [
        GENERATED,
        "create table shop.items (n int check (shop.outer_call(n) > 0));",
        "create domain shop.even int check (shop.outer_call(value) > 0); create table shop.items (n shop.even);",
        "create table shop.items (n int, twice int default shop.outer_call(1));",
    ],
)
def test_a_function_may_call_another_without_its_schema(app, bring, table, language):
    app.both(
        f"grant create on schema public to owner; {nested_functions('public', language)} {table} {INSERT}"
    )
    assert bring("shop.items").rows == 1
    assert app.ask(app.living, f"table {TARGET}.items") == app.ask(app.living, "table shop.items")


@pytest.mark.parametrize("part", ["shop.items", "shop", ""])
@pytest.mark.parametrize(
    ("schema", "setting"),
    [
        ("shop", ""),
        ("tools", "alter database app set search_path = tools;"),
        (
            "tools",
            "alter database app set search_path = ''; alter role owner in database app set search_path = tools;",
        ),
    ],
)
def test_the_search_path_has_the_tables_schema_and_the_owners(app, bring, part, schema, setting):
    app.both(setting + nested_functions(schema) + GENERATED + INSERT)
    assert bring(part).rows == 1


def test_an_index_may_call_a_function_without_its_schema(app, bring):
    if int(app.ask(app.copy, "show server_version_num")) >= 170000:
        pytest.skip("PostgreSQL 17 and later cannot build such an index")
    index = "create table shop.items (n int); create index on shop.items (shop.outer_call(n));"
    app.both(nested_functions("shop") + index + INSERT)
    assert bring("shop.items").rows == 1


@pytest.mark.parametrize("language", ["sql", "plpgsql"])
@pytest.mark.parametrize("part", ["shop.items", "shop"])
def test_a_search_path_that_only_the_client_set_has_a_remedy(app, bring, part, language):
    app.both(nested_functions("tools", language) + GENERATED + INSERT)
    app.ask(app.copy, "create database unused template app", "postgres")
    with pytest.raises(AgentError, match=r"does not exist, in function \S*outer_call.* SET search_path"):
        bring(part)
    app.ask(app.copy, "drop database app; alter database unused rename to app", "postgres")
    app.both("alter function shop.outer_call set search_path = tools")
    assert bring(part).rows == 1


def test_a_superusers_table_does_not_get_the_applications_search_path(app, bring):
    superusers = "reset role; alter function shop.outer_call owner to admin;"
    app.both(nested_functions("shop") + superusers + GENERATED + INSERT)
    with pytest.raises(AgentError, match=r"inner_call.* does not exist"):
        bring("shop.items")
