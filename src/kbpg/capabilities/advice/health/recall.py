"""The recall of one vector index, and the smallest ef_search or number of probes that reaches a target."""

import time
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass

from psycopg.errors import QueryCanceled

from kbpg.capabilities.advice.health.model import Database, Item, Note
from kbpg.capabilities.advice.services import vectors
from kbpg.capabilities.advice.services.indexes import Index
from kbpg.capabilities.advice.services.recall import IndexSearcher, Measurement, Query, SolvedQuery
from kbpg.capabilities.advice.services.search_effort import read_search_effort
from kbpg.common.errors import KbpgError, UsageError
from kbpg.services.templates import sql_identifier

SAMPLES = 400
SAMPLES_PER_SCAN = 50
MIN_SAMPLES = 20


@dataclass(frozen=True)
class RecallRequest:
    """`current` is a value that the application sets itself. Without `queries`, they are derived from the table."""

    index: str | None = None
    target: float = 0.95
    neighbors: int = 10
    current: int | None = None
    queries: Sequence[str] = ()
    time_limit: float = 300


def measure_recall(database: Database, request: RecallRequest) -> Iterator[Item | Note]:
    """Raises `KbpgError` if nothing could be measured."""
    schema = vectors.read_pgvector_schema(database.primary)
    indexes = vectors.read_vector_indexes(database.primary)
    if schema is None or not indexes:
        raise UsageError(
            f"database {database.name} has no vector index", hint="select another with --database"
        )
    trial = _Trial(database, _select_index(indexes, request.index), schema, request)
    try:
        trial.measure_current_values()
    except QueryCanceled as error:
        raise KbpgError(
            f"could not measure recall within {request.time_limit:g} s",
            hint="an exact search reads the whole table: raise --time-limit, or name the index of one partition",
        ) from error
    try:
        trial.find_smallest_value()
    except QueryCanceled:
        yield Note(database.name, "--time-limit was reached before the smallest sufficient value was found")
    yield trial.describe()


def _select_index(indexes: Sequence[Index], name: str | None) -> Index:
    whole = [each for each in indexes if each.parent is None]
    selected = [each for each in indexes if f".{each.name}".endswith(f".{name}")] if name else whole
    if len(selected) != 1:
        problem = "name one of several vector indexes" if selected else f"no vector index {name}"
        raise UsageError(problem, hint=f"the database has {', '.join(each.name for each in whole)}")
    return selected[0]


