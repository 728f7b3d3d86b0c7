"""Additions to drills and the soak test."""

from __future__ import annotations

from kbpg.drills.hooks import DrillHooks

HOOKS = DrillHooks()
