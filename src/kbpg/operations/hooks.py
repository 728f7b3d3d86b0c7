"""What a capability adds to the core's operations."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class OperationHooks:
    """The result of `Capability.operations`."""
