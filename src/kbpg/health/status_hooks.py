"""What a capability adds to `kbpg status`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class StatusHooks:
    """The result of `Capability.status`."""
