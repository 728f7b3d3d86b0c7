"""Unused, duplicate, redundant and invalid indexes, on a real primary and replica."""

# ruff: noqa: S608

import shutil
import subprocess
from functools import partial

import psycopg
import pytest
from tests.migration.servers import Node
from tests.unit.advice.remedies import follow, run_statements, summarize
from tests.unit.advice.servers import SERVER_OPTIONS, advise, cluster_of

from kbpg.capabilities.advice.health.invalid_indexes import find_invalid_indexes
from kbpg.capabilities.advice.health.needless_indexes import find_needless_indexes
from kbpg.capabilities.advice.health.observers import Observers
from kbpg.capabilities.advice.health.sources import list_sources
from kbpg.capabilities.advice.health.survey import survey
from kbpg.capabilities.advice.services.index_usage import FileAges, NodeUsage, read_usage

pytestmark = pytest.mark.external

DAY = 86400
ROWS = "select n as a, n as b, n::text as c from generate_series(1, 6000) n"
DEFINITIONS = "select indexdef from pg_indexes where schemaname = 'public' order by 1"


def old_files(_directory, paths):
    return dict.fromkeys(paths, 2 * DAY)


def real_files(directory, paths):
    query = FileAges([], directory, [*paths, "missing"])
    return query.parse(
        subprocess.run(["sh", "-c", query.script], capture_output=True, text=True, check=False).stdout
    )


def examine(*servers, files=old_files, **more):
    return advise(
        partial(find_needless_indexes, observers=Observers(files, **more), unused_for=DAY), *servers
    )


def scan(server, condition):
    run_statements(server, [f"select * from t where {condition}"])


@pytest.fixture
def old_statistics(monkeypatch):
    monkeypatch.setattr(
        "kbpg.capabilities.advice.health.unused_indexes.read_usage",
        lambda connection: NodeUsage(2 * DAY, read_usage(connection).last_scans),
    )


@pytest.fixture
def replica(server):
    server.sql(f"create table t as {ROWS}; create index x on t (a); create index y on t (b); analyze t")
    node = Node(server.directory.with_name("replica"), server.major)
    server.run("pg_basebackup", "-h", server.directory, "-U", "admin", "-D", node.data, "-RN", "-c", "fast")
    node.start(SERVER_OPTIONS)
    yield node
    node.stop()
    shutil.rmtree(node.directory)


PAIRS = [
    ("index on T (a)", "index X on T (a)", "duplicate"),
    ("index on T (lower(c)) where a > 0", "index X on T (lower(c)) where a > 0", "duplicate"),
    ("index X on T (a)", "unique index on T (a)", "duplicate"),
    ("unique index X on T (a)", "index on T (c); alter table T add primary key (a)", "duplicate"),
    ("index X on T (a)", "index T_clustered on T (a); alter table T cluster on T_clustered", "duplicate"),
    ("index X on T (a)", "index on T (a, b)", "redundant"),
    ("index X on T (a)", "index on T (a) include (b)", "redundant"),
    ("index X on T (a) include (b)", "index on T (a, b)", "redundant"),
    ("index on T (a) include (c)", "index on T (a, b)", None),
    ("index on T (b)", "index on T (a, b)", None),
    ("index on T (a)", "index on T (a, repeat(c, 60))", None),
    ("unique index on T (a)", "unique index on T (a, b)", None),
    ("unique index on T (a)", "unique index on T (a) nulls not distinct", None),
    ("unique index on T (a)", "index on T (c); alter table T add unique (a) deferrable", None),
    ("unique index on T (a)", "table T_r (a int references T (a)); alter table T add primary key (a)", None),
    ("index on T (c)", "index on T (c text_pattern_ops)", None),
    ("index on T (c)", 'index on T (c collate "C")', None),
    ("index on T (a, b)", "index on T (a, b desc)", None),
    ("index on T (a)", "index on T (a nulls first)", None),
    ("index on T (a)", "index on T (a, b) where b > 0", None),
    ("index on T (a)", "index on T (a) where b > 0", None),
    ("index on T (lower(c))", "index on T (upper(c))", None),
    ("index on T (a)", "index on T using hash (a)", None),
    ("index on T using brin (a)", "index on T using brin (a) with (pages_per_range = 1)", None),
]


def test_only_an_index_that_another_replaces_is_dropped_and_it_can_be_recreated(server):
    for number, (first, second, _) in enumerate(PAIRS):
        script = f"create table T as {ROWS} limit 2000; create {first}; create {second}"
        server.sql(script.replace("T", f"t{number}").replace("X", f'"x {number}%"'))
    before = server.sql(DEFINITIONS)
    report = examine(server)
    assert set(summarize(report)) == {
        (f"{kind}-index", f'public."x {number}%"') for number, (_, _, kind) in enumerate(PAIRS) if kind
    }
    follow(server, report)
    assert summarize(examine(server)) == []
    for item in report.items:
        run_statements(server, item.details["recreate"])
    assert server.sql(DEFINITIONS) == before


