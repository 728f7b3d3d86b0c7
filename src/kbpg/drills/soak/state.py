"""The state of a running soak test, and the type of the events that change it."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random
from typing import Any

from kbpg.credentials.model import Credentials
from kbpg.drills.observer import DrillCluster
from kbpg.drills.soak.clients import Clients
from kbpg.drills.soak.faults import Faults
from kbpg.drills.soak.ledger import Cutover, Ledger
from kbpg.drills.workloads.impact import Impact
from kbpg.drills.workloads.mixed import Mix
from kbpg.engine.context import Context
from kbpg.inventory.model import Inventory


@dataclass
class LaggingPromotions:
    """How many rounds tried to move the primary while a replica lacked acknowledged commits, and moved it there."""

    tried: int = 0
    moved: int = 0


@dataclass
class Soak:
    """`kbpg` runs a command and returns its JSON output; `read_context` reads the credentials again."""

    drill_cluster: DrillCluster
    faults: Faults
    kbpg: Callable[..., Any]
    read_context: Callable[[], Context]

    def __post_init__(self) -> None:
        self.clients = Clients(lambda: self.drill_cluster.context, self.drill_cluster.controller, Mix())
        self.start = 0.0
        """The earliest recovery target. Like all times here, by the server's clock."""
        self.old_gaps: set[str] = set()
        """The first segment of each gap that the archive had before the test."""
        self.cutovers: list[Cutover] = []
        self.undo_host = ""
        """The host with the data that the last cutover replaced."""
        self.revoked: list[tuple[float, Credentials]] = []
        """When each password rotation began, and the credentials until then."""
        self.replayed: list[tuple[float, float]] = []
        """The periods of upgrades, in which the archive has each commit later than its client saw it."""
        self.outage_end: float | None = None
        self.rebooted: set[str] = set()
        """The hosts that the current event has rebooted. Each may be a proxy too."""
        self.lagging_promotions = LaggingPromotions()

    def server_time_after_commits(self) -> float:
        """Return the server's time, once every client has committed again. Raises `NotConverged`."""
        return self.clients.await_commits().at

    def ledger(self) -> Ledger:
        return Ledger(self.clients.commits(), self.cutovers, self.replayed)

    def reload_credentials(self) -> None:
        """Use the passwords and certificates that a command has written."""
        self.drill_cluster = replace(self.drill_cluster, context=self.read_context())


SkipReason = Callable[[Inventory, bool], str]
"""Is given the inventory and whether it is a lab's, and returns why an event cannot run there, or ""."""


def _never_skip(inventory: Inventory, lab: bool) -> str:
    return ""


def only_in_lab(reason: str) -> SkipReason:
    return lambda inventory, lab: "" if lab else reason


def skip_reason_without_logical_wal(inventory: Inventory) -> str:
    logical = inventory.postgresql.parameters.get("wal_level") == "logical"
    return "" if logical else "the inventory does not set wal_level: logical"


@dataclass(frozen=True)
class Event:
    """A fault or an operation. `run` returns a short description of what it did.

    `count`: how often it occurs in each round. `needs_healthy`: it always waits for a healthy cluster.
    `needs_repository`: it is never scheduled during an outage. `before`: as for a `Drill`.
    `impact`: which client errors do not fail the test.
    """

    name: str
    run: Callable[[Soak, Random], str]
    count: int = 1
    needs_healthy: bool = False
    needs_repository: bool = False
    unavailable: SkipReason = _never_skip
    before: str = ""
    impact: Impact = Impact.NONE

    @classmethod
    def without_faults(
        cls,
        name: str,
        run: Callable[[Soak, Random], str],
        skip: SkipReason = _never_skip,
        before: str = "",
        impact: Impact = Impact.NONE,
    ) -> Event:
        """Return an event that needs both a healthy cluster and the repository."""
        return cls(
            name,
            run,
            needs_healthy=True,
            needs_repository=True,
            unavailable=skip,
            before=before,
            impact=impact,
        )
