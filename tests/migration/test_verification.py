"""What upgrades and imports share: the target equals the source, or the source keeps serving."""

import datetime

import psycopg
import pytest
from tests.migration.servers import on_target, refusal

from kbpg.common import meter
from kbpg.on_host.migration import checksums

SCHEMA = """
create type mood as enum ('a', 'b');
create table t (id serial primary key, kind varchar(9) default 'a' check (kind in ('a', 'b')), m mood);
insert into t (kind) select 'a' from generate_series(1, 2000);
create view v as select id from t;
create function f() returns int language sql as 'select 1';
create function noop() returns trigger language plpgsql as 'begin return new; end';
create trigger g before insert on t for each row execute function noop();
create policy p on t using (id > 0);
"""
# The statement, how to revert it, and what is reported
CHANGES = [
    ("create index i on t (kind)", "drop index i", "index public.i: only on the source"),
    ("alter table t add n int", "alter table t drop n", "public.t.n"),
    ("alter table t alter kind set default 'b'", "alter table t alter kind set default 'a'", "public.t.kind"),
    ("alter table t alter kind set not null", "alter table t alter kind drop not null", "attnotnull"),
    ("alter table t disable trigger g", "alter table t enable trigger g", "trigger g on public.t"),
    (
        "alter type mood rename value 'b' to 'c'",
        "alter type mood rename value 'c' to 'b'",
        "type public.mood",
    ),
    ("alter sequence t_id_seq increment 2", "alter sequence t_id_seq increment 1", "seqincrement"),
    ("alter policy p on t using (id > 1)", "alter policy p on t using (id > 0)", "policy p on public.t"),
    ("comment on view v is 'x'", "comment on view v is null", "view public.v"),
    ("create or replace view v as select 1 id", "create or replace view v as select id from t", "public.v"),
    ("alter function f set work_mem = 99", "alter function f reset all", "function public.f()"),
    ("grant select (id) on t to public", "revoke all on t from public", "public.t.id: different privileges"),
    (
        "alter function f owner to admin",
        "alter function f owner to owner",
        "public.f(): different privileges, owner",
    ),
]


def bypass_ddl_block(migration, statement):
    migration.old.admin(f"set kbpg.allow_ddl = on; {statement}")


def test_any_ddl_stops_the_cutover_until_it_is_reverted(migration):
    migration.keep_roles = True
    migration.old.sql(SCHEMA)
    migration.prepare()
    for change, revert, reported in CHANGES:
        bypass_ddl_block(migration, change)
        assert reported in refusal(migration.cut_over, skip_checksums=True), change
        bypass_ddl_block(migration, revert)

    late = "alter table t alter m type mood using 'b'"  # the same schema, with other rows
    assert "since the verification began" in refusal(
        migration.cut_over, lambda: bypass_ddl_block(migration, late)
    )
    assert "table public.t in database app" in refusal(migration.cut_over)
    migration.old.sql("update t set m = m")

    with migration.old.connect() as client:
        harmless = """create temp table x (id serial primary key, note text default '' check (id > 0));
            create temp view y as table x; truncate t; analyze t; select setval('t_id_seq', 77, false)"""
        client.execute("select setval('t_id_seq', 5, false)")
        assert migration.cut_over(lambda: client.execute(harmless)).tables == 1
    assert migration.new.sql("select count(*), nextval('t_id_seq') from t") == [(0, 77)]


def test_a_row_changed_on_the_target_stops_the_cutover_and_does_not_reach_the_source(
    migration, monkeypatch, capsys
):
    monkeypatch.setattr(checksums, "BLOCKS_PER_QUERY", 2)
    monkeypatch.setattr(meter, "REPORT_INTERVAL", 0)
    migration.old.sql(SCHEMA)
    migration.prepare()
    migration.verify()
    on_target(migration, "update t set kind = 'b' where id = 7")
    capsys.readouterr()
    assert "table public.t in database app: 2000 rows on the source, 2000 on" in refusal(migration.cut_over)
    assert capsys.readouterr().out.count("comparing rows") > 4
    assert migration.old.sql("select kind from t where id = 7") == [("a",)]
    assert migration.cut_over(skip_checksums=True).tables is None


