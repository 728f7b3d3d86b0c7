"""One maintenance run: the checks before each piece of work, and its record on the hosts."""

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from kbpg.capabilities.maintenance import readiness
from kbpg.capabilities.maintenance.state import (
    MAINTENANCE_STATE,
    MaintenanceState,
    RunRecord,
    newest_state,
    write_state,
)
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.session import Session
from kbpg.cli.session_setup import open_session_with_spinner
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import HostError, KbpgError, LongTransactions, Refused
from kbpg.common.local import format_kbpg_command
from kbpg.common.parallel import parallel_map
from kbpg.common.wait import Poll
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Interruption
from kbpg.engine.needs import Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Writer
from kbpg.health.batch import query_hosts
from kbpg.health.slowness import DIAGNOSIS_TIMEOUTS
from kbpg.inventory.maintenance import Maintenance, Window

COMMAND = "maintenance run"
SETTLE_SECONDS = 60.0
"""How long a passing problem may last, such as replication lag after the previous restart."""

CHECK_NEEDS = Needs(Access.PLAN, runs_despite={Situation.UNREACHABLE_HOST, Situation.UPGRADE})
WORK_NEEDS = Needs(Access.CONFIGURE, runs_despite={Situation.STANDBY_SITE}, effects={Effect.PAUSES_CLIENTS})

InventoryCheck = Callable[[Session], None]


class Postponed(Refused):
    """Work was not started, so it is safe to try again."""


class ContainedFailure(KbpgError):
    """A task failed but left nothing half done, so the later tasks may run."""


@contextmanager
def postponing_on_error() -> Iterator[None]:
    try:
        yield
    except KbpgError as error:
        raise Postponed(error.message, detail=error.detail, hint=error.hint) from error


def read_state(session: Session) -> MaintenanceState:
    """Raises `KbpgError` if no reachable host has one."""
    if not session.hosts:
        raise KbpgError("no host is reachable")
    queries = dict.fromkeys(session.hosts, (MAINTENANCE_STATE.fact(session.context),))
    facts = query_hosts(session.hosts, queries, late=DIAGNOSIS_TIMEOUTS)
    if state := newest_state(session.context, facts, session.hosts):
        return state
    raise Refused(
        "the maintenance window has not been applied to the hosts",
        hint=format_kbpg_command(session.context.inventory.path, "apply-all"),
    )


@dataclass
class WindowRun:
    """`window` is None with `--now`. `schedule` is the one that the hosts have."""

    options: Options
    console: Console
    schedule: Maintenance
    window: Window | None
    record: RunRecord
    stop_requested: bool = False

    @contextmanager
    def locked_session(
        self, check_inventory: InventoryCheck = readiness.require_applied_inventory
    ) -> Iterator[Session]:
        """Lock the hosts if work may start, or raise `Postponed`.

        An unhealthy cluster is not locked, because someone may be about to repair it.
        """
        self.require_time()
        with self.checking_session(check_inventory) as reading:
            self.require_ready(reading)
        with self.working_session(check_inventory) as session:
            yield session

    @contextmanager
    def checking_session(
        self, check_inventory: InventoryCheck = readiness.require_applied_inventory
    ) -> Iterator[Session]:
        """It has no lock, and every error in it becomes `Postponed`."""
        with (
            postponing_on_error(),
            open_session_with_spinner(self.options, self.console, COMMAND, CHECK_NEEDS) as session,
        ):
            check_inventory(session)
            yield session

    @contextmanager
    def working_session(
        self, check_inventory: InventoryCheck = readiness.require_applied_inventory
    ) -> Iterator[Session]:
        """Lock the hosts, whatever the cluster's health. Raises `Postponed`."""
        with ExitStack() as stack:
            with postponing_on_error():
                session = stack.enter_context(
                    open_session_with_spinner(self.options, self.console, COMMAND, WORK_NEEDS)
                )
                check_inventory(session)  # each session reads the file again
            yield session

    def begin_change(self, session: Session) -> None:
        """Call this last before a change. Raises `Postponed`."""
        with postponing_on_error():
            readiness.require_empty_plan(session)
            self.require_time()
            self.save(session)

    def require_ready(self, session: Session) -> None:
        readiness.require_no_other_operation(session, self.options)
        readiness.require_healthy(session, 0 if session.unreachable else SETTLE_SECONDS, self.heed_stop)
        self.require_time()

    def heed_stop(self) -> None:
        if self.stop_requested:
            raise Postponed("kbpg received a signal to stop")

    def require_time(self) -> None:
        self.heed_stop()
        if self.window and datetime.now(UTC) >= self.window.cutoff:
            raise Postponed(
                f"too little time is left in the window, which ends {self.schedule.format_time(self.window.end)}",
                hint="if this happens again, raise maintenance.duration",
            )

    def await_short_transactions(self, refusal: LongTransactions) -> bool:
        """Wait without the lock, and return whether they have ended while the window still has time."""
        if self.window is None:
            return False
        self.console.log([Line(text, Style.WARNING) for text in (refusal.message, *refusal.detail)])
        self.console.log_line(f"trying again until {self.schedule.format_time(self.window.cutoff)}")
        with suppress(Postponed):
            for _ in Poll(math.inf, readiness.HEALTH_INTERVAL):
                self.require_time()
                if self._has_only_short_transactions():
                    return True
        return False

    def _has_only_short_transactions(self) -> bool:
        with suppress(Postponed), self.checking_session() as session:
            runtime = make_cluster_runtime(session.context, session.hosts, session.controller)
            everything = replace(Interruption.of_proxies(session.context.proxy_names), primary=True)
            require_short_transactions(replace(runtime, heed=self.heed_stop), everything)
            return True
        return False

    def verify_health(self) -> None:
        """Raises `KbpgError`, which fails the run, if the cluster is not healthy after a change."""
        with open_session_with_spinner(self.options, self.console, COMMAND, CHECK_NEEDS) as session:
            readiness.require_healthy(session, SETTLE_SECONDS)

    def save(self, session: Session) -> None:
        """Store the record on the session's hosts. Raises `KbpgError` if none of them accepts it."""
        state = MaintenanceState.create(self.schedule, self.record, datetime.now(UTC))

        def write(host: Writer) -> bool:
            try:
                write_state(session.context, host, state)
            except HostError as error:
                self.console.log_line(f"warning: could not record this run on {error.message}", Style.WARNING)
                return False
            return True

        if not any(parallel_map(write, session.hosts.values())):
            raise KbpgError("could not record this run on any host")
