"""The soak test's mixed workload, for lab tests and benchmarks. It runs in the drill database.

with mixed_traffic(cluster) as traffic:
    cluster.json("restart")
    seen = traffic.check(Impact.SESSIONS)
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from tests.lab.faults import psql
from tests.lab.harness import Lab

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.session import read_context
from kbpg.drills import database
from kbpg.drills.soak.clients import Clients
from kbpg.drills.soak.ledger import Cutover, Ledger
from kbpg.drills.workload import TABLE
from kbpg.drills.workloads.impact import Impact, Observation
from kbpg.drills.workloads.mixed import Mix, create_dumped_table
from kbpg.engine.options import Options
from kbpg.engine.transport.controller import LocalHost
from kbpg.inventory.types import DRILL_DATABASE

WAIT_MARGIN = 5.0
"""Seconds by which the wait of pooled clients may exceed the longest transaction."""


class Traffic:
    """The clients, and the ledger of their commits."""

    def __init__(self, lab: Lab, mix: Mix) -> None:
        self._lab = lab
        self._cutovers = list[Cutover]()
        self.reload()
        self.clients = Clients(lambda: self._context, LocalHost(), mix)

    def reload(self) -> None:
        """Give the clients the current inventory and password."""
        options = Options(capabilities=CAPABILITIES, chosen=self._lab.inventory)
        self._context, _ = read_context(options, credentials_exist=True)

    def observe(self) -> Observation:
        """Wait until every client works, and return what they saw since the last call."""
        self.reload()
        return self.clients.observe()

    def check(self, impact: Impact = Impact.NONE, reconnecting: Collection[str] = ()) -> Observation:
        """Observe, and fail on an unannounced error. Pooled clients may lose their connection to `reconnecting`."""
        seen = self.observe()
        print(seen)
        errors = seen.unannounced_errors(impact, reconnecting)
        assert not errors, errors
        return seen

    def server_time(self) -> float:
        """Return a recovery target for `restoring` and `format_timestamp`."""
        return self.clients.await_commits().at

    @contextmanager
    def restoring(self, target: float | None) -> Iterator[None]:
        """The block restores the whole cluster to `target`, or with None undoes the last restore."""
        before = self.clients.await_commits()
        yield
        self._cutovers.append(Cutover(before.at, before.timeline, target))

    @property
    def acknowledged(self) -> int:
        return sum(commit.timeline is not None for commit in self.clients.commits())

    def row_mismatches(self) -> list[str]:
        """Return the lost, extra and duplicate rows."""
        since = self.server_time()
        with self._lab.connect(self._lab.proxies[0], 6432, dbname=DRILL_DATABASE) as connection:
            rows = connection.execute(f"select client, n from {TABLE}").fetchall()  # noqa: S608
        until = self.server_time()
        return Ledger(self.clients.commits(), self._cutovers).mismatches(rows, since, until)


def execute_on_primary(lab: Lab, name: str, *statements) -> None:
    for statement in statements:
        text = statement if isinstance(statement, str) else statement.as_string()
        psql(lab, lab.leader(), text, name)


@contextmanager
def running_traffic(lab: Lab, mix: Mix, *, drop_database: bool = True) -> Iterator[Traffic]:
    """Enter the block once every client works. After an exception, the drill database is kept."""
    user = lab.credentials["POSTGRES_APP_USER"]
    execute_on_primary(lab, "postgres", *database.recreate_database(user))
    execute_on_primary(lab, DRILL_DATABASE, *database.recreate_table(user), *create_dumped_table(user))
    traffic = Traffic(lab, mix)
    traffic.clients.start()
    try:
        traffic.clients.observe()  # also forgets the reports that began before their table was replicated
        yield traffic
    finally:
        traffic.clients.stop()
    if drop_database:
        execute_on_primary(lab, "postgres", f"drop database {DRILL_DATABASE} with (force)")


@contextmanager
def mixed_traffic(lab: Lab, *, drop_database: bool = True, **mix) -> Iterator[Traffic]:
    """Afterwards every client must work, and the rows must match the acknowledged commits. `mix` is as for `Mix`."""
    with running_traffic(lab, Mix(**mix), drop_database=drop_database) as traffic:
        assert not traffic.clients.skipped, traffic.clients.skipped
        yield traffic
        traffic.observe()
        mismatches = traffic.row_mismatches()
        assert not mismatches, mismatches