@pytest.mark.parametrize(
    ("keys", "is_used", "kept"),
    [(["a", "a", "a"], False, "x0"), (["a", "a"], True, "x1"), (["a, b", "a"], True, "x1")],
)
def test_the_items_together_leave_one_index(server, old_statistics, keys, is_used, kept):
    server.sql(f"create table t as {ROWS}; analyze t")
    server.sql("; ".join(f"create index x{number} on t ({key})" for number, key in enumerate(keys)))
    if is_used:
        scan(server, "a = 1")
    follow(server, examine(server))
    assert server.sql("select indexname from pg_indexes where tablename = 't'") == [(kept,)]


def test_an_index_with_another_purpose_is_never_unused(server, old_statistics):
    server.sql(f"""
        create table t as {ROWS}; create unique index on t (a); alter table t add exclude (b with =);
        create index clustered on t (c); alter table t cluster on clustered;
        create table child as {ROWS}; alter table child add foreign key (a) references t (a) not valid;
        create index on child (a, b); create index idle on child (c);
        create table tiny (a int); create index on tiny (a)""")
    assert summarize(examine(server)) == [("unused-index", "public.idle")]


def test_a_partitioned_index_is_used_if_any_partition_is(server, old_statistics):
    server.sql(f"""
        create table t (a int, b int, c text) partition by list (a);
        create table one partition of t for values in (1); create table rest partition of t default;
        insert into t {ROWS}; create index x on t (a); create index y on t (b); analyze t""")
    scan(server, "a = 7")
    before = server.sql(DEFINITIONS)
    report = examine(server)
    assert summarize(report) == [("unused-index", "public.y")]
    follow(server, report)
    assert summarize(examine(server)) == []
    run_statements(server, report.items[0].details["recreate"])
    assert server.sql(DEFINITIONS) == before
    assert summarize(advise(find_invalid_indexes, server)) == []


def test_every_node_must_be_read_and_have_no_scan(server, replica, old_statistics):
    elsewhere = {"db-2": partial(replica.connect, "admin")}
    scan(replica, "a = 1")
    for report in (examine(server, replica), examine(server, other_nodes=elsewhere)):
        assert summarize(report) == [("unused-index", "public.y")]
    replica.stop()
    for report in (examine(server, replica), examine(server, other_nodes=elsewhere)):
        assert summarize(report) == []
        assert "not known yet whether 2 indexes are unused: could not read db-2" in report.notes[-1].text


def test_a_standby_site_notes_what_only_the_source_can_check(replica):
    report = survey(cluster_of(replica), list_sources(Observers(old_files), DAY), ["app"])
    assert summarize(report) == []
    skipped = {each.text.partition(":")[0] for each in report.notes if "at the source" in each.text}
    assert skipped >= {"invalid indexes", "autovacuum", "bloat"}


def test_young_statistics_are_no_evidence(server, replica):
    def start_of_statistics():
        with replica.connect("admin") as connection, connection.transaction():
            [(now,)] = connection.execute("select extract(epoch from now())::float8")
            return now - read_usage(connection).statistics_age

    report = examine(server, replica)
    assert summarize(report) == []
    assert "the statistics on db-2 cover" in report.notes[-1].text

    copied = start_of_statistics()
    replica.stop("fast")
    replica.start(SERVER_OPTIONS)
    assert start_of_statistics() == pytest.approx(copied, abs=1e-4)
    replica.stop("immediate")
    replica.start(SERVER_OPTIONS)
    crashed = start_of_statistics()
    assert crashed > copied + 1e-4
    replica.admin("select pg_stat_reset_single_table_counters('x'::regclass)")
    assert start_of_statistics() > crashed + 1e-4


@pytest.mark.parametrize(
    ("observers", "reason"),
    [
        ({"files": real_files}, "created, rebuilt"),
        ({"longest_delay": 2 * DAY}, "in the last 3 days"),
        ({"files": lambda _, paths: real_files("/nonexistent", paths)}, "could not read the age"),
        ({"unread": {"the other site": "no file"}}, "could not read the other site"),
    ],
)
def test_an_index_that_cannot_be_judged_is_only_noted(server, old_statistics, observers, reason):
    server.sql(f"create table t as {ROWS}; create index on t (a)")
    report = examine(server, **observers)
    assert summarize(report) == []
    assert reason in report.notes[-1].text


def test_an_invalid_index_replaces_no_other_and_is_repaired(server):
    server.sql(f"create table t as {ROWS}; create index on t (a)")
    with pytest.raises(psycopg.errors.DivisionByZero):
        server.sql("create index concurrently x on t (a, (1 / (b - 1)))")
    server.sql("delete from t where b = 1")
    assert summarize(examine(server)) == []
    report = advise(find_invalid_indexes, server)
    assert summarize(report) == [("invalid-index", "public.x")]
    follow(server, report)
    assert summarize(advise(find_invalid_indexes, server)) == []
