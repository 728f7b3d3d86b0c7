"""A later command finishes an interrupted restore."""

from __future__ import annotations

from kbpg.services.state_file import RESTORE_STATE
from kbpg.workflow import SessionHooks, Workflow

HOOKS = SessionHooks(
    workflows=[Workflow("kbpg.capabilities.backup.operations.restore_resume", RESTORE_STATE)]
)
