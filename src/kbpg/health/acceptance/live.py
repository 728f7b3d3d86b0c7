"""Acceptance checks that use the test table: writes, replication, vector search and read-only endpoints."""

import contextlib
import time
from typing import Any

import psycopg
from psycopg.sql import SQL, Composable, Identifier, Literal

from kbpg.common.wait import Poll
from kbpg.engine.transport import sql
from kbpg.engine.transport.sql import Login
from kbpg.health.acceptance.attempts import AttemptFailed, attempt_each
from kbpg.health.acceptance.check import (
    NO_REPLICA,
    AcceptanceCheck,
    CheckVerdict,
    skipped_verdict,
    verdict_from_problems,
)
from kbpg.health.acceptance.subject import AcceptanceSubject
from kbpg.health.acceptance.trial_table import VECTOR_DIMENSIONS
from kbpg.inventory.types import read_only_database_name
from kbpg.on_host.as_owner import as_owner
from kbpg.services.templates import sql_identifier, sql_literal

# --- Writes, replication and vector search ---


REPLAY_DEADLINE = 5.0
"""Seconds for a committed row to become visible on a replica; measured: milliseconds."""
VECTOR_ROW_COUNT = 5000
"""Enough rows for the planner to choose the index."""
NEAREST_NEIGHBOUR_COUNT = 5

_SAMPLE_VECTOR_QUERY = "select id, embedding::text from {} where embedding is not null limit 1"
_INSERT_VECTORS_SQL = """
insert into {table} (through, embedding)
select 'vector', array_agg(random())::{vector}({dimensions})
  from generate_series(1, {rows}) as r, generate_series(1, {dimensions}) as d group by r
"""


def check_write(subject: AcceptanceSubject, port: int) -> CheckVerdict:
    """Check that a row can be written and read back through this port of every proxy."""
    subject.trial.ensure_created()
    login = subject.login_for_port(port)

    def write_and_read_back(proxy: str) -> float:
        through = f"{proxy}:{port}"
        with _connect(subject, proxy, login) as connection:
            started = time.monotonic()
            connection.execute(build_insert_statement(subject, login, through))
            took = time.monotonic() - started
            count = count_rows(connection, subject.trial.qualified_name, through)
        if count != 1:
            raise AttemptFailed("could not read back the inserted row")
        return 1000 * took

    took, problems = subject.try_on_hosts(subject.context.proxy_names, write_and_read_back)
    evidence = [
        f"{proxy}: one row written and read back, committed in {ms:.1f} ms" for proxy, ms in took.items()
    ]
    summary = f"written and read back through {len(took)} proxies"
    figures = {f"write through {proxy}:{port}": ms for proxy, ms in took.items()}
    return verdict_from_problems(problems, summary, evidence, **figures)


def check_pooled_write(subject: AcceptanceSubject) -> CheckVerdict:
    return check_write(subject, subject.context.inventory.ports.pgbouncer)


def check_direct_write(subject: AcceptanceSubject) -> CheckVerdict:
    return check_write(subject, subject.context.inventory.ports.primary)


def _connect(
    subject: AcceptanceSubject, proxy: str, login: Login
) -> contextlib.AbstractContextManager[psycopg.Connection[Any]]:
    """The application gets its own settings. Where the superuser stands in for it, that gets safe ones."""
    is_application = login.user == subject.context.credentials.app_user
    return sql.connect(subject.hosts[proxy], login, pooled=is_application, catalog=not is_application)


def build_insert_statement(subject: AcceptanceSubject, login: Login, through: str) -> bytes:
    """The superuser inserts as the table's owner, who may have added a trigger."""
    owner = subject.context.credentials.app_user
    table = ".".join(map(sql_identifier, (subject.trial.schema, subject.trial.name)))
    statement = f"insert into {table} (through) values ({sql_literal(through)})"  # noqa: S608 (quoted)
    if login.user != owner:
        statement = as_owner(sql_identifier(owner), f"as {sql_literal(statement)}")
    return statement.encode()


