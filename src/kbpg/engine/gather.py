"""Gather facts from all hosts in parallel. Each host gets one shell script, and one SQL session per login."""

import http.client
import json
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any

lazy import psycopg

from kbpg.common.errors import HostError
from kbpg.common.parallel import awaited_pool, parallel_map
from kbpg.engine.context import Context
from kbpg.engine.facts import (
    UNEXPECTED_RESPONSE,
    CallFact,
    ConnectTimeout,
    Fact,
    Facts,
    FactsByHost,
    FactStore,
    FactTimeout,
    LocalFact,
    LoginRejected,
    NoAnswer,
    NotConnected,
    NotKnown,
    RestFact,
    ShellFact,
    SqlFact,
)
from kbpg.engine.model import CLUSTER, CONTROLLER, Placed, Runtime
from kbpg.engine.transport import rest, sql
from kbpg.engine.transport.host import Reader, Writer
from kbpg.engine.transport.sql import Login

MAX_WORKERS = 16
"""Maximum number of threads for each host. Each may hold a connection to PostgreSQL."""
READ_TIMEOUT = 60.0
"""Seconds for one host's whole shell script."""
SLOW_HOST_TIMEOUT = 20.0
"""Seconds for the second attempt at a query that has timed out during a run."""
POOLED_TIMEOUT = 10.0
"""Seconds for queries through PgBouncer. It holds them while there is no primary, which must not delay a repair."""
BATCH_STATEMENT_TIMEOUT = 5000
"""Milliseconds for each query of a batch. It leaves the session enough time to repeat them singly."""

FactResults = dict[str, object]


def gather(readers: Mapping[str, Reader], knowledge: FactStore, queries: FactsByHost) -> None:
    """Query, in parallel, the facts in `queries` that are not in the store yet, and store the results.

    A failed query is stored as `NotKnown` with its reason, and does not raise.
    """
    missing = {name: knowledge.missing_facts(name, facts) for name, facts in queries.items()}
    local = {fact.key: fact for fact in missing.pop(CONTROLLER, ()) if isinstance(fact, LocalFact)}
    knowledge.put(CONTROLLER, {key: _result_or_not_known(fact.read) for key, fact in local.items()})
    for name in missing.keys() - readers.keys():
        knowledge.put(
            name, {fact.key: NotConnected(f"{name} is not connected") for fact in missing.pop(name)}
        )
    names = [name for name, facts in missing.items() if facts]
    if len(names) == 1:
        _gather_on_host(names[0], readers[names[0]], knowledge, missing[names[0]])
    else:
        parallel_map(lambda name: _gather_on_host(name, readers[name], knowledge, missing[name]), names)


def refresh_facts(readers: Mapping[str, Reader], knowledge: FactStore, queries: FactsByHost) -> None:
    """Query all facts in `queries` in parallel, then replace their stored results.

    The old results remain until then: several fixes poll concurrently, and none may find a fact missing. Failures are
    stored as in `gather`.
    """
    newer = FactStore()
    gather(readers, newer, queries)
    knowledge.update_from(newer)


def _gather_on_host(name: str, reader: Reader, knowledge: FactStore, facts: Sequence[Fact[object]]) -> None:
    """Start all queries at once, except that a conditional one waits for the fact that decides it."""
    always = {fact.key: fact for fact in facts if not (isinstance(fact, SqlFact) and fact.only_if)}
    needed: dict[str, Fact[object]] = {}
    with awaited_pool(MAX_WORKERS) as pool:
        started = _start_queries(pool, reader, always.values())
        for fact in facts:
            if isinstance(fact, SqlFact) and fact.only_if and fact.key not in always:
                if deciding := started.get(fact.only_if.fact.key):
                    knowledge.put(name, deciding.result())
                if not fact.only_if.is_ruled_out(Facts(knowledge, name), name):
                    needed[fact.key] = fact
        started |= _start_queries(pool, reader, needed.values())
    knowledge.put(name, {key: query.result()[key] for key, query in started.items()})


def _start_queries(
    pool: Executor, reader: Reader, facts: Iterable[Fact[object]]
) -> dict[str, Future[FactResults]]:
    """Return, by key, the query that will have each fact's result."""
    started: dict[str, Future[FactResults]] = {}
    shell: list[ShellFact[object]] = []
    logins: dict[tuple[Login, bool], list[SqlFact[object]]] = {}
    for fact in facts:
        if isinstance(fact, ShellFact):
            shell.append(fact)
        elif isinstance(fact, SqlFact):
            logins.setdefault((fact.login, fact.pooled), []).append(fact)
        elif isinstance(fact, (RestFact, CallFact)):
            started[fact.key] = pool.submit(_query_single_fact, reader, fact)
    if shell:
        query = pool.submit(_query_shell_facts, reader, shell)
        started |= {fact.key: query for fact in shell}
    for (login, pooled), group in logins.items():
        query = pool.submit(_query_sql_facts, reader, login, pooled, group)
        started |= {fact.key: query for fact in group}
    return started


