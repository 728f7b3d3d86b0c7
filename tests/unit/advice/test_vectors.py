"""Advice on vector searches and their recall, against a real pgvector."""

# ruff: noqa: S608

from functools import partial

import pytest
from tests.fakes.vectors import HeldOutQueries
from tests.unit.advice.remedies import follow, run_statements, summarize
from tests.unit.advice.servers import advise

from kbpg.capabilities.advice.health.recall import RecallRequest, measure_recall
from kbpg.capabilities.advice.health.vector_memory import find_oversized_indexes
from kbpg.capabilities.advice.health.vector_searches import find_unindexed_searches
from kbpg.capabilities.advice.services import search_effort
from kbpg.common.errors import KbpgError

pytestmark = pytest.mark.external

ROWS = "select n, array[sin(n), cos(3 * n), sin(7 * n)]::vector(3) as v from generate_series(1, 7000) n"
QUICK = "with (m = 4, ef_construction = 8)"
SEARCH = "select n from t order by v <=> '[1,2,3]' limit 5"


@pytest.fixture(scope="module")
def installation():
    return "pgvector"


@pytest.fixture(autouse=True)
def _pgvector(server):
    server.admin("create extension vector")


def advise_on(server, statement):
    server.sql("select pg_stat_statements_reset()", "admin", "postgres")
    server.sql(statement)
    report = advise(find_unindexed_searches, server)
    assert report.planned_statements == 1, report.notes
    return report


def assert_uses_an_index(server, statement):
    assert "Order By" in str(server.sql(f"explain {statement}"))
    report = advise_on(server, statement)
    assert report.items + report.notes == []


def rewritten(item, vector):
    [form] = [each.partition(": ")[2] for each in item.evidence if each.startswith("write the search as")]
    return "select n from t " + form.replace("$1", f"'{vector}'").replace("LIMIT n", "LIMIT 5")


@pytest.mark.parametrize(
    ("schema", "kind"),
    [
        ("create table t (n int, v halfvec(3))", "missing-vector-index"),
        (
            f"create table t (n int, v vector(3)); create index on t using hnsw (v vector_l2_ops) {QUICK}",
            "vector-operator-class",
        ),
        (
            """create table t (n int, v vector(3)) partition by range (n);
               create table a partition of t for values from (0) to (3000); create table b partition of t default""",
            "missing-vector-index",
        ),
    ],
)
def test_a_search_gets_the_index_that_it_can_use(server, schema, kind):
    server.sql(f"{schema}; insert into t {ROWS}; analyze t")
    assert summarize(advise_on(server, SEARCH.replace("order", "where n = 1 order"))) == []
    report = advise_on(server, SEARCH)
    assert summarize(report) == [(kind, "public.t (v)")]
    follow(server, report)
    assert_uses_an_index(server, SEARCH)


def test_forms_that_cannot_use_an_index_are_explained(server):
    server.sql(
        f"create table t as {ROWS}; create index on t using hnsw (v vector_cosine_ops) {QUICK}; analyze t"
    )
    for clause, reason in {
        "order by 1 - (v <=> '[1,2,3]') desc limit 5": "an expression around",
        "order by '[1,2,3]' <=> v desc limit 5": "descending",
        "order by cosine_distance(v, '[1,2,3]') limit 5": "calls cosine_distance()",
        "order by v::halfvec(3) <=> '[1,2,3]' limit 5": "does not use the expression",
        "where v <=> '[1,2,3]' < 0.1": "filters by the distance",
    }.items():
        [item] = advise_on(server, f"select n from t {clause}").items
        assert reason in item.summary
        assert_uses_an_index(server, rewritten(item, [1, 2, 3]))
    assert_uses_an_index(server, SEARCH.replace(" limit", ", n limit"))
    assert_uses_an_index(
        server, "select n from t where v <=> '[1,2,3]' < 0.5 order by v <=> '[1,2,3]' limit 5"
    )


@pytest.mark.parametrize("dimensions", [3072, 4096])
def test_many_dimensions_need_half_precision_or_cannot_be_indexed(server, dimensions):
    vector = [1] * dimensions
    server.sql(
        f"create table t as select n, null::vector({dimensions}) v from generate_series(1, 5000) n; analyze t"
    )
    report = advise_on(server, SEARCH.replace("[1,2,3]", str(vector)))
    [item] = report.items
    assert bool(item.sql) == (dimensions == 3072)
    if item.sql:
        follow(server, report)
        assert_uses_an_index(server, rewritten(item, vector))


def test_an_index_larger_than_memory_is_replaced_by_one_in_half_precision(server):
    server.sql(f"""create table t as select array_fill(n, '{{400}}')::vector(400) v from generate_series(1, 600) n;
                   create index x on t using hnsw (v vector_l2_ops) {QUICK}""")
    assert summarize(advise(find_oversized_indexes, server)) == []
    server.admin("alter database app set effective_cache_size = '1MB'")
    report = advise(find_oversized_indexes, server)
    assert summarize(report) == [("vector-index-memory", "public.x")]
    follow(server, report)
    run_statements(server, [report.items[0].evidence[-1].rpartition("run: ")[2]])
    assert summarize(advise(find_oversized_indexes, server)) == []
    assert measure(server).object == "public.t_v_idx"


