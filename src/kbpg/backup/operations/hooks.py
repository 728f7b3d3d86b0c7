"""Additions to the core's operations."""

from __future__ import annotations

from kbpg.operations.hooks import OperationHooks

HOOKS = OperationHooks()
