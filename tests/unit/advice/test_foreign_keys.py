"""Indexes for foreign keys, with the default settings of pg_stat_statements."""

import pytest
from tests.unit.advice.servers import advise
from tests.unit.advice.test_missing_indexes import proposed, run, run_as_printed

from kbpg.capabilities.advice.health.missing_indexes import find_missing_indexes
from kbpg.capabilities.advice.services.indexes import read_indexes

pytestmark = pytest.mark.external

# No row references the parents above 2000
SCHEMA = """
create table parent as
select n::bigint as id, n % 2 as tenant, n::varchar(9) as code, md5(n::text) as name from generate_series(1, 9000) n;
alter table parent add primary key (id), add unique (code), add unique (tenant, id);
create table child as
select n as id, ref, ref % 2 as tenant, ref::varchar(9) as code, null::int as unset, n % 3 + 1 as kind,
       repeat('x', 100) as remark
  from generate_series(1, 10000) n, abs(n % 2000 + 1) ref;
alter table child add primary key (id);
"""
KEY = "alter table child add foreign key (ref) references parent"
PAIR = "alter table child add foreign key (tenant, ref) references parent (tenant, id)"
CODE = "alter table child add foreign key (code) references parent (code)"
DEFERRED = "deferrable initially deferred"
CASCADE = f"""{KEY} on delete cascade; create index on child (ref);
create table leaf as table child; alter table leaf add foreign key (id) references child on delete cascade"""
PARTITIONED = """
create table top (id int primary key) partition by range (id);
create table top_1 partition of top for values from (0) to (1000);
create table top_2 partition of top default;
create table part (like child) partition by hash (id);
create table part_1 partition of part for values with (modulus 2, remainder 0);
create table part_2 partition of part for values with (modulus 2, remainder 1);
insert into top select id from parent;
insert into part table child;
alter table part add foreign key (ref) references top"""
DELETE = "delete from parent where id = 300{n}"
DELETE_REFERENCED = "delete from parent where id = {n}"
UPDATE = "update parent set name = 'a', id = -id where id = 300{n}"


@pytest.fixture
def family(server):
    if not server.admin("select name from pg_available_extensions where name = 'hypopg'"):
        pytest.skip("needs hypopg")
    server.sql(SCHEMA)
    return server


def advise_after(server, schema, *statements, times=3):
    server.sql(schema)
    server.sql("analyze")
    workload = [each.format(n=n + 1) for n in range(times) for each in statements]
    run(server, *workload, "do 'begin perform pg_stat_force_next_flush(); end'", times=1)
    return advise(find_missing_indexes, server)


def rows_scanned(server, statement):
    with server.connect() as connection, connection.transaction():
        connection.execute("set constraints all immediate")
        connection.execute(statement.format(n=9))
        query = "select sum(seq_tup_read + idx_tup_fetch) from pg_stat_xact_user_tables"
        return connection.execute(query).fetchone()[0]


PROPOSALS = {
    "no action": (KEY, DELETE, "child (ref)"),
    "set null": (f"{KEY} on delete set null", DELETE_REFERENCED, "child (ref)"),
    "cascade": (f"{KEY} on delete cascade", DELETE_REFERENCED, "child (ref)"),
    "second level": (CASCADE, DELETE_REFERENCED, "leaf (id)"),
    "cycle": (
        "alter table child add foreign key (ref) references child on delete cascade",
        "delete from child where id = 300{n}",
        "child (ref)",
    ),
    "update": (KEY, UPDATE, "child (ref)"),
    "update of one key": (
        f"{KEY}; {CODE} on update cascade",
        "update parent set (name, code) = ('a', 'a{n}') where id = {n}",
        "child (code)",
    ),
    "with": (KEY, f"with gone as ({DELETE} returning id) table gone", "child (ref)"),
    "merge": (
        KEY,
        "merge into parent using (select) s on id = 300{n} when matched then delete",
        "child (ref)",
    ),
    "deferred": (f"{KEY} {DEFERRED}", f"begin; {DELETE}; commit", "child (ref)"),
    "deferred text": (f"{CODE} {DEFERRED}", DELETE, "child (code)"),
    "deferred pair": (f"{PAIR} {DEFERRED}", UPDATE, "child (ref)"),
    "only nulls": ("alter table child add foreign key (unset) references parent", DELETE, "child (unset)"),
    "pair": (PAIR, DELETE, "child (ref)"),
    "unselective index": (f"{PAIR}; create index on child (tenant)", DELETE, "child (ref)"),
    "second column": (f"{KEY}; create index on child (remark, id, ref)", DELETE, "child (ref)"),
    "partial index": (f"{KEY}; create index on child (ref) where tenant = 1", DELETE, "child (ref)"),
    "two keys": (f"{KEY}; {PAIR}", DELETE, "child (ref)"),
    "partitioned": (PARTITIONED, "delete from top where id = 300{n}", "part (ref)"),
    "partition": (PARTITIONED, "delete from top_2 where id = 300{n}", "part (ref)"),
    "deferred partitioned": (f"{PARTITIONED} {DEFERRED}", "delete from top where id = 300{n}", "part (ref)"),
}


