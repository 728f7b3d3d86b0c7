"""What a restored table needs comes back with it, or is reported."""

import pytest
from tests.contract.partial_restore import TARGET, put_back

from kbpg.on_host.backup import instance, large_objects, partial
from kbpg.on_host.backup.messages import Selection
from kbpg.on_host.protocol import AgentError

OBJECTS = """
select oid, lomowner::regrole, lomacl, md5(lo_get(oid)), obj_description(oid, 'pg_largeobject')
from pg_largeobject_metadata order by 1
"""


@pytest.mark.parametrize("part", ["public.files", "public", ""])
def test_large_objects_come_back_with_their_owners_and_privileges(app, bring, part):
    app.both(
        "create extension lo; create table files (a oid, b lo, c oid[]); alter table files owner to owner"
    )
    app.ask(
        app.copy,
        """
set role reader; select lo_from_bytea(4000000000, 'not for the owner of the table');
set role owner; select lo_create(1), lo_from_bytea(2, repeat('long', 700000)::bytea), lo_put(2, 9000000, 'sparse');
grant select on large object 2 to reader with grant option; comment on large object 2 is '100% it''s';
insert into files values (1, 2, '{4000000000,null,1}'), (null, 77, null);
""",
    )
    before = app.ask(app.copy, OBJECTS)
    loaded = bring(part)
    assert (loaded.large_objects, loaded.missing) == (3, [])
    assert app.ask(app.living, OBJECTS, "app" if part else TARGET) == before


def test_live_large_objects_stay_and_differences_are_reported(app, bring):
    app.both("create table files as select lo_from_bytea(n, 'old') from generate_series(1, 4) n")
    app.ask(app.copy, "create role former; alter large object 4 owner to former; select lo_create(5)")
    app.ask(app.living, "select lo_put(2, 0, 'new'), lo_unlink(4); alter large object 3 owner to reader")
    before = app.ask(app.living, OBJECTS)
    assert bring("public.files").missing == [
        "large objects that now have other contents or another owner: 2, 3",
        "large objects of the dropped role former: 4",
    ]
    assert app.ask(app.living, OBJECTS) == before


def test_more_large_objects_than_the_lock_table_holds(app, bring):
    app.ask(app.copy, "create table files as select lo_create(0) from generate_series(1, 20000)")
    assert bring("").large_objects == 20000


def test_an_interrupted_load_is_repeated_with_the_same_report(app, bring, monkeypatch):
    app.ask(app.copy, "create domain file as oid; create table files (body file)")
    app.ask(app.copy, "insert into files select lo_from_bytea(n, 'text') from generate_series(1, 3) n")
    monkeypatch.setattr(large_objects, "BATCH_OBJECTS", 2)
    with monkeypatch.context() as patch:
        patch.setattr(
            large_objects,
            "_PROPERTIES",
            "select repeat('', 1 / (3 - n::int)) from unnest(%s::text[]) role, unnest(%s::oid[]) n",
        )
        with pytest.raises(AgentError, match="division by zero"):
            bring("public.files")
    selection = Selection("app", "public.files", TARGET)
    loaded = partial.load_selection_into_primary(instance.Instance(app.copy), selection, str(app.living))
    assert (loaded.large_objects, loaded.dependencies) == (1, ["type public.file"])
    assert app.ask(app.living, OBJECTS) == app.ask(app.copy, OBJECTS)


SHOP = """
create schema shop authorization owner; create schema kinds authorization owner; set role owner;
create type kinds.state as enum ('new', 'paid');
create type kinds.step as (state kinds.state, n int);
create function kinds.valid(int) returns bool language sql immutable as 'select $1 > 0';
create domain kinds.amount as int check (kinds.valid(value));
create sequence kinds.numbers start 7;
create table shop.orders (
  id int generated always as identity, n int default nextval('kinds.numbers'),
  steps kinds.step[], amount kinds.amount);
insert into shop.orders (steps, amount) values (array[('paid', 1)::kinds.step], 5);
"""
AMOUNT = ["function kinds.valid(integer)", "type kinds.amount"]
STATE = ["type kinds.state", "type kinds.step"]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("alter type kinds.state add value 'sent'", []),
        ("alter type kinds.state rename value 'paid' to 'settled'", STATE),
        ("alter type kinds.step drop attribute n", STATE[1:]),
        ("alter domain kinds.amount add check (value > 9)", AMOUNT[1:]),
        ("create or replace function kinds.valid(int) returns bool immutable return false", AMOUNT),
        ("drop schema kinds cascade", sorted([*AMOUNT, *STATE, "sequence kinds.numbers"])),
    ],
)
@pytest.mark.parametrize("part", ["shop.orders", "shop"])
def test_dropped_and_changed_dependencies_come_back(app, bring, change, expected, part):
    app.both(SHOP)
    app.ask(app.living, f"drop table shop.orders; {change}")
    before = app.living_data()
    loaded = bring(part)
    assert (loaded.dependencies, loaded.missing) == (expected, [])
    assert app.living_data() == before
    rows = app.ask(
        app.living, f"set role owner; insert into {TARGET}.orders default values; table {TARGET}.orders"
    )
    assert rows.splitlines() == ['1|7|{"(paid,1)"}|5', "2|8||"]


def test_a_partition_gets_the_sequence_of_its_dropped_parent(app, bring):
    app.ask(
        app.copy,
        """
create table events (id serial primary key) partition by range (id);
create table early partition of events for values from (0) to (9);
create view recent as table early; create table notes (event int references early);
""",
    )
    loaded = bring("public.early")
    assert loaded.dependencies == ["sequence public.events_id_seq"]
    assert loaded.missing == [
        "table constraint notes_event_fkey on public.notes",
        "the link of public.early to its parent public.events",
    ]
    put_back(app, loaded)
    assert app.ask(app.living, "insert into early default values; table recent") == "1"


def test_what_cannot_come_back_is_listed_and_the_copy_stays_usable(app, bring):
    needed = "create extension hstore; create role clerk; create table staff ();"
    app.ask(app.copy, f"{needed} create table items (tags hstore[])")
    app.ask(app.copy, "create policy own on items to clerk using (exists (table staff))")
    with pytest.raises(AgentError, match=r"need: table public\.staff, role clerk, extension hstore; create"):
        bring("public.items")
    app.ask(app.living, needed)
    assert bring("public.items").tables == 1


def test_a_private_function_does_not_become_public(app, bring):
    app.ask(
        app.copy,
        """
create function secret() returns int security definer return 1; revoke all on function secret from public;
create table items (n int default secret()); alter table items owner to owner;
""",
    )
    bring("public.items")
    assert (
        app.ask(app.living, f"select has_function_privilege('owner', '{TARGET}.secret()', 'execute')") == "f"
    )
