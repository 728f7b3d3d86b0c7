"""Acceptance checks that use the test table: writes, replication, vector search and read-only endpoints."""

from __future__ import annotations

import contextlib
import json
import time
from typing import TYPE_CHECKING, Any

import psycopg
from psycopg.sql import SQL, Identifier, Literal

from kbpg.health.acceptance.attempts import NoResult, run_concurrently
from kbpg.health.acceptance.check import Acceptance, CheckVerdict, judged, skipped
from kbpg.health.acceptance.trial_table import DIMENSIONS
from kbpg.hosts import sql
from kbpg.hosts.sql import Login
from kbpg.inventory.types import read_name

if TYPE_CHECKING:
    from kbpg.health.acceptance.subject import AcceptanceSubject


# --- Writes, replication and vector search ---


REPLAY_DEADLINE = 5.0
"""Seconds for a committed row to become visible on a replica; measured: milliseconds."""
VECTORS = 5000
"""Enough rows for the planner to choose the index."""
NEAREST = 5

_ANY = "select id, embedding::text from {} where embedding is not null limit 1"
_VECTORS = """
insert into {table} (through, embedding)
select 'vector', array_agg(random())::{vector}({dimensions})
  from generate_series(1, {rows}) as r, generate_series(1, {dimensions}) as d group by r
"""


def write(subject: AcceptanceSubject, port: int) -> CheckVerdict:
    """Check that a row can be written and read back through this port of every proxy."""
    subject.trial.make()

    def attempt(proxy: str) -> float:
        through = f"{proxy}:{port}"
        with sql.connect(subject.hosts[proxy], subject.login(port), pooled=True) as connection:
            started = time.monotonic()
            connection.execute(insert(subject, through))
            took = time.monotonic() - started
            query = SQL("select count(*) from {} where through = {}").format(
                subject.trial.table, Literal(through)
            )
            row = connection.execute(query).fetchone()
        if row is None or row[0] != 1:
            raise NoResult("could not read back the inserted row")
        return 1000 * took

    names = subject.context.proxy_names
    lost = subject.without(names)
    took, reasons = run_concurrently([name for name in names if name not in lost], attempt)
    problems = [f"{proxy}: {reason}" for proxy, reason in {**lost, **reasons}.items()]
    evidence = [
        f"{proxy}: one row written and read back, committed in {ms:.1f} ms" for proxy, ms in took.items()
    ]
    summary = f"written and read back through {len(took)} proxies"
    figures = {f"write through {proxy}:{port}": ms for proxy, ms in took.items()}
    return judged(problems, summary, evidence, **figures)


def write_pooled(subject: AcceptanceSubject) -> CheckVerdict:
    """Check writes through PgBouncer."""
    return write(subject, subject.context.inventory.ports.pgbouncer)


def write_direct(subject: AcceptanceSubject) -> CheckVerdict:
    """Check writes through HAProxy."""
    return write(subject, subject.context.inventory.ports.primary)


def insert(subject: AcceptanceSubject, through: str) -> Any:
    """Return an INSERT of one row into the test table."""
    return SQL("insert into {} (through) values ({})").format(subject.trial.table, Literal(through))


