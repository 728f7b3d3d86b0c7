"""An application's traffic, which runs during the operations of the soak test and of the routine benchmark."""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from random import uniform

from psycopg.sql import SQL, Composed, Identifier

from kbpg.common.errors import NotConverged
from kbpg.common.wait import Poll
from kbpg.drills.workload import (
    CLIENT_ERRORS,
    POLL_INTERVAL,
    TABLE,
    AccessPath,
    AttemptOutcome,
    Client,
    ClientMix,
    Workload,
    connect_through_proxies,
)
from kbpg.drills.workloads import clients
from kbpg.drills.workloads.dump import ClientPrograms, dump_slowly, find_client_programs
from kbpg.drills.workloads.impact import ClientError, ClientKind, Observation, longest_wait
from kbpg.drills.workloads.outcomes import RecoveryConflict, WorkloadError
from kbpg.drills.workloads.routes import Connection, printed_route
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.services.connection_strings import UriKind, ca_file_path

PAUSE = 0.2
"""Seconds between two short transactions of one client, and between two reports."""
RECOVERY_TIMEOUT = 180.0
"""Seconds for every client to succeed again after a fault."""
DUMPED_TABLE = "dumped"
DUMPED_ROWS = 10_000
"""More than a pipe holds, so that pg_dump waits for its reader."""


@dataclass(frozen=True)
class Mix:
    """Times are in seconds. `hold` is the range of the workers' sleep within a transaction.

    Even on one proxy, 8 workers leave the requests 4 of the 12 server connections in the drill database's pool.
    """

    workers: int = 8
    hold: tuple[float, float] = (3.0, 12.0)
    report: float = 10.0
    dump: float = 3.0
    between_dumps: float = 6.0
    idle: float = 5.0


def create_dumped_table(app_user: str) -> list[Composed]:
    table = Identifier("public", DUMPED_TABLE)
    return [
        SQL("create table {} {}").format(table, clients.numbered_rows(DUMPED_ROWS)),
        SQL("grant select on {} to {}").format(table, Identifier(app_user)),
    ]


@dataclass(eq=False, kw_only=True)
class TaskClient(Client):
    """Repeats `task`. Unless it `stays_connected`, each run has a new session, on the next proxy."""

    task: Callable[[Connection], None]
    stays_connected: bool = False
    retry_interval: float = 1.0

    def _run_attempts(self, connection: Connection) -> None:
        while self._attempt_task(connection) and self.stays_connected and not self._ends.is_set():
            pass
        connection.close()
        self._failed += 1
        self._ends.wait(self.pause)

    def _attempt_task(self, connection: Connection) -> bool:
        begun = self.clock()
        try:
            self.task(connection)
        except (*CLIENT_ERRORS, WorkloadError) as error:
            is_login = isinstance(error, ConnectionError)
            outcome = AttemptOutcome.NO_CONNECTION if is_login else AttemptOutcome.REFUSED
            self._record_attempt(begun, 0, outcome, error)
            return False
        self._record_attempt(begun, 0, AttemptOutcome.ACKNOWLEDGED)
        return True


