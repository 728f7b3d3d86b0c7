"""What a capability adds to `kbpg diagnose`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kbpg.engine.capability import HookKind, Hooks
from kbpg.engine.context import Context
from kbpg.engine.facts import FactsByHost
from kbpg.health.check import Check, CheckFunction
from kbpg.health.snapshot import Snapshot


@dataclass(frozen=True)
class DiagnosisHooks(Hooks):
    kind = HookKind.DIAGNOSIS

    checks: Sequence[Check]
    facts: Callable[[Context], FactsByHost] = lambda context: {}
    """What the checks read besides the facts of the steps and of `StatusHooks`."""
    operation_checks: Sequence[Check] = ()
    """Checks for interrupted operations. Their findings are listed before those that they may have caused."""
    is_catching_up: Callable[[Snapshot, str], bool] = lambda snapshot, host: False
    """Whether the capability is fetching archived WAL for this replica."""
    known_bugs: CheckFunction = lambda snapshot: ()
    """Adds the capability's software to the notice about known bugs. Give each observation a `subject`."""