def replicated(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that a row written through either port becomes visible on every replica, and measure the delay."""
    subject.trial.make()
    ports = subject.context.inventory.ports
    replicas = [name for name in subject.context.db_names if name != subject.snapshot.leader]
    lost = subject.without(replicas)
    problems = [f"{name}: {reason}" for name, reason in lost.items()]
    evidence, figures = [], {}
    for port in (ports.pgbouncer, ports.primary):
        found, reasons = _seen(subject, port, [name for name in replicas if name not in lost])
        problems += [f"{name}, row written through port {port}: {reason}" for name, reason in reasons.items()]
        for name, (delay, trip) in found.items():
            evidence.append(
                f"{name}: a row written through port {port} was visible {delay:.1f} ms after its commit"
                f" (round trip {trip:.1f} ms)"
            )
            figures[f"visible on {name}, written through {port}"] = delay
    worst = max(figures.values(), default=0.0)
    return judged(problems, f"visible on {len(replicas)} replicas within {worst:.1f} ms", evidence, **figures)


def _seen(
    subject: AcceptanceSubject, port: int, replicas: list[str]
) -> tuple[dict[str, tuple[float, float]], dict[str, str]]:
    """Write one row and wait for it on the replicas; return each one's delay and round trip in ms, and errors."""
    through = f"replicas:{port}"
    query = SQL("select count(*) from {} where through = {}").format(subject.trial.table, Literal(through))
    login = subject.login(subject.context.inventory.ports.postgresql, admin=True)
    proxy = subject.proxy
    with contextlib.ExitStack() as stack:
        writer = stack.enter_context(sql.connect(subject.hosts[proxy], subject.login(port), pooled=True))
        readers = {n: stack.enter_context(sql.connect(subject.hosts[n], login)) for n in replicas}
        trips = {name: _trip(connection) for name, connection in readers.items()}
        writer.execute(insert(subject, through))
        acknowledged = time.monotonic()

        def await_row(name: str) -> tuple[float, float]:
            while True:
                with contextlib.suppress(psycopg.errors.UndefinedTable):
                    row = readers[name].execute(query).fetchone()
                    if row and row[0] == 1:
                        return 1000 * (time.monotonic() - acknowledged), trips[name]
                if time.monotonic() - acknowledged > REPLAY_DEADLINE:
                    raise NoResult(f"not visible after {REPLAY_DEADLINE:g} s")
                time.sleep(0.001)

        return run_concurrently(replicas, await_row, deadline=REPLAY_DEADLINE + 1)


def _trip(connection: psycopg.Connection[Any]) -> float:
    started = time.monotonic()
    connection.execute("select 1")
    return 1000 * (time.monotonic() - started)


def vector_search(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that a nearest-neighbour search is correct and that the planner chooses the HNSW index for it."""
    subject.trial.make()
    proxy = subject.proxy
    port = subject.context.inventory.ports.pgbouncer
    index = f"{subject.trial.name}_hnsw"
    with sql.connect(subject.hosts[proxy], subject.login(port), pooled=True) as connection:
        building = _fill(subject, connection, index)
        near = connection.execute(SQL(_ANY).format(subject.trial.table)).fetchone()
        if near is None:
            raise NoResult("could not read back the inserted vectors")
        search = SQL("select id, embedding operator({}) {} as distance from {} order by 2 limit {}").format(
            subject.trial.distance, Literal(near[1]), subject.trial.table, Literal(NEAREST)
        )
        explained = connection.execute(SQL("explain (format json) {}").format(search)).fetchone()
        started = time.monotonic()
        rows = connection.execute(search).fetchall()
        took = 1000 * (time.monotonic() - started)
    plan = _plan(explained[0] if explained else None)
    problems = [] if f"Index Scan using {index}" in plan else [f"the index is not used: {' → '.join(plan)}"]
    if not rows or rows[0] != (near[0], 0.0):
        problems.append(f"the nearest neighbour of a stored vector is not that vector: {rows[:1]}")
    evidence = [
        f"{proxy} port {port}: {VECTORS} vectors of {DIMENSIONS} dimensions, index built in {building:.0f} ms",
        f"EXPLAIN: {' → '.join(plan)}",
        f"{len(rows)} nearest in {took:.1f} ms, distances {', '.join(f'{row[1]:.3f}' for row in rows)}",
    ]
    return judged(problems, f"HNSW index scan in {took:.1f} ms", evidence, **{"vector search": took})


def _fill(subject: AcceptanceSubject, connection: psycopg.Connection[Any], index: str) -> float:
    """Insert the vectors and build the index; return the build time in milliseconds."""
    table = subject.trial.table
    connection.execute(
        SQL(_VECTORS).format(
            table=table,
            vector=subject.trial.of_vectors("vector"),
            dimensions=Literal(DIMENSIONS),
            rows=Literal(VECTORS),
        )
    )
    started = time.monotonic()
    connection.execute(
        SQL("create index {} on {} using hnsw (embedding {})").format(
            Identifier(index), table, subject.trial.of_vectors("vector_l2_ops")
        )
    )
    took = time.monotonic() - started
    connection.execute(SQL("analyze {}").format(table))
    return 1000 * took


def _plan(explained: Any) -> list[str]:
    """Return the node names of a plan, outermost first."""
    document = json.loads(explained) if isinstance(explained, str) else explained
    node, names = (document or [{}])[0].get("Plan"), []
    while node:
        using = f" using {node['Index Name']}" if "Index Name" in node else ""
        names.append(f"{node['Node Type']}{using}")
        node = next(iter(node.get("Plans", ())), None)
    return names


def removed(subject: AcceptanceSubject) -> CheckVerdict:
    """Drop the test table and check that it is gone."""
    if not subject.trial.made:
        return skipped("no test table was created")
    name = f"{subject.trial.schema}.{subject.trial.name}"
    found, reasons = run_concurrently([name], lambda _: subject.trial.remove())
    problems = [text for text in (*found.values(), *reasons.values()) if text]
    return judged(problems, f"{name} was dropped", [f"drop table {name}"])


LIVE_CHECKS = (
    Acceptance("write-pooled", "write through {ports.pgbouncer}", "Live tests", write_pooled, ("leader",)),
    Acceptance("write-direct", "write through {ports.primary}", "Live tests", write_direct, ("leader",)),
    Acceptance("replicated", "writes visible on every replica", "Live tests", replicated, ("leader",)),
    Acceptance("vector", "vector query with an HNSW index", "Live tests", vector_search, ("leader",)),
)
LAST = Acceptance("removed", "test table dropped", "Live tests", removed)


# --- Read-only endpoints ---


READ_ONLY = "25006"
"""SQLSTATE read_only_sql_transaction."""


def read_direct(subject: AcceptanceSubject) -> CheckVerdict:
    """Check reads through HAProxy."""
    port = subject.context.inventory.ports.replicas
    return read_only(subject, subject.login(port), str(port))


def read_pooled(subject: AcceptanceSubject) -> CheckVerdict:
    """Check reads through PgBouncer."""
    inventory = subject.context.inventory
    name = read_name(inventory.cluster.database)
    return read_only(subject, subject.login(inventory.ports.pgbouncer, database=name), name)


def read_only(subject: AcceptanceSubject, login: Login, way: str) -> CheckVerdict:
    """Check that on every proxy this login reaches a replica, which refuses a write."""
    subject.trial.make()

    def attempt(proxy: str) -> str:
        with sql.connect(subject.hosts[proxy], login, pooled=True) as connection:
            replica, address = sql.ask(connection, "select pg_is_in_recovery(), host(inet_server_addr())")[0]
            host = subject.snapshot.by_address.get(str(address), str(address))
            if not replica:
                raise NoResult(f"routes to {host}, which is not a replica")
            try:
                connection.execute(insert(subject, "read-only"))
            except psycopg.errors.ReadOnlySqlTransaction as error:
                return (
                    f"reads from {host}; a write is refused ({error.sqlstate}: {error.diag.message_primary})"
                )
        raise NoResult(f"{host} accepted a write")

    names = subject.context.proxy_names
    lost = subject.without(names)
    said, reasons = run_concurrently([name for name in names if name not in lost], attempt)
    problems = [f"{proxy}: {reason}" for proxy, reason in {**lost, **reasons}.items()]
    problems += [f"{proxy}: {text}" for proxy, text in said.items() if f"({READ_ONLY}:" not in text]
    summary = f"{way} reads from a replica and refuses writes ({READ_ONLY})"
    return judged(problems, summary, [f"{proxy}: {text}" for proxy, text in said.items()])


READING_CHECKS = (
    Acceptance(
        "read-only",
        "read-only endpoint {ports.replicas} refuses writes",
        "Live tests",
        read_direct,
        ("leader",),
    ),
    Acceptance(
        "read-only-pooled",
        "read-only database {reads} on {ports.pgbouncer} refuses writes",
        "Live tests",
        read_pooled,
        ("leader",),
    ),
)
