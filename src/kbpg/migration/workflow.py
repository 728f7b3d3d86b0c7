"""The operations that a later command finishes."""

from __future__ import annotations

from kbpg.workflow import Workflow

WORKFLOWS: tuple[Workflow, ...] = ()
