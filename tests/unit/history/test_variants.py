"""Which statements are variants of one another, and how the history sums them."""

import sqlite3
from collections import Counter
from contextlib import closing

import pytest
from hypothesis import given, strategies
from tests.fakes.history_hosts import new_host, read  # noqa: F401 (a fixture)

from kbpg.capabilities.history.comparison import Workload, find_changes
from kbpg.capabilities.history.statements import sum_variants
from kbpg.capabilities.history.waits import sum_by_blocker, sum_by_statement
from kbpg.common.units import MINUTE
from kbpg.on_host.history.messages import StatementFilter
from kbpg.on_host.history.minute import Counters, LockWait, Minute, Wait
from kbpg.on_host.history.model import Blocker, Statement, TimeRange
from kbpg.on_host.history.scrub import ELLIPSIS, scrub
from kbpg.on_host.history.shape import find_shape
from kbpg.on_host.history.variants import group_variants

FIRST, SECOND, BOTH = TimeRange(0, 60), TimeRange(60, 120), TimeRange(0, 120)
LISTS = [
    ("SELECT a FROM t WHERE b IN ({}) LIMIT 21", "'x'::uuid", ", "),
    ("SELECT a FROM t WHERE (a, b) IN ({})", "(1,-2)", ","),
    ("SELECT a FROM t WHERE b = ANY (ARRAY[{}]::int[])", "1", ","),
    ('INSERT INTO "t" (a, b, c) VALUES {} RETURNING "id"', "(DEFAULT, now(), ARRAY[1, 2])", ", "),
    ("SELECT * FROM (VALUES {}) AS v", "(1)", ", "),
    ("UPDATE t SET a = (CASE {0} ELSE NULL END)::int, b = CASE {0} END", 'WHEN ("id" = 1) THEN 2', " "),
]


def count_groups(*texts):
    groups = group_variants(Statement("app", "shop", queryid, text) for queryid, text in enumerate(texts))
    return len({group.statement for group in groups.values()})


@pytest.mark.parametrize(("template", "item", "separator"), LISTS)
def test_any_length_and_truncation_is_a_variant(template, item, separator):
    texts = [scrub(template.format(separator.join([item] * length))) for length in (1, 2, 3, 30)]
    truncated = [texts[-1][:length] + ELLIPSIS for length in range(150, len(texts[-1]), 3)]
    assert count_groups(*texts, *truncated) == count_groups(*truncated) == 1
    assert count_groups(texts[0], find_shape(texts[-1]).text) == 1


@pytest.mark.parametrize(
    "texts",
    [
        ("a IN ($1 /*, ... */)", "a IN ($1 )", "a in ($1, $2) -- request 7"),
        ("VALUES ($1, NULL), ($2, $3::jsonb)", "VALUES ($1, true)"),
        ("WHERE (a = $1 OR a = $2)", "WHERE (a = $1 OR a = $2 OR a = $3)"),
        ('RELEASE SAVEPOINT "s14_x1"', "RELEASE SAVEPOINT sa_savepoint_2"),
        ('FETCH FORWARD 100 FROM "_django_curs_1_sync_1"', 'FETCH FORWARD 100 FROM "_django_curs_1_sync_2"'),
    ],
)
def test_variants(texts):
    assert count_groups(*texts) == 1


@pytest.mark.parametrize(
    "texts",
    [
        ("a IN ($1)", "b IN ($1)", '"A" IN ($1)', "a NOT IN ($1)", "a IN ($1, b)"),
        ("a IN (f($1))", "a IN (f($1, $2))", "VALUES ($1)", "VALUES ($1, $2)"),
        ("a IN ($1) ORDER BY 1", "a IN ($1) ORDER BY 2", "a IN ($1) IS NULL", "a IN ($1) IS TRUE"),
        ("a IN ($1) AND b", "a IN ($1) AND c", "a IN ($1, $2, $3…"),
        ("DECLARE c1 CURSOR FOR TABLE t1", "DECLARE c2 CURSOR FOR TABLE t2"),
        ("SELECT a, b…", "SELECT a, b…", None, None),
    ],
)
def test_different_statements(texts):
    assert count_groups(*texts) == len(texts)


WORDS = [
    *"()[],'\"…",
    "in",
    "values",
    "array",
    "case",
    "when",
    "else",
    "end",
    "or",
    "$1",
    "/*",
    "close",
    "c1",
]


@given(strategies.lists(strategies.sampled_from(WORDS)).map(" ".join))
def test_any_text_is_accepted(text):
    assert count_groups(text) == 1


def record(host, start, lengths):
    statements = [Statement("app", "shop", n, scrub(f"a IN ({', '.join('1' * n)})")) for n in lengths]
    blocker = Blocker(7, "", "active", statements[0])
    usage = dict.fromkeys(statements, Counters(4, 2_000_000, 0, 0, 0, 0))
    waits = Counter(Wait(each, "Lock", "tuple") for each in statements)
    host.store.add(
        Minute("db-1", start, 60, usage, waits, Counter(LockWait(blocker, each) for each in statements))
    )


@pytest.fixture
def hosts(new_host):  # noqa: F811
    hosts = [new_host(), new_host("db-2")]
    record(hosts[0], FIRST.start, range(1, 21))
    record(hosts[1], SECOND.start, range(21, 41))
    return hosts


def test_totals_comparisons_and_waits_have_one_row(hosts):
    history = read(*hosts)
    (cost,) = sum_variants(history.statements(BOTH))
    assert (cost.statement.text, cost.usage.calls) == ("a IN ($1 /*, ... */)", 160)
    series = history.series(BOTH, StatementFilter(1, variants=cost.queryids))
    assert [point.usage.calls for point in series] == [80, 80]
    assert find_changes(*(Workload(history.statements(each), 60) for each in (FIRST, SECOND))) == []
    assert [each.seconds_by_event.total() for each in sum_by_statement(history.waits(BOTH))] == [40]
    (queue,) = sum_by_blocker(history.blocking(BOTH))
    assert list(queue.seconds_by_statement.values()) == [40]


def test_collectors_agree_on_one_row_for_the_page(hosts):
    first, second = read(*hosts).breakdowns(BOTH, MINUTE)
    assert [wait.seconds for wait in first.periods[0].waits] == [20]
    assert len({*first.shape_ids, *second.shape_ids}) == 1


def test_file_from_before_evictions_is_read_and_continued(hosts):
    host = hosts[0]
    host.store.close()
    with closing(sqlite3.connect(host.path)) as connection:
        connection.execute("drop table eviction")
    assert len(read(host).statements(BOTH)) == 20
    host.store.add(Minute("db-1", SECOND.start, 60, evictions=3))
    assert len(read(host).statements(BOTH)) == 20
    assert [read(host).coverage(each)[0].evictions for each in (FIRST, BOTH)] == [0, 3]