def measure(server, **options):
    report = advise(partial(measure_recall, request=RecallRequest(**options)), server)
    assert report.items, report.notes
    return report.items[0]


@pytest.mark.parametrize("method", ["hnsw", "ivfflat"])
def test_recall_matches_an_exact_search_with_held_out_queries(server, method):
    held_out = HeldOutQueries()
    server.admin(
        "alter database app set hnsw.ef_search = 300; alter role owner in database app set hnsw.ef_search = 30"
    )
    with server.connect() as connection:
        held_out.create_table(connection, method)
        actual = held_out.recall(connection)
    assert actual < 0.8

    supplied = measure(server, queries=[str(each) for each in held_out.queries], target=0.1)
    assert supplied.details["recall"] == pytest.approx(actual, abs=0.002)
    item = measure(server, target=0.9)
    assert item.details["recall"] == pytest.approx(actual, abs=0.05)
    run_statements(server, item.sql)
    with server.connect() as connection:
        assert held_out.recall(connection) > 0.85
    tried = {each["value"]: each for each in item.details["measurements"]}
    one_less = tried[item.details["sufficient"] - 1]
    assert one_less["recall"] - one_less["margin"] < 0.9


@pytest.mark.parametrize(
    ("default", "setting", "current"),
    [("1", None, 1), ("4", None, 4), ("0", None, 5), ("-1", None, 5), ("-1", 2, 2), ("-1", -1, 5)],
)
def test_the_default_number_of_probes_is_the_servers(server, monkeypatch, default, setting, current):
    """A default that is not positive stands for the square root of the lists."""
    monkeypatch.setattr(search_effort, "_DEFAULTS_QUERY", f"select 'ivfflat.probes', '{default}'")
    server.sql(f"create table t as {ROWS} limit 300; create index on t using ivfflat (v) with (lists = 30)")
    if setting:
        server.admin(f"alter role owner in database app set ivfflat.probes = {setting}")
    assert measure(server).details["current"] == current


def test_iterative_scans_are_measured_as_the_application_has_them(server):
    server.sql(f"create table t as {ROWS} limit 300; create index on t using hnsw (v vector_l2_ops)")

    def recall_with_iterative_scan(**modes):
        for role, mode in modes.items():
            server.admin(f"alter role {role} in database app set hnsw.iterative_scan = {mode}")
        return measure(server, current=2).details["recall"]

    default = recall_with_iterative_scan()
    assert recall_with_iterative_scan(admin="relaxed_order") == default
    assert recall_with_iterative_scan(owner="off") <= 0.2
    assert recall_with_iterative_scan(admin="off", owner="relaxed_order") > 0.8


def test_any_of_several_equally_near_rows_is_correct(server):
    server.sql("""
        create table t (n int, v vector(2)) partition by list (n); create table rest partition of t default;
        insert into t select n, array[n % 3, n % 2] from generate_series(1, 600) n; insert into t values (9, null);
        create index on t using ivfflat (v vector_cosine_ops) with (lists = 2) where n > 5""")
    assert measure(server).details["recall"] == 1


def test_an_index_expression_runs_read_only_as_its_owner(server):
    function = "create or replace function f(v vector) returns vector immutable language plpgsql as"
    server.sql(f"""
        create table t as {ROWS} limit 100; {function} 'begin return v; end';
        create index on t using hnsw ((f(v)::vector(3)) vector_l2_ops);
        {function} $$ begin raise '% %', current_user, current_setting('transaction_read_only'); end $$""")
    [note] = advise(partial(measure_recall, request=RecallRequest()), server).notes
    assert note.text.endswith(": owner on")


def test_what_cannot_be_measured_is_an_error(server):
    with pytest.raises(KbpgError, match="has no vector index"):
        measure(server)
    server.sql(f"""create table t as {ROWS}; create index a on t using hnsw (v vector_l2_ops) {QUICK};
                   create index b on t using hnsw (v vector_l2_ops) {QUICK}; analyze t;
                   create index empty on t using hnsw (v vector_ip_ops) where n < 0""")
    plan = str(server.sql("explain select from t order by v <-> '[1,2,3]' limit 10"))
    preferred, other = "ab" if "using a" in plan else "ba"
    for options, message in (
        ({}, "name one of several"),
        ({"index": "c"}, "no vector index c"),
        ({"index": other}, "prefers another index"),
        ({"index": "empty"}, "fewer than 20 queries"),
        ({"index": preferred, "time_limit": 0}, "within 0 s"),
    ):
        with pytest.raises(KbpgError, match=message):
            measure(server, **options)
