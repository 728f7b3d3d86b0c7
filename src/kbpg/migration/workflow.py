"""The operations that a later command finishes."""

from __future__ import annotations

from kbpg.services.state_file import UPGRADE_STATE
from kbpg.workflow import Workflow

WORKFLOWS = (Workflow("kbpg.migration.operations.cutover", UPGRADE_STATE),)
