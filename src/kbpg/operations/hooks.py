"""What a capability adds to the core's operations."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from kbpg.common.secret import Secret
from kbpg.engine.capability import HookKind, Hooks
from kbpg.engine.facts import Fact
from kbpg.engine.model import Runtime
from kbpg.inventory.model import Inventory


@dataclass(frozen=True)
class SiteIdentity:
    """One of two sites, and what its nodes report. `is_dispensable`: the other site is seen to serve without it."""

    name: str
    role: str
    remark: str
    is_dispensable: bool


@dataclass(frozen=True)
class Recovery:
    """What an operation in progress adds to a command that provides a primary, which then works on `runtime`.

    With a `loss`, it takes over from a cluster that may have more commits, which needs the user's consent. `begin`
    precedes the first change, and `finish` follows the promotion.
    """

    runtime: Runtime
    loss: str | None = None
    begin: Callable[[], None] = lambda: None
    finish: Callable[[], None] = lambda: None
    next_step: str | None = None


PlanRecovery = Callable[[Runtime], Recovery | None]


@dataclass(frozen=True)
class OperationHooks(Hooks):
    kind = HookKind.OPERATION

    secret_facts: Callable[[Inventory], Iterable[Fact[Mapping[str, Secret]]]] = lambda inventory: ()
    """The queries for its secrets on a db host, which return them by their names in the credentials file."""
    site_identity: Callable[[Runtime], SiteIdentity | None] = lambda runtime: None
    reinitialize_from_backup: Callable[[Runtime, str], str] | None = None
    """Replaces the data of this replica, and returns a summary."""
    for_site_promotion: PlanRecovery = lambda runtime: None
    for_store_rebuild: PlanRecovery = lambda runtime: None


def plan_recovery(runtime: Runtime, select: Callable[[OperationHooks], PlanRecovery]) -> Recovery:
    found = (select(hooks)(runtime) for hooks in runtime.context.capabilities.hooks(OperationHooks))
    return next(filter(None, found), Recovery(runtime))
