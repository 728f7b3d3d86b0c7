"""Search a vector index and its table, to compare the results. See docs/vector-search.md#how-recall-is-measured."""

import json
import math
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from psycopg.sql import SQL

from kbpg.capabilities.advice.services.indexes import Index
from kbpg.capabilities.advice.services.plans import walk
from kbpg.capabilities.advice.services.reflection import Reflector
from kbpg.capabilities.advice.services.scratch import ScratchTransaction
from kbpg.capabilities.advice.services.vectors import operator_of

ROWS_PER_SAMPLE = 50
"""Pages with this many times the requested rows are read, because the rows of one page are often alike."""
AVERAGED_NEIGHBORS = 10

_PREFER_INDEX = {"enable_indexscan": "on", "enable_seqscan": "off", "enable_sort": "off"}
_THOROUGH = {**_PREFER_INDEX, "hnsw.ef_search": "200", "ivfflat.probes": "10"}
_FIXED = {
    "max_parallel_workers_per_gather": "0",
    "jit": "off",
    "row_security": "off",
    "extra_float_digits": "1",
}

_CATALOG_QUERY = SQL("""
select pg_get_userbyid(relowner),
       (select format_type(atttypid, atttypmod) from pg_attribute where attrelid = c.oid and attnum = 1),
       array_agg(relname::text) over (), sum(greatest(reltuples, 1)) over ()
  from pg_class c where oid = any({}::text[]::regclass[])
 order by relkind limit 1
""")
# The queries are sent once, as a setting, for all values of ef_search
_COMMON_TABLES = """
with indexed (row_id, value) as not materialized (select ctid, {key} from {table} {sample} where {predicate}),
queries as materialized (
  select number, (query ->> 0)::{type} as value, (query ->> 1)::tid as row_id
    from json_array_elements(current_setting('kbpg.queries')::json) with ordinality sent (query, number))
"""
_NEAREST = """
select i.value, i.value {operator} q.value as distance from indexed i
 where i.row_id is distinct from q.row_id order by 2 limit {limit}
"""
# An unchanged table gives the same sample, so that runs can be compared. A zero vector has no cosine distance.
_SAMPLE = """
select json_build_array(value::text, row_id)
  from (select * from indexed where (value {operator} value) <> 'NaN'
         order by hashtid(row_id) limit {count}) sampled
"""
_CENTERS = """
select json_build_array(q.value::real[], center::real[])
  from queries q, lateral (select {schema}.avg({normalize}(value)) as center from ({nearest}) nearest) averaged
 where center is not null
"""
_SEARCH = """
select json_build_array(extract(epoch from clock_timestamp()),
                        array(select distance from ({nearest}) nearest),
                        extract(epoch from clock_timestamp()))
  from (select * from queries order by number) q
"""
# One pass over the table serves all queries. Only rows that beat the last result of the index need to be sorted.
# The array makes PostgreSQL fetch a value from the TOAST table only once.
_EXACT = """,
bounded as materialized (select *, ('{{{bounds}}}'::float8[])[number] as bound from queries)
select json_build_array(number, (array_agg(distance order by distance))[:{limit}])
  from (select row_id, (array[value])[1] as value from indexed offset 0) i,
       lateral (select number, i.value {operator} q.value as distance from bounded q
                 where (i.value {operator} q.value) < bound and i.row_id is distinct from q.row_id offset 0) closer
 group by number
"""


@dataclass(frozen=True)
class Query:
    """`row_id` is the row that the vector was taken from, which does not count as a result."""

    vector: str
    row_id: str | None = None


@dataclass(frozen=True)
class Result:
    distances: list[float]
    seconds: float


@dataclass(frozen=True)
class SolvedQuery:
    """A query with the distances of its true nearest neighbors."""

    query: Query
    distances: list[float]

    def recall(self, result: Result) -> float:
        """Distances are compared instead of rows, so that any of several equally distant rows is correct."""
        correct = sum(each <= self.distances[-1] for each in result.distances)
        return min(correct / len(self.distances), 1)


@dataclass(frozen=True)
class Measurement:
    """`margin` is half the 95 % confidence interval. `milliseconds` is the median time of a search."""

    recall: float
    margin: float
    milliseconds: float
    stored_vector_recall: float | None


