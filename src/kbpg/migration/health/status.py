"""Additions to `kbpg status`."""

from __future__ import annotations

from kbpg.health.status_hooks import StatusHooks

STATUS = StatusHooks()
