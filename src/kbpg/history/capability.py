"""Query history."""

from __future__ import annotations

from kbpg.engine.capability import Capability

HISTORY = Capability()
