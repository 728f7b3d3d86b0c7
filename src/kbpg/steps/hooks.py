"""What a capability adds to the core's steps."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from kbpg.engine.capability import HookKind, Hooks
from kbpg.engine.context import Context
from kbpg.engine.model import Stage
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.steps.resources.preflight.ports import RequiredPort

Stages = Callable[[Context], Iterable[Stage]]


@dataclass(frozen=True)
class InstallHooks(Hooks):
    """Pure functions, like the steps that call them."""

    kind = HookKind.INSTALL

    credential_requirements: Stages = lambda context: ()
    """Step 00: what must hold before a secret is saved."""
    ports: Callable[[Context, Host], Iterable[RequiredPort]] = lambda context, host: ()
    """Step 01: the ports that must be free for its services."""
    node_requirements: Stages = lambda context: ()
    """Step 02: what must hold before Patroni is started."""
    self_test_files: Callable[[], Mapping[str, bytes]] = dict
    """Step 02: the files with which the build of Patroni's image tests pgBackRest."""
    node_mounts: Callable[[Context], Iterable[str]] = lambda context: ()
    """Step 02: further mounts of Patroni's container."""
    recovery_config: Callable[[Inventory], Mapping[str, Any]] = lambda inventory: {}
    """Step 02: additions to Patroni's first configuration in disaster recovery."""
    cleanup_stages: Stages = lambda context: ()
    """Step 02, before any other SQL change: remove what restored data may still contain."""
    database_stages: Stages = lambda context: ()
    """Step 05: its objects in the databases."""


def capability_stages(context: Context, hook: Callable[[InstallHooks], Stages]) -> Iterator[Stage]:
    for hooks in context.capabilities.hooks(InstallHooks):
        yield from hook(hooks)(context)
