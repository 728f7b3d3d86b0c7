"""The operations that a later command finishes."""

from __future__ import annotations

from kbpg.services.state_file import RESTORE_STATE
from kbpg.workflow import Workflow

WORKFLOWS = (Workflow("kbpg.backup.operations.restore_resume", RESTORE_STATE),)
