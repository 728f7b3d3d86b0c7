"""The promises about backups and the WAL archive, from the verdicts that the primary's backup agent has stored."""

import re
from collections.abc import Iterator
from dataclasses import replace

from kbpg.capabilities.backup.services.backup_state import BackupState
from kbpg.cluster.assessment.promises import Outcome, Promise, Verification
from kbpg.on_host.backup.verdict import BACKUPS, LAST_SEGMENT, Verdict

MAX_AGES = {BACKUPS: 3600.0, LAST_SEGMENT: 600.0}
"""Seconds for which a verdict counts."""
REPAIR = "{kbpg} backup repair --yes"
NEEDS_REPAIR = re.compile(
    r"\.info (and its copy|is missing)|missing stanza data|directory not empty"
    r"|have disappeared|Permission denied|another key"
)
"""Errors about lost info files and file permissions, which may also prevent a new backup."""


def verifications(host: str, repositories: int, state: BackupState | None) -> Iterator[Verification]:
    unverified = {
        BACKUPS: Verification(Promise.RESTORE, host, "backups", Outcome.UNKNOWN),
        LAST_SEGMENT: Verification(Promise.RECORDING, host, "WAL archive", Outcome.UNKNOWN),
    }
    verdicts = {(each.subject, each.repository): each for each in state.verdicts} if state else {}
    for subject, unknown in unverified.items():
        for number in range(1, repositories + 1):
            if state and (verdict := verdicts.get((subject, number))):
                yield _judge(replace(unknown, age=abs(state.now - verdict.time)), verdict)
            else:
                yield replace(unknown, detail=f"the backup agent has not verified repository {number} yet")


def _judge(unknown: Verification, verdict: Verdict) -> Verification:
    place = f"repository {verdict.repository}"
    if unknown.age > MAX_AGES[verdict.subject]:
        return replace(unknown, detail=f"the backup agent has not verified {place} recently")
    if verdict.obstacle:
        return replace(unknown, detail=f"{place}: {verdict.obstacle}")
    if verdict.problem:
        detail = f"{place}: {verdict.problem}"
        return replace(unknown, outcome=Outcome.FAILED, detail=detail, remedy=_remedy(verdict))
    return replace(unknown, outcome=Outcome.OK)


def _remedy(verdict: Verdict) -> str:
    if verdict.subject == LAST_SEGMENT:
        return "undo any change of archive_command or archive_library, then {kbpg} backup"
    return REPAIR if NEEDS_REPAIR.search(verdict.problem or "") else "{kbpg} backup --full"
