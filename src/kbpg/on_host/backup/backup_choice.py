"""Pass over damaged backups when choosing one to restore."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from kbpg.on_host.backup.catalog import SeenBackup
from kbpg.on_host.backup.file_checks import FileChecker
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.protocol import AgentError


def choose_intact_backup(sources: WalSources, choose: Callable[[], SeenBackup]) -> SeenBackup:
    """Mark what `choose` returns as incomplete, until it returns a backup that has its files, or insists on one."""
    checkers = {repo.number: FileChecker(repo) for repo in sources.repos}
    while True:
        backup = choose()
        if backup.incomplete:
            return backup
        problem = None
        with suppress(AgentError):  # a check that cannot run must not prevent a restore
            problem = checkers[backup.repository].check_backup(backup)
        if problem is None:
            return backup
        pass_over(sources, backup, problem)


def pass_over(sources: WalSources, backup: SeenBackup, problem: str) -> None:
    marked = replace(backup, incomplete=problem)
    sources.catalog.backups = [marked if each == backup else each for each in sources.catalog.backups]
    sources.errors.append(f"backup {backup.label} in repository {backup.repository}: {problem}")