class IndexSearcher:
    """Runs read-only queries as the table's owner. Methods raise `psycopg.Error`, also after the `deadline`.

    `schema` is pgvector's, and `limit` the number of neighbors that a search returns.
    """

    def __init__(
        self, transaction: ScratchTransaction, index: Index, schema: str, limit: int, deadline: float
    ) -> None:
        self._transaction = transaction
        self._index = index
        self._schema = schema
        self._limit = limit
        self._deadline = deadline
        self._operator = f"operator({schema}.{operator_of(index)})"
        self._is_cosine = operator_of(index) == "<=>"
        [row] = transaction.query(_CATALOG_QUERY.format([each.name for each in index.tree]))
        self._owner, self._type, self._index_names, self._rows = row

    def uses_index(self, settings: Mapping[str, str], *, forced: bool) -> bool:
        search = self._with_common_tables(_SEARCH.format(nearest=self._nearest(self._limit)))
        [[document]] = self._run(
            f"explain (format json) {search}", [], {**settings, **(_PREFER_INDEX if forced else {})}
        )
        scans = [node for node in walk(document["Plan"]) if "Order By" in node]
        return bool(scans) and all(node["Index Name"] in self._index_names for node in scans)

    def sample(self, count: int) -> list[Query]:
        percent = min(100 * count * ROWS_PER_SAMPLE / self._rows, 100)
        select = _SAMPLE.format(operator=self._operator, count=count)
        statement = self._with_common_tables(select, sample=f"tablesample system ({percent}) repeatable (0)")
        return [Query(*row) for row in self._run(statement, [], {})]

    def reflector_for(self, sample: Sequence[Query]) -> Reflector | None:
        """Return None for a type that cannot be averaged."""
        if not self._index.keys[0].operator_class.startswith(("vector", "halfvec")):
            return None
        return Reflector([json.loads(each.vector) for each in sample], ignores_length=self._is_cosine)

    def reflect(self, queries: Sequence[Query], reflector: Reflector) -> list[Query]:
        normalize = f"{self._schema}.l2_normalize" if self._is_cosine else ""
        select = _CENTERS.format(
            schema=self._schema, normalize=normalize, nearest=self._nearest(AVERAGED_NEIGHBORS)
        )
        rows = self._run(self._with_common_tables(select), queries, _THOROUGH)
        return [Query(_format_vector(reflector.reflect(stored, center))) for stored, center in rows]

    def solve(self, queries: Sequence[Query]) -> list[SolvedQuery]:
        """Compare the queries with every row. Those without any neighbor are left out."""
        enough_results = {"hnsw.ef_search": str(max(200, 2 * self._limit))}
        bounds = [
            max(each.distances) if len(each.distances) == self._limit else math.inf
            for each in self._search(queries, _THOROUGH | enough_results)
        ]
        select = _EXACT.format(operator=self._operator, limit=self._limit, bounds=",".join(map(str, bounds)))
        closer = dict(self._run(self._with_common_tables(select), queries, {"enable_indexscan": "off"}))
        self._transaction.roll_back()  # it holds back vacuum

        solved = []
        for number, (query, bound) in enumerate(zip(queries, bounds, strict=True), 1):
            distances = closer.get(number, [])
            if math.isfinite(bound):
                distances += [bound] * (self._limit - len(distances))
            if distances:
                solved.append(SolvedQuery(query, distances))
        return solved

    def measure(self, solved: Sequence[SolvedQuery], settings: Mapping[str, str]) -> Measurement:
        """Stored and reflected vectors are each too easy to find in some data, so the lower recall counts."""
        results = self._search([each.query for each in solved], {**settings, **_PREFER_INDEX})
        stored = []
        new = []
        for each, result in zip(solved, results, strict=True):
            if each.query.row_id:
                stored.append(each.recall(result))
            else:
                new.append(each.recall(result))
        recalls = min(filter(None, (stored, new)), key=statistics.fmean)
        return Measurement(
            recall=statistics.fmean(recalls),
            margin=1.96 * statistics.pstdev(recalls) / math.sqrt(len(recalls)),
            milliseconds=1000 * statistics.median(each.seconds for each in results),
            stored_vector_recall=statistics.fmean(stored) if stored else None,
        )

    def _search(self, queries: Sequence[Query], settings: Mapping[str, str]) -> list[Result]:
        statement = self._with_common_tables(_SEARCH.format(nearest=self._nearest(self._limit)))
        return [
            Result([float(each) for each in distances], ended - started)
            for started, distances, ended in self._run(statement, queries, settings)
        ]

    def _nearest(self, limit: int) -> str:
        return _NEAREST.format(operator=self._operator, limit=limit)

    def _with_common_tables(self, select: str, sample: str = "") -> str:
        index = self._index
        common_tables = _COMMON_TABLES.format(
            key=index.keys[0].expression,
            table=index.table if index.is_partitioned else f"only {index.table}",
            sample=sample,
            predicate=index.predicate or "true",
            type=self._type,
        )
        return common_tables + select

    def _run(self, statement: str, queries: Sequence[Query], settings: Mapping[str, str]) -> list[Any]:
        document = json.dumps([[each.vector, each.row_id] for each in queries])
        self._transaction.define("queries", SQL("set local kbpg.queries = {}").format(document))
        timeout = max(round(1000 * (self._deadline - time.monotonic())), 1)
        settings = {**settings, **_FIXED, "statement_timeout": str(timeout)}
        return self._transaction.query_as(self._owner, statement, settings)


def _format_vector(values: Sequence[float]) -> str:
    return "[" + ",".join(f"{each:.7g}" for each in values) + "]"