def check_writes_replicated(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that a row written through either port becomes visible on every replica, and measure the delay."""
    if len(subject.context.topology.current) == 1:
        return NO_REPLICA
    subject.trial.ensure_created()
    ports = subject.context.inventory.ports
    replicas = [name for name in subject.context.topology.current if name != subject.snapshot.primary]
    lost = subject.unreachable_among(replicas)
    problems = [f"{name}: {reason}" for name, reason in lost.items()]
    evidence = []
    figures = {}
    for port in (ports.pgbouncer, ports.primary):
        found, reasons = _measure_replication_delay(
            subject, port, [name for name in replicas if name not in lost]
        )
        problems += [f"{name}, row written through port {port}: {reason}" for name, reason in reasons.items()]
        for name, (delay, trip) in found.items():
            evidence.append(
                f"{name}: a row written through port {port} was visible {delay:.1f} ms after its commit"
                f" (round trip {trip:.1f} ms)"
            )
            figures[f"visible on {name}, written through {port}"] = delay
    worst = max(figures.values(), default=0.0)
    return verdict_from_problems(
        problems, f"visible on {len(replicas)} replicas within {worst:.1f} ms", evidence, **figures
    )


def _measure_replication_delay(
    subject: AcceptanceSubject, port: int, replicas: list[str]
) -> tuple[dict[str, tuple[float, float]], dict[str, str]]:
    """Write one row and wait for it on the replicas; return each one's delay and round trip in ms, and errors."""
    through = f"replicas:{port}"
    login = subject.login_for_port(subject.context.inventory.ports.postgresql, admin=True)
    proxy = subject.first_connected_proxy
    with contextlib.ExitStack() as stack:
        writer = stack.enter_context(_connect(subject, proxy, subject.login_for_port(port)))
        readers = {n: stack.enter_context(sql.connect(subject.hosts[n], login)) for n in replicas}
        trips = {name: _measure_round_trip_ms(connection) for name, connection in readers.items()}
        writer.execute(build_insert_statement(subject, subject.login_for_port(port), through))
        acknowledged = time.monotonic()

        def wait_for_row(name: str) -> tuple[float, float]:
            for _ in Poll(REPLAY_DEADLINE, 0.001):
                with contextlib.suppress(psycopg.errors.UndefinedTable):
                    if count_rows(readers[name], subject.trial.qualified_name, through) == 1:
                        return 1000 * (time.monotonic() - acknowledged), trips[name]
            raise AttemptFailed(f"not visible after {REPLAY_DEADLINE:g} s")

        return attempt_each(replicas, wait_for_row, deadline=REPLAY_DEADLINE + 1)


def count_rows(connection: psycopg.Connection[Any], table: Composable, through: str) -> int:
    """Unlike SELECT, COPY runs no code that the table's owner has put in its place."""
    with connection.cursor().copy(SQL("copy {} (through) to stdout").format(table)) as output:
        return list(output.rows()).count((through,))


def _measure_round_trip_ms(connection: psycopg.Connection[Any]) -> float:
    started = time.monotonic()
    connection.execute(sql.PING)
    return 1000 * (time.monotonic() - started)


def check_vector_search(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that a nearest-neighbour search is correct and that the planner chooses the HNSW index for it."""
    subject.trial.ensure_created()
    proxy = subject.first_connected_proxy
    port = subject.context.inventory.ports.pgbouncer
    index = f"{subject.trial.name}_hnsw"
    with sql.connect(subject.hosts[proxy], subject.login_for_port(port), pooled=True) as connection:
        building = _insert_and_index_vectors(subject, connection, index)
        near = connection.execute(SQL(_SAMPLE_VECTOR_QUERY).format(subject.trial.qualified_name)).fetchone()
        if near is None:
            raise AttemptFailed("could not read back the inserted vectors")
        search = SQL("select id, embedding operator({}) {} as distance from {} order by 2 limit {}").format(
            subject.trial.distance_operator,
            Literal(near[1]),
            subject.trial.qualified_name,
            Literal(NEAREST_NEIGHBOUR_COUNT),
        )
        [(explained,)] = connection.execute(SQL("explain (format json) {}").format(search)).fetchall()
        started = time.monotonic()
        rows = connection.execute(search).fetchall()
        took = 1000 * (time.monotonic() - started)
    plan = _plan_node_names(explained[0]["Plan"])
    problems = [] if f"Index Scan using {index}" in plan else [f"the index is not used: {' → '.join(plan)}"]
    if not rows or rows[0] != (near[0], 0.0):
        problems.append(f"the nearest neighbour of a stored vector is not that vector: {rows[:1]}")
    evidence = [
        f"{proxy} port {port}: {VECTOR_ROW_COUNT} vectors of {VECTOR_DIMENSIONS} dimensions, index built in "
        f"{building:.0f} ms",
        f"EXPLAIN: {' → '.join(plan)}",
        f"{len(rows)} nearest in {took:.1f} ms, distances {', '.join(f'{row[1]:.3f}' for row in rows)}",
    ]
    return verdict_from_problems(
        problems, f"HNSW index scan in {took:.1f} ms", evidence, **{"vector search": took}
    )


def _insert_and_index_vectors(
    subject: AcceptanceSubject, connection: psycopg.Connection[Any], index: str
) -> float:
    """Insert the vectors and build the index; return the build time in milliseconds."""
    table = subject.trial.qualified_name
    connection.execute(
        SQL(_INSERT_VECTORS_SQL).format(
            table=table,
            vector=subject.trial.pgvector_identifier("vector"),
            dimensions=Literal(VECTOR_DIMENSIONS),
            rows=Literal(VECTOR_ROW_COUNT),
        )
    )
    started = time.monotonic()
    connection.execute(
        SQL("create index {} on {} using hnsw (embedding {})").format(
            Identifier(index), table, subject.trial.pgvector_identifier("vector_l2_ops")
        )
    )
    took = time.monotonic() - started
    connection.execute(SQL("analyze {}").format(table))
    return 1000 * took


def _plan_node_names(node: dict[str, Any] | None) -> list[str]:
    """Return the node names of a plan, outermost first."""
    names = []
    while node:
        using = f" using {node['Index Name']}" if "Index Name" in node else ""
        names.append(f"{node['Node Type']}{using}")
        node = next(iter(node.get("Plans", ())), None)
    return names


def drop_test_table(subject: AcceptanceSubject) -> CheckVerdict:
    """Drop the test table and check that it is gone."""
    if not subject.trial.may_exist:
        return skipped_verdict("no test table was created")
    name = f"{subject.trial.schema}.{subject.trial.name}"
    _, reasons = attempt_each([name], lambda _: subject.trial.drop())
    return verdict_from_problems(list(reasons.values()), f"{name} was dropped", [f"drop table {name}"])


LIVE_CHECKS = (
    AcceptanceCheck(
        "write-pooled", "write through {ports.pgbouncer}", "Live tests", check_pooled_write, ("leader",)
    ),
    AcceptanceCheck(
        "write-direct", "write through {ports.primary}", "Live tests", check_direct_write, ("leader",)
    ),
    AcceptanceCheck(
        "replicated", "writes visible on every replica", "Live tests", check_writes_replicated, ("leader",)
    ),
    AcceptanceCheck(
        "vector", "vector query with an HNSW index", "Live tests", check_vector_search, ("leader",)
    ),
)
CLEANUP_CHECK = AcceptanceCheck("removed", "test table dropped", "Live tests", drop_test_table)


# --- Read-only endpoints ---


READ_ONLY_SQLSTATE = "25006"
"""SQLSTATE read_only_sql_transaction."""


def check_direct_reads(subject: AcceptanceSubject) -> CheckVerdict:
    port = subject.context.inventory.ports.replicas
    return check_read_only_endpoint(subject, subject.login_for_port(port), str(port))


def check_pooled_reads(subject: AcceptanceSubject) -> CheckVerdict:
    inventory = subject.context.inventory
    name = read_only_database_name(inventory.cluster.database)
    return check_read_only_endpoint(
        subject, subject.login_for_port(inventory.ports.pgbouncer, database=name), name
    )


def check_read_only_endpoint(subject: AcceptanceSubject, login: Login, way: str) -> CheckVerdict:
    """Check that on every proxy this login reaches a replica, which refuses a write."""
    if not subject.context.inventory.topology.has_read_replica:
        return NO_REPLICA
    subject.trial.ensure_created()

    def try_write_on_replica(proxy: str) -> str:
        with _connect(subject, proxy, login) as connection:
            replica, address = sql.fetch_rows(
                connection, "select pg_is_in_recovery(), host(inet_server_addr())"
            )[0]
            host = subject.snapshot.host_names_by_address.get(str(address), str(address))
            if not replica:
                raise AttemptFailed(f"routes to {host}, which is not a replica")
            try:
                connection.execute(build_insert_statement(subject, login, "read-only"))
            except psycopg.errors.ReadOnlySqlTransaction as error:
                return (
                    f"reads from {host}; a write is refused ({error.sqlstate}: {error.diag.message_primary})"
                )
        raise AttemptFailed(f"{host} accepted a write")

    results, problems = subject.try_on_hosts(subject.context.proxy_names, try_write_on_replica)
    summary = f"{way} reads from a replica and refuses writes ({READ_ONLY_SQLSTATE})"
    return verdict_from_problems(problems, summary, [f"{proxy}: {text}" for proxy, text in results.items()])


READ_ONLY_CHECKS = (
    AcceptanceCheck(
        "read-only",
        "read-only endpoint {ports.replicas} refuses writes",
        "Live tests",
        check_direct_reads,
        ("leader",),
    ),
    AcceptanceCheck(
        "read-only-pooled",
        "read-only database {reads} on {ports.pgbouncer} refuses writes",
        "Live tests",
        check_pooled_reads,
        ("leader",),
    ),
)
