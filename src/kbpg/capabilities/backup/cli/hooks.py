"""A later command finishes an interrupted restore."""

from kbpg.cluster.workflow import SessionHooks, Workflow
from kbpg.services.state_file import RESTORE_STATE

HOOKS = SessionHooks(
    workflows=[Workflow("kbpg.capabilities.backup.operations.restore_resume", RESTORE_STATE)]
)
