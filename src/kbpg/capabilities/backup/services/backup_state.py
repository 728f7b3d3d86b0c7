"""The state files that the backup agent writes on each db host."""

import json
import math
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from kbpg.capabilities.backup.services.pgbackrest import AGENT_SETTINGS_FILE, Stanza, parse_stanzas
from kbpg.common.units import DAY
from kbpg.engine.facts import UNEXPECTED_RESPONSE, NotKnown, ShellFact
from kbpg.engine.transport.host import Output
from kbpg.on_host.backup.catalog import SeenBackup
from kbpg.on_host.backup.space import SpaceRecord
from kbpg.on_host.backup.verdict import Verdict
from kbpg.on_host.codec import from_json
from kbpg.services.files import NOT_FOUND_STATUS
from kbpg.services.layout import Layout

STALE_AFTER = 300
"""Seconds after which archive.json is ignored. An unresponsive repository can block the agent for two minutes."""
DISCARDED_PERIOD = 86400
"""Seconds over which the agent counts discarded segments."""

_SEPARATOR = "kbpg-next"


@dataclass(frozen=True)
class ArchiveGap:
    """WAL segments missing from a repository; `covered` if a later backup exists."""

    repository: int
    first: str
    last: str
    covered: bool

    def __str__(self) -> str:
        segments = self.first if self.first == self.last else f"{self.first} to {self.last}"
        return f"repository {self.repository} is missing WAL {segments}"


@dataclass(frozen=True)
class ArchiveConflict:
    """A segment of the current timeline that a repository already holds with different contents."""

    repository: int
    segment: str

    def __str__(self) -> str:
        return f"repository {self.repository} has a different WAL segment {self.segment}"


@dataclass(frozen=True)
class ArchiveState:
    """The contents of archive.json. `spooled` files await upload outside pg_wal; `oldest_spooled` is in seconds."""

    conflicts: tuple[ArchiveConflict, ...] = ()
    errors: tuple[str, ...] = ()
    spooled: int = 0
    oldest_spooled: float = 0.0
    discarded: int = 0
    catching_up: bool = False

    @property
    def is_discarding_wal(self) -> bool:
        """Whether WAL was discarded and a repository still fails. PostgreSQL counts such WAL as archived."""
        return bool(self.discarded and self.errors)


@dataclass(frozen=True)
class FailedRestoreTest:
    """A restore test that could not finish, through no fault of the backup."""

    at: datetime
    error: str


@dataclass(frozen=True)
class BackupState:
    """What the agent on a db host last reported. Only the primary reports `gaps`, `corrupt` and `backup_error`.

    `error` is why it could not read the repositories, `configuration` the digest of the files it used.
    `configured_for` is the age of the agent's settings in seconds, and `now` the host's Unix time.
    """

    at: datetime
    leads: bool
    error: str
    stanza: str
    stanzas: Sequence[Stanza] = ()
    configuration: str = ""
    gaps: tuple[ArchiveGap, ...] = ()
    corrupt: tuple[str, ...] = ()
    backup_error: str = ""
    archive: ArchiveState = field(default_factory=ArchiveState)
    failed_test: FailedRestoreTest | None = None
    restored_copy: bool = False
    configured_for: float | None = None
    verdicts: tuple[Verdict, ...] = ()
    now: float = 0.0
    space: Mapping[int, SpaceRecord] = field(default_factory=dict)

    @property
    def own_stanza(self) -> Stanza:
        """This cluster's stanza; empty until it is created."""
        own = next((each for each in self.stanzas if each.name == self.stanza), Stanza(self.stanza))
        return own.with_verdicts(self.verdicts)

    def is_wal_continuous_since(self, backup: SeenBackup) -> bool:
        """Return whether the backup's repository is known to have no gap from that backup on."""
        gaps = [gap for gap in self.gaps if gap.repository == backup.repository]
        return self.leads and all(gap.covered and gap.last < backup.start_segment for gap in gaps)