def test_a_table_that_was_dropped_and_created_again_stops_the_cutover(migration):
    create = "create table t (id int primary key); insert into t values ({})"
    migration.old.sql(create.format(1))
    migration.prepare()
    bypass_ddl_block(migration, f"set role owner; drop table t; {create.format(2)}")
    assert "table public.t: not replicated" in refusal(migration.cut_over, skip_checksums=True)


def test_materialized_views_are_refreshed_in_order_and_with_the_databases_settings(migration):
    migration.old.sql(
        """alter database app set timezone = 'Asia/Tokyo';
        create table t (at timestamptz primary key);
        create view between_them as select null::date as day;
        create function hidden() returns date language plpgsql as 'begin return (table public.older); end';
        create materialized view oldest as select hidden() with no data;
        create materialized view older as table between_them;
        create materialized view newer as select at::date as day from t;
        create or replace view between_them as table newer;
        create materialized view emptied as select 1"""
    )
    migration.prepare()
    migration.old.sql(
        "insert into t values ('2026-01-01 20:00Z'); refresh materialized view emptied with no data"
    )
    for name in ("newer", "older", "oldest"):
        migration.old.sql(f"refresh materialized view {name}")
    assert migration.cut_over().warnings == []
    assert (
        migration.new.sql("table newer union all table older union all table oldest")
        == [(datetime.date(2026, 1, 2),)] * 3
    )
    assert migration.new.sql("select matviewname from pg_matviews where not ispopulated") == [("emptied",)]


def test_a_view_that_cannot_be_refreshed_stops_the_cutover(importing):
    importing.old.sql(
        "create table t (n int); create materialized view m as select 1 / n from t; insert into t values (0)"
    )
    importing.prepare()
    assert "public.m: division by zero" in refusal(importing.cut_over)
    importing.old.sql("update t set n = 1")
    assert "public.m in database app was refreshed" in importing.cut_over().warnings[0]


def test_truncate_with_a_partitioned_reference_is_rejected_and_full_identity_with_json_works(migration):
    migration.old.sql(
        """create table parent (id int primary key, doc json); alter table parent replica identity full;
        create table child (id int primary key references parent) partition by range (id);
        create table part partition of child default;
        insert into parent values (1, '1'), (2, '2'); insert into child values (1)"""
    )
    assert migration.check(blocking=False)["no-truncate"] == ["public.parent"]
    migration.prepare()
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="Use DELETE"):
        migration.old.sql("truncate parent cascade")
    migration.old.sql("truncate child; delete from parent where id = 1; update parent set doc = '3'")
    migration.cut_over()
    migration.end()
    assert migration.new.sql("table parent") == [(2, 3)]
    migration.new.sql("truncate parent cascade")


def test_a_copy_without_recorded_expressions_is_cut_over_with_a_warning(migration):
    """As one that an earlier kbpg has made."""
    migration.old.sql(SCHEMA)
    migration.prepare()
    forget = "set kbpg.allow_ddl = on; drop table if exists kbpg_upgrade.expressions, kbpg_import.expressions"
    migration.old.admin(forget)
    on_target(migration, forget)
    (warning,) = migration.cut_over().warnings
    assert "t_kind_check on public.t is printed differently" in warning


def test_names_that_only_one_version_quotes(migration):
    migration.old.sql(
        """create table json (json serial primary key, doc json, docs json[]); insert into json default values;
        create materialized view json_table as table json;
        create function json_query(json, json[]) returns public.json language sql as 'table json';
        revoke execute on function json_query from public"""
    )
    migration.prepare()
    assert migration.cut_over().warnings == []
    assert migration.new.sql(
        """select "json", has_function_privilege('public', 'public.json_query'::regproc, 'execute')
        from public.json_table"""
    ) == [(1, False)]