class _Trial:
    def __init__(self, database: Database, index: Index, schema: str, request: RecallRequest) -> None:
        self._database = database
        self._index = index
        self._request = request
        self._started = time.monotonic()
        deadline = self._started + request.time_limit
        self._searcher = IndexSearcher(
            database.planner.transaction, index, schema, request.neighbors, deadline
        )
        self._effort = read_search_effort(database.primary, index)
        self._roles = {} if request.current else self._effort.roles
        self._current = request.current or min(self._roles)
        self._queries: list[SolvedQuery] = []
        self._measurements: dict[int, Measurement] = {}
        self._planner_avoids_index = False

    def measure_current_values(self) -> None:
        settings = self._effort.at(self._current)
        if not self._searcher.uses_index(settings, forced=True):
            raise KbpgError(
                f"cannot measure {self._index.name}: the planner prefers another index for its searches"
            )
        self._queries = self._solve_queries()
        if len(self._queries) < MIN_SAMPLES:
            raise KbpgError(
                f"cannot measure {self._index.name}: fewer than {MIN_SAMPLES} queries have a result"
            )
        for value in (self._current, *self._roles):
            self._measure(value)

    def find_smallest_value(self) -> None:
        """High values are slow, so this doubles the current one before it bisects."""
        low = 1
        high = self._current
        while not self._reaches_target(high):
            if high >= self._effort.maximum:
                return
            low = high + 1
            high = min(2 * high, self._effort.maximum)
        smallest = bisect_left(range(high), True, lo=low, key=self._reaches_target)
        self._planner_avoids_index = not self._searcher.uses_index(self._effort.at(smallest), forced=False)

    def describe(self) -> Item:
        request = self._request
        name = self._effort.name
        current = self._measurements[self._current]
        sufficient = min(filter(self._reaches_target, self._measurements), default=None)
        outcome = f"{sufficient} reaches" if sufficient else f"{max(self._measurements)} does not reach"
        return Item(
            "vector-recall",
            self._database.name,
            self._index.name,
            f"recall of the {request.neighbors} nearest is {current.recall:.2f} with {name} = {self._current}; "
            f"{outcome} the target of {request.target:g}",
            list(self._evidence(sufficient)),
            self._raise_setting(sufficient) if sufficient else [],
            details={
                **asdict(current),
                "setting": name,
                "current": self._current,
                "sufficient": sufficient,
                "queries": len(self._queries),
                "measurements": [
                    {"value": value, **asdict(each)} for value, each in sorted(self._measurements.items())
                ],
            },
        )

    def _solve_queries(self) -> list[SolvedQuery]:
        """On a large table this stops early, to leave about half of the time for the index."""
        samples = [Query(each) for each in self._request.queries] or self._searcher.sample(SAMPLES)
        reflector = None if self._request.queries else self._searcher.reflector_for(samples)
        solved = []
        for scans, start in enumerate(range(0, len(samples), SAMPLES_PER_SCAN), 1):
            batch = samples[start : start + SAMPLES_PER_SCAN]
            if reflector:
                batch += self._searcher.reflect(batch, reflector)
            solved += self._searcher.solve(batch)
            seconds_per_scan = (time.monotonic() - self._started) / scans
            if (scans + 1) * seconds_per_scan > self._request.time_limit / 2:
                break
        return solved

    def _measure(self, value: int) -> Measurement:
        if value not in self._measurements:
            self._measurements[value] = self._searcher.measure(self._queries, self._effort.at(value))
        return self._measurements[value]

    def _reaches_target(self, value: int) -> bool:
        measurement = self._measure(value)
        return measurement.recall - measurement.margin >= self._request.target

    def _raise_setting(self, sufficient: int) -> list[str]:
        """Only for the roles that miss the target itself, or each run's sample would raise it a little further."""
        database = sql_identifier(self._database.name)
        return [
            f"ALTER ROLE {role} IN DATABASE {database} SET {self._effort.name} = {sufficient}"
            for value, roles in self._roles.items()
            for role in roles
            if value < sufficient and self._measurements[value].recall < self._request.target
        ]

    def _evidence(self, sufficient: int | None) -> Iterator[str]:
        name = self._effort.name
        for value in sorted({self._current, *self._roles, sufficient or max(self._measurements)}):
            found = self._measurements[value]
            users = f" (now used by {', '.join(self._roles[value])})" if value in self._roles else ""
            yield f"{name} = {value}: {found.recall:.3f} ± {found.margin:.3f}, {found.milliseconds:.2f} ms{users}"
        yield f"{len(self._queries)} queries, compared with an exact search; 95 % confidence, median time"
        if all(each.query.row_id for each in self._queries):
            yield "the queries are stored vectors; recall can be much lower for new ones, which --queries measures"
        elif not self._request.queries:
            stored_recall = self._measurements[self._current].stored_vector_recall
            yield "this is an estimate for new vectors that resemble the table's; --queries measures your actual ones"
            yield f"searches for the neighbors of a stored vector now have a recall of {stored_recall:.2f}"
        if self._planner_avoids_index:
            yield f"with {name} = {sufficient}, the planner may prefer an exact search of this table"
        if sufficient is None and max(self._measurements) >= self._effort.maximum:
            yield "vacuum the table, or rebuild the index with a higher m and ef_construction"
        if sufficient and sufficient > self._current:
            yield f"for one transaction: SET LOCAL {name} = {sufficient}; PgBouncer does not keep a plain SET"