@pytest.mark.parametrize("case", PROPOSALS)
def test_the_printed_index_ends_the_scans(family, case):
    schema, statement, expected = PROPOSALS[case]
    report = advise_after(family, schema, statement)
    assert report.notes == []
    assert proposed(report) == [expected]

    run_as_printed(family, report)
    assert rows_scanned(family, statement.removeprefix("begin;").removesuffix("; commit")) < 100
    again = advise(find_missing_indexes, family)
    assert again.items + again.notes == []
    with family.connect("admin") as connection:
        assert read_indexes(connection)[-1].serves_foreign_key, "it could be reported as unused"


HARMLESS = {
    "inserts": (KEY, "insert into child (id, ref) values (-{n}, 1)"),
    "deletes of children": (KEY, "delete from child where id = {n}"),
    "nothing deleted": (KEY, "delete from parent where id + 0 = -{n}"),
    "one row deleted": (KEY, "delete from parent where id = 3000"),
    "other column": (KEY, "update parent set name = 'a' where id + 0 = {n}"),
    "same value": (KEY, "update parent set id = {n} where id + 0 = {n}"),
    "small table": ("create table few as table child limit 200; " + KEY.replace("child", "few"), DELETE),
    "other order": (f"{PAIR}; create index on child (ref, tenant)", DELETE),
    "usable partial index": (f"{KEY}; create index on child (ref) where ref is not null", DELETE),
    "cascade without rows": (CASCADE, "delete from parent where id + 0 = 300{n}"),
    "index would not match": (f"alter table parent alter id type numeric; {KEY}", DELETE),
}


@pytest.mark.parametrize("case", HARMLESS)
def test_no_index_is_proposed_without_a_gain(family, case):
    report = advise_after(family, *HARMLESS[case])
    assert report.planned_statements == report.statements
    assert proposed(report) == []


def test_a_key_with_few_values_is_left_to_the_user(family):
    report = advise_after(family, KEY.replace("(ref)", "(kind)"), DELETE)
    assert report.items == []
    [note] = report.notes
    assert "depends on the values" in note.text
    assert "child WHERE kind" in note.example


def test_one_delete_of_many_rows_is_the_evidence(family):
    [item] = advise_after(family, KEY, "delete from parent where id > 8980", times=1).items
    [statement] = item.details["statements"]
    assert statement["text"] == item.evidence[0] == "delete from parent where id > $1"
    assert statement["calls"] == 1
    assert statement["foreign_key"] == "child_ref_fkey"
    assert "foreign key child_ref_fkey" in item.evidence[2]


def test_a_query_and_a_foreign_key_share_a_proposal(family):
    [item] = advise_after(family, KEY, DELETE, "select * from child where ref = 7").items
    assert {each["foreign_key"] for each in item.details["statements"]} == {None, "child_ref_fkey"}


def test_an_invalid_index_is_named(family):
    family.sql("create index broken on child (ref)")
    family.admin("update pg_index set indisvalid = false where indexrelid = 'broken'::regclass")
    [item] = advise_after(family, KEY, DELETE).items
    assert "broken has these keys, but is invalid" in item.evidence[-1]


@pytest.mark.parametrize("timing", ["", DEFERRED])
def test_hostile_names(family, timing):
    name = '"a""; \'%s $1 $(false) \\\n\x1b(é"'
    schema = f"""alter table child add constraint {name} foreign key (ref) references parent {timing};
        create schema {name}; alter table parent rename id to {name}; alter table child rename ref to {name};
        alter table child rename to {name}; alter table {name} set schema {name}"""
    update = f"update parent set {name} = -{{n}} where code = '300{{n}}'"  # noqa: S608
    run_as_printed(family, advise_after(family, schema, update))
    assert rows_scanned(family, update) < 100


@pytest.mark.parametrize("timing", ["", DEFERRED])
def test_a_superusers_table_is_not_planned_as_the_superuser(family, timing):
    family.sql(f"""{KEY} {timing};
        create function guard() returns int immutable language plpgsql
          as $$ begin assert current_user <> 'admin' or session_user <> 'admin'; return 0; end $$;
        create index on child (id) where tenant = guard()""")
    family.admin("alter table child owner to admin; grant all on child to owner")
    report = advise_after(family, "select", DELETE)
    assert report.notes == []
    assert proposed(report) == ["child (ref)"]
