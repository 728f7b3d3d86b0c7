"""What a capability adds to a switchover."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kbpg.engine.capability import HookKind, Hooks
from kbpg.engine.model import Runtime


@dataclass(frozen=True)
class SwitchoverHooks(Hooks):
    kind = HookKind.SWITCHOVER

    before_switchover: Callable[[Runtime, str], None]
    """Raises `Refused` unless the candidate, or any replica if it is "", can safely become the primary."""