class MixedWorkload(Workload):
    """The clients call `context` for each connection, and so follow password rotations."""

    def __init__(self, context: Callable[[], Context], controller: Writer, mix: Mix) -> None:
        super().__init__(context(), ClientMix(pooled=0, direct=0, reads=0), time.monotonic)
        self._context = context
        self._controller = controller
        self._mix = mix
        self._programs = dict[int, ClientPrograms]()
        self._observed = dict[Client, int]()
        self.kinds = dict[Client, ClientKind]()
        self.skipped = dict[ClientKind, str]()
        for proxy in range(2):
            self._add(ClientKind.REQUEST, proxy, partial(Client, pause=PAUSE))
            self._add(ClientKind.DIRECT_WRITER, proxy, partial(Client, pause=PAUSE))
        worker = partial(Client, pause=0, pairs=True, hold=partial(uniform, *mix.hold))
        for proxy in range(mix.workers):
            self._add(ClientKind.WORKER, proxy, worker)
        self._add(ClientKind.REPORT, 0, partial(TaskClient, pause=PAUSE, task=self._report))
        listen = partial(clients.await_own_notification, idle=mix.idle)
        self._add(ClientKind.LISTENER, 0, partial(TaskClient, pause=PAUSE, task=listen, stays_connected=True))

    def start(self) -> None:
        """Start the clients. `skipped` then says why one cannot run."""
        try:
            self._client_programs(self._context().serving_major)
        except WorkloadError as error:
            self.skipped[ClientKind.DUMP] = str(error)
        else:
            self._add(ClientKind.DUMP, 1, partial(TaskClient, pause=self._mix.between_dumps, task=self._dump))
        super().start()

    def observe(self) -> Observation:
        """Wait until every client has succeeded again, and return what they saw since the last call.

        A worker notices a lost connection only after its sleep. Raises `NotConverged`.
        """
        self._await_successes()
        errors = list[ClientError]()
        wait = transaction = 0.0
        for client, kind in self.kinds.items():
            attempts = list(client.attempts)
            first = self._observed.get(client, 0)
            self._observed[client] = len(attempts)
            new = attempts[first:]
            failed = [each for each in new if each.outcome is not AttemptOutcome.ACKNOWLEDGED]
            errors += [ClientError.from_attempt(kind, each) for each in failed]
            if kind.is_pooled:
                since = attempts[first - 1].ended + client.pause if first else attempts[0].begun
                wait = max(wait, longest_wait(new, since, client.pause))
                transaction = max(transaction, *(each.held for each in new))
        return Observation(errors, wait, transaction)

    def _await_successes(self) -> None:
        """Pooled clients also return to their own proxy, so that the next operation finds some on each."""
        since = self.clock()
        waiting = list(self.clients)
        for _ in Poll(RECOVERY_TIMEOUT, POLL_INTERVAL):
            waiting = [client for client in waiting if not self._has_recovered(client, since)]
            if not waiting:
                return
        raise NotConverged(
            f"timed out after {RECOVERY_TIMEOUT:g} s waiting for clients to succeed",
            detail=[f"{client.name}: {client.last_error}" for client in waiting],
        )

    def _has_recovered(self, client: Client, since: float) -> bool:
        if self.kinds[client] is ClientKind.LISTENER:
            return client.success_begun_after(since) is not None
        has_succeeded = client.last_success > since
        is_elsewhere = self.kinds[client].is_pooled and client.return_to_first_address()
        return has_succeeded and not is_elsewhere

    def _add(self, kind: ClientKind, first_proxy: int, create: Callable[..., Client]) -> None:
        ports = self._context().inventory.ports
        if kind.is_pooled:
            access, port = AccessPath.POOLED, ports.pgbouncer
        elif kind is ClientKind.REPORT:
            access, port = AccessPath.READS, ports.replicas
        else:
            access, port = AccessPath.DIRECT, ports.primary

        def connect(failed: int) -> Connection:
            context = self._context()
            proxies = context.inventory.proxies
            client.proxy = proxies[(first_proxy + failed) % len(proxies)].name
            connection = connect_through_proxies(context, port, first_proxy, failed)
            if kind is ClientKind.REQUEST and context.inventory.pgbouncer.max_prepared_statements:
                connection.prepare_threshold = 0
            return connection

        client = create(len(self.clients) + 1, access, connect, self.clock)
        client.name = f"{kind} {client.number}"
        self.clients.append(client)
        self.kinds[client] = kind

    def _report(self, connection: Connection) -> None:
        with suppress(RecoveryConflict):
            clients.query_slowly(connection, DUMPED_TABLE, self._mix.report)

    def _dump(self, connection: Connection) -> None:
        """`connection` selects the proxy, and has the server's version, which an upgrade changes."""
        context = self._context()
        programs = self._client_programs(connection.info.server_version // 10_000)
        route = printed_route(context.inventory, context.credentials, UriKind.DIRECT, DRILL_DATABASE)
        route = route.with_options(host=connection.info.host, port=str(connection.info.port))
        connection.close()
        dump_slowly(route, programs, (DUMPED_TABLE, TABLE), self._mix.dump)

    def _client_programs(self, major: int) -> ClientPrograms:
        if major not in self._programs:
            programs = find_client_programs(self._controller, major, ca_file_path(self._context().inventory))
            if programs is None:
                raise WorkloadError(f"pg_dump {major} is neither on this machine's PATH nor in a local image")
            self._programs[major] = programs
        return self._programs[major]