@dataclass(frozen=True)
class BackupStateFact(ShellFact[BackupState | None]):
    """The agent's state below `base`; None until it has written state.json."""

    base: str
    live = True

    @property
    def script(self) -> str:
        """Print the state files and the host's time, so that ages do not depend on the controller's clock."""
        paths = Layout(self.base)
        directory = shlex.quote(paths.backup_config_dir)
        sections = (
            f"cat {directory}/state/state.json",
            f"cat {directory}/state/archive.json 2>/dev/null",
            f"cat {directory}/state/restore-test.json 2>/dev/null",
            "date +%s",
            f"stat -c %Y {directory}/{AGENT_SETTINGS_FILE} 2>/dev/null",
            f"[ ! -d {shlex.quote(paths.restored_copy_dir)} ] || echo yes",
            f"grep -sh '' {directory}/state/verified-*.json {directory}/state/space-*.json; true",
        )
        read = f"; printf '\\n{_SEPARATOR}\\n'; ".join(sections)
        return f"[ -e {directory}/state/state.json ] || exit {NOT_FOUND_STATUS}; {read}"

    def parse(self, output: Output) -> BackupState | None:
        """Raises `NotKnown` if state.json is malformed; the other files are optional."""
        if output.status == NOT_FOUND_STATUS:
            return None
        try:
            state, archive, restore_test, now, configured, copy, records = output.stdout.split(
                f"\n{_SEPARATOR}"
            )
            found = json.loads(state)
            return BackupState(
                datetime.fromisoformat(found["at"]),
                bool(found["leads"]),
                str(found["error"]),
                str(found["stanza"]),
                parse_stanzas(found["info"]),
                str(found.get("configuration", "")),
                gaps=tuple(from_json(ArchiveGap, gap) for gap in found.get("gaps") or ()),
                corrupt=tuple(map(str, found.get("corrupt") or ())),
                backup_error=str(found.get("backup_error") or ""),
                archive=_parse_archive_state(archive, int(now)),
                failed_test=_parse_failed_restore_test(restore_test),
                restored_copy=bool(copy.strip()),
                configured_for=abs(int(now) - int(configured)) if configured.strip() else None,
                verdicts=tuple(_parse_verdicts(records, found)),
                now=float(int(now)),
                space={each.disk: each for each in _parse_space_records(records, int(now))},
            )
        except UNEXPECTED_RESPONSE as error:
            raise NotKnown(f"could not read the backup state file: {error}") from None


def _parse_verdicts(text: str, state: Mapping[str, Any]) -> Iterator[Verdict]:
    """Yield those on the current cluster and repositories."""
    for line in text.splitlines():
        with suppress(*UNEXPECTED_RESPONSE):
            record = json.loads(line)
            verdict = from_json(Verdict, record["verdict"])
            if math.isfinite(verdict.time) and all(
                record[key] == state[key] for key in ("stanza", "configuration")
            ):
                yield verdict


def _parse_space_records(text: str, now: int) -> Iterator[SpaceRecord]:
    """Yield those of the last day: nothing is measured during a restore test."""
    for line in text.splitlines():
        with suppress(*UNEXPECTED_RESPONSE):
            record = from_json(SpaceRecord, json.loads(line))
            sizes = (record.sample.used, record.sample.needed, record.sample.free or 0, *record.daily_demand)
            if abs(now - record.time) < DAY and all(size.bit_length() < 64 for size in sizes):
                yield record


def _parse_archive_state(text: str, now: int) -> ArchiveState:
    try:
        found = json.loads(text)
        age = now - datetime.fromisoformat(found["at"]).timestamp()
        discarded = int(found.get("discarded") or 0) if age < DISCARDED_PERIOD else 0
        if age > STALE_AFTER:
            return ArchiveState(discarded=discarded)
        conflicts, errors = found.get("conflicts") or (), found.get("errors") or {}
        return ArchiveState(
            tuple(ArchiveConflict(int(each["repository"]), str(each["segment"])) for each in conflicts),
            tuple(f"repository {number}: {error}" for number, error in errors.items() if error),
            int(found.get("spooled") or 0),
            float(found.get("oldest_spooled") or 0),
            discarded,
            bool(found.get("catching_up")),
        )
    except UNEXPECTED_RESPONSE:
        return ArchiveState()


def _parse_failed_restore_test(text: str) -> FailedRestoreTest | None:
    try:
        found = json.loads(text)
        at = datetime.fromisoformat(found["at"]).astimezone(UTC)
        return FailedRestoreTest(at, str(found["error"])) if found["error"] else None
    except UNEXPECTED_RESPONSE:
        return None
