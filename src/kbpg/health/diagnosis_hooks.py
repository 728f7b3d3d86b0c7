"""What a capability adds to `kbpg diagnose`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class DiagnosisHooks:
    """The result of `Capability.diagnosis`."""
