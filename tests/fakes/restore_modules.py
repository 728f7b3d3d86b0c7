"""Replace a function for all modules of a restore."""

from kbpg.capabilities.backup.operations import (
    restore,
    restore_copy,
    restore_finish,
    restore_resume,
    restore_rollback,
    restore_undo,
)
from kbpg.capabilities.backup.services import agent


def patch_restore(monkeypatch, name, replacement):
    modules = (agent, restore, restore_copy, restore_finish, restore_resume, restore_rollback, restore_undo)
    users = [module for module in modules if hasattr(module, name)]
    assert users, f"no module of a restore uses {name}"
    for module in users:
        monkeypatch.setattr(module, name, replacement)