def _query_single_fact(reader: Reader, fact: RestFact[object] | CallFact[object]) -> FactResults:
    result = _query_rest_fact(reader, fact) if isinstance(fact, RestFact) else _query_call_fact(reader, fact)
    return {fact.key: result}


def _result_or_not_known(call: Callable[[], object]) -> object:
    try:
        return call()
    except NotKnown as reason:
        return reason
    except UNEXPECTED_RESPONSE as error:
        # Input that a parser does not expect makes the fact unknown instead of causing a traceback
        return NotKnown(f"unexpected response ({type(error).__name__}: {error})")


def _query_shell_facts(reader: Reader, facts: Sequence[ShellFact[object]]) -> FactResults:
    try:
        outputs = reader.read(facts, timeout=READ_TIMEOUT)
    except HostError as error:
        return {fact.key: NotKnown(error.reason) for fact in facts}
    return {fact.key: _result_or_not_known(partial(fact.parse, outputs[fact.key])) for fact in facts}


def _query_rest_fact(reader: Reader, fact: RestFact[object]) -> object:
    timeout = max(fact.timeout, reader.min_timeout)
    started = time.monotonic()
    try:
        answer = rest.request(reader, "GET", fact.port, fact.path, timeout=timeout)
    except HostError as error:
        return NotKnown(error.reason)
    except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
        is_late = time.monotonic() - started >= rest.PATRONI_HANDSHAKE_TIMEOUT
        kind = FactTimeout if is_late or isinstance(error, TimeoutError) else NotKnown
        return _prefer_connection_error(
            reader, kind(f"no response from port {fact.port} ({str(error) or type(error).__name__})")
        )
    return _result_or_not_known(lambda: fact.parse(answer.status, answer.body))


def _query_call_fact(reader: Reader, fact: CallFact[object]) -> object:
    try:
        answer = _result_or_not_known(lambda: fact.fetch(reader))
        return _prefer_connection_error(reader, answer) if isinstance(answer, NotKnown) else answer
    except HostError as error:
        return NotKnown(error.reason)
    except OSError as error:
        kind = ConnectTimeout if isinstance(error, TimeoutError) else NotKnown
        return _prefer_connection_error(reader, kind(str(error) or type(error).__name__))


def _prefer_connection_error(reader: Reader, seems: NotKnown) -> NotKnown:
    """Return the lost SSH connection as the reason if there is one, else the apparent reason `seems`."""
    lost = reader.connection_error()
    return NotKnown(lost.reason) if lost else seems


CACHED_LOGIN_ERROR = "server login has been failing"
POOLER_RELOGIN_SECONDS = 0.6
"""Time for PgBouncer to log in again: `server_login_retry`, its maintenance interval, and the login itself."""


def _query_sql_facts(
    reader: Reader, login: Login, pooled: bool, facts: Sequence[SqlFact[object]]
) -> FactResults:
    """Run the queries on one connection.

    After an outage, PgBouncer rejects a pool's first client with the last login error, however old, and only then
    logs in again. That error says nothing about the present, so the queries are repeated once.
    """
    answers = _connect_and_query(reader, login, pooled, facts)
    if any(isinstance(each, NotKnown) and CACHED_LOGIN_ERROR in each.reason for each in answers.values()):
        time.sleep(POOLER_RELOGIN_SECONDS)
        return _connect_and_query(reader, login, pooled, facts)
    return answers


def _connect_and_query(
    reader: Reader, login: Login, pooled: bool, facts: Sequence[SqlFact[object]]
) -> FactResults:
    answers: FactResults = {}
    connected = False
    seconds = max(POOLED_TIMEOUT if pooled else sql.SESSION_DEADLINE, reader.min_timeout)
    started = time.monotonic()
    try:
        with sql.connect(reader, login, pooled=pooled, catalog=not pooled, seconds=seconds) as connection:
            connected = True
            if len(facts) > 1 and not pooled and (together := _run_fact_queries_at_once(connection, facts)):
                return together
            for fact in facts:
                answers[fact.key] = _run_fact_query(connection, fact)
    except HostError as error:
        failure = NotKnown(error.reason)
    except (OSError, psycopg.Error) as error:
        message = sql.short_error_message(error)
        rejected = (
            not connected and "FATAL:" in str(error) and not message.startswith("the database system is")
        )
        unanswered = ConnectTimeout if sql.is_timeout(error, time.monotonic() - started) else NotKnown
        kind = LoginRejected if rejected else unanswered
        failure = _prefer_connection_error(reader, kind(f"port {login.port}: {message}"))
    else:
        return answers
    return {fact.key: answers.get(fact.key, failure) for fact in facts}


