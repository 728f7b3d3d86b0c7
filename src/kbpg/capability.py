"""What an optional feature can add to the core. `capabilities.py` lists those that exist."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kbpg.drills.hooks import DrillHooks
    from kbpg.engine.context import Context
    from kbpg.engine.facts import Facts
    from kbpg.engine.model import Site
    from kbpg.health.diagnosis_hooks import DiagnosisHooks
    from kbpg.health.status_hooks import StatusHooks
    from kbpg.inventory.topology import SiteRole
    from kbpg.operations.hooks import OperationHooks
    from kbpg.steps.hooks import InstallHooks
    from kbpg.workflow import OpeningSession, Workflow


@dataclass(frozen=True)
class CommandEntry:
    """A command or group of commands, which `app` in `module` defines. `kbpg --help` lists it `before` a core one."""

    name: str
    module: str
    summary: str
    before: str = ""


@dataclass(frozen=True)
class StepEntry:
    """A step of `apply-all`, which the function `stages` in `module` defines."""

    number: int
    name: str
    module: str
    summary: str


class Capability:
    """A capability overrides what it needs. Each method imports its own code, so a command loads only what it uses.

    The core calls every capability, whether or not the inventory enables it: there may be something to remove.
    """

    commands: tuple[CommandEntry, ...] = ()
    steps: tuple[StepEntry, ...] = ()

    def install(self) -> InstallHooks | None:
        """Return its additions to the core's steps."""
        return None

    def operations(self) -> OperationHooks | None:
        """Return its part in the core's operations, such as `logs` and `destroy`."""
        return None

    def status(self) -> StatusHooks | None:
        """Return its part of `kbpg status`."""
        return None

    def diagnosis(self) -> DiagnosisHooks | None:
        """Return its health checks and their queries."""
        return None

    def drills(self) -> DrillHooks | None:
        """Return its drills and soak events."""
        return None

    def workflows(self) -> Sequence[Workflow]:
        """Return its operations that must not stay half-done."""
        return ()

    def serving_context(self, context: Context, facts: Facts) -> Context:
        """If it has divided the db hosts into two clusters, return the context of the one that serves clients."""
        return context

    def slot_names(self, config: Mapping[str, Any]) -> Sequence[str]:
        """Return its slots in Patroni's dynamic configuration, which the replication limits must allow for."""
        return ()

    def site_role(self, site: Site) -> SiteRole | None:
        """If it has paired the cluster with another, return its role according to the connected hosts."""
        return None

    def before_command(self, opening: OpeningSession, doing: str) -> None:
        """Raise `Refused` if this command, which writes to the cluster or its hosts, must not run."""

    def before_switchover(self, site: Site, candidate: str) -> None:
        """Raise `Refused` unless `candidate`, or any replica if it is "", can safely become the primary."""
