"""What a capability adds to drills and the soak test."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class DrillHooks:
    """The result of `Capability.drills`."""
