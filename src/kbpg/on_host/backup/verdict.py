"""The result of verifying a repository. It is stored on hosts, so a new field needs a default."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from kbpg.on_host.backup.catalog import SeenBackup

BACKUPS = "backups"
LAST_SEGMENT = "last-segment"


@dataclass(frozen=True)
class Verdict:
    """The result of verifying a repository's `BACKUPS` or its `LAST_SEGMENT`, at a Unix `time`.

    `problem` is why that failed, and `obstacle` why it could not run. `incomplete` has the problem of each backup
    with damaged files, by label, even if a newer backup has replaced it.
    """

    subject: str
    repository: int
    time: float
    problem: str | None = None
    obstacle: str | None = None
    incomplete: Mapping[str, str] = field(default_factory=dict)
    damaged_segments: Sequence[str] = ()

    def mark(self, backups: Iterable[SeenBackup]) -> list[SeenBackup]:
        return [
            replace(each, incomplete=self.incomplete[each.label])
            if each.repository == self.repository and each.label in self.incomplete
            else each
            for each in backups
        ]