def _run_fact_queries_at_once(connection: Any, facts: Sequence[SqlFact[object]]) -> FactResults | None:
    """Run the queries in one round trip. Return None if one fails or is slow: that must not affect the others."""
    statements = [f"set local statement_timeout = {BATCH_STATEMENT_TIMEOUT}", *(fact.query for fact in facts)]
    results = []
    try:
        cursor = connection.execute("\n;".join(statements).encode())
        while cursor.nextset():
            results.append(cursor.fetchall())
    except psycopg.Error:
        if connection.closed:
            raise
        return None
    if len(results) != len(facts):  # a query has several statements
        return None
    return {
        fact.key: _result_or_not_known(partial(fact.parse, rows))
        for fact, rows in zip(facts, results, strict=True)
    }


def _run_fact_query(connection: Any, fact: SqlFact[object]) -> object:
    try:
        rows = sql.fetch_rows(connection, fact.query)
    except psycopg.Error as error:
        # Server errors can be OperationalError too: a cancelled query, a lock timeout, a missing file
        if connection.closed:
            raise
        return NotKnown(sql.short_error_message(error))
    return _result_or_not_known(lambda: fact.parse(rows))


# --- Fact cache of a run ---


class FactGatherer:
    """The connected hosts and the facts gathered so far. `note(place, text)` receives progress messages."""

    def __init__(
        self,
        context: Context,
        hosts: Mapping[str, Writer],
        controller: Writer,
        note: Callable[[str, str], None],
    ) -> None:
        self.context = context
        self.hosts = hosts
        self.controller = controller
        self.knowledge = FactStore()
        self._note = note
        self._live: set[str] = set()
        self._complete = False

    def required_facts(self, item: Placed) -> list[tuple[str, Fact[object]]]:
        return list(item.resource.required_facts(item.place, self.context))

    def gather(self, items: Iterable[Placed]) -> None:
        """Query, in one pass over all hosts, the facts that `items` need and that are not in the store yet."""
        if self._complete:
            return
        queries: dict[str, list[Fact[object]]] = {}
        for item in items:
            for name, fact in self.required_facts(item):
                queries.setdefault(name, []).append(fact)
                if fact.live:
                    self._live.add(fact.key)
        self.gather_missing(queries)

    def gather_all(self, items: Iterable[Placed]) -> None:
        """Gather the facts for all items of the run, so that `gather` can be skipped until the next invalidation."""
        self.gather(items)
        self._complete = True

    def gather_missing(self, queries: FactsByHost) -> None:
        gather(self.hosts, self.knowledge, queries)

    def refresh(self, queries: FactsByHost) -> None:
        refresh_facts(self.hosts, self.knowledge, queries)

    def repeat_timed_out_queries(self, items: Iterable[Placed]) -> None:
        """Query those facts of `items` again, and allow each `SLOW_HOST_TIMEOUT`."""
        facts = self.facts_for_place(CLUSTER)
        queries: dict[str, list[Fact[object]]] = {}
        for item in items:
            for name, fact in self.required_facts(item):
                if isinstance(facts.get_error(fact, name), NoAnswer):
                    queries.setdefault(name, []).append(fact)
        readers = {name: host.with_min_timeout(SLOW_HOST_TIMEOUT) for name, host in self.hosts.items()}
        refresh_facts(readers, self.knowledge, queries)

    def invalidate_facts(self, items: Iterable[Placed]) -> None:
        """Discard what fixes made stale: all facts of their hosts, the facts they use, and all live facts."""
        self._complete = False
        for item in items:
            self.knowledge.invalidate_host(item.place)
            for name, fact in self.required_facts(item):
                self.knowledge.invalidate_keys(name, {fact.key})
            if item.place == CLUSTER:
                for name in self.context.db_names:
                    self.knowledge.invalidate_host(name)
        self.knowledge.invalidate_keys_on_all_hosts(self._live)

    def facts_for_place(self, place: str) -> Facts:
        return Facts(self.knowledge, place)

    def make_runtime(self, place: str) -> Runtime:
        return Runtime(
            place,
            self.hosts,
            self.controller,
            self.context,
            self.facts_for_place(place),
            self.refresh,
            lambda text: self._note(place, text),
        )


def make_cluster_runtime(
    context: Context,
    hosts: Mapping[str, Writer],
    controller: Writer,
    report: Callable[[str, str], None] = lambda place, text: None,
) -> Runtime:
    """Return a runtime for the cluster with an empty fact store. `runtime.for_place(host)` gives one for a host.

    `hosts` are the connected hosts. `report(place, text)` receives progress messages.
    """
    return FactGatherer(context, hosts, controller, report).make_runtime(CLUSTER)
