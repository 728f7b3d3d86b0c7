"""The backup agent's requests and replies.

kbpg also calls agents that an older version installed, and jobs are stored in state files. So commands and fields
keep their names, and a new field needs a default. templates/host/cutover-guard.sh also runs some commands.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from kbpg.on_host.backup.planner import RecoveryPlan, Target
from kbpg.on_host.backup.verdict import Verdict
from kbpg.on_host.protocol import Reply, Request

LONG_TIMEOUT = 7 * 86400.0
"""Seconds for a command whose duration depends on the size of the data."""
REQUESTED = "requested"
RUNNING = "running"
DONE = "done"
FAILED = "failed"
INTERRUPTED = "interrupted"
NO_BACKUP_YET = "there is no backup yet"
InfoKind = Literal["archive", "backup"]


class BackupRequest(Request[Reply]):
    timeout = 180.0


class JobRequest(Request[Reply]):
    """Work in a detached process, which `StartJob` begins. `command` is the job's name."""


# --- The service and its jobs ---


@dataclass(frozen=True)
class Serve(BackupRequest[None]):
    """Run `all` periodic tasks, only the `backups`, or the `rest`."""

    command = "serve"
    arguments = ("part",)

    part: str = "all"


@dataclass(frozen=True)
class Selection:
    """What to restore: `part` is SCHEMA.TABLE, a schema, or "" for all of `database`.

    `target` names the new schema, or the new database.
    """

    database: str
    part: str
    target: str


@dataclass(frozen=True)
class JobState:
    """A job's state file, which was last written `at`. `status` is None if there is no job.

    `request` and `result` are a `JobRequest` and its reply, as JSON. `selection` was renamed in a restore job's copy.
    """

    status: str | None = None
    request: object = None
    started: float = 0.0
    finished: float | None = None
    at: str | None = None
    phase: str | None = None
    percent: float = 0.0
    result: object = None
    error: str | None = None
    selection: Selection | None = None


@dataclass(frozen=True)
class StartJob(BackupRequest[JobState]):
    """Start a job unless it is running with the same request, and wait a few seconds for it."""

    command = "start-job"
    arguments = ("name",)

    name: str
    request: object


@dataclass(frozen=True)
class WaitForJob(BackupRequest[JobState]):
    command = "wait-job"
    arguments = ("name",)

    name: str


@dataclass(frozen=True)
class RunJob(BackupRequest[None]):
    """The job's own process, which the agent starts."""

    command = "run-job"
    arguments = ("name",)

    name: str


# --- Backups and the archive ---


@dataclass(frozen=True)
class BackupListing:
    """`info` is pgBackRest's own JSON. `window` and `gaps` are as in docs/json.md."""

    stanza: str
    info: list[dict[str, Any]]
    spooled: int
    window: Sequence[Mapping[str, str | None]]
    gaps: Sequence[Mapping[str, str | None]]
    verdicts: Sequence[Verdict] = ()


class ListBackups(BackupRequest[BackupListing]):
    command = "info"
    timeout = 3600.0


@dataclass(frozen=True)
class ListPastBackups(BackupRequest[BackupListing]):
    command = "past-info"
    arguments = ("repository_time",)
    timeout = 3600.0

    repository_time: str


@dataclass(frozen=True)
class BackupTaken:
    """`backup` is pgBackRest's own JSON. `corrupt` are the relations with invalid page checksums."""

    backup: dict[str, Any]
    corrupt: list[str]


@dataclass(frozen=True)
class TakeBackup(JobRequest[BackupTaken]):
    """`type` is `full` or `incr`."""

    command = "backup"

    type: str


@dataclass(frozen=True)
class RestoreTest(JobRequest[Mapping[str, object]]):
    """Test the newest backup, by default of any repository. The reply is the annotation that the backup gets."""

    command = "test"

    repository: int | None = None


class CheckArchiving(BackupRequest[None]):
    command = "check"
    timeout = 600.0


@dataclass(frozen=True)
class Expire(BackupRequest[list[str]]):
    """Return the labels of the expired backups. If `keep_full` is 0, the retention policy applies."""

    command = "expire"
    arguments = ("keep_full",)
    timeout = LONG_TIMEOUT

    keep_full: int


@dataclass(frozen=True)
class RecordPredecessor(BackupRequest[None]):
    command = "record-predecessor"
    arguments = ("identifier",)
    timeout = 600.0

    identifier: str


@dataclass(frozen=True)
class ArchiveRepair:
    """The `segments` that are being replaced, and the paths that kbpg must delete on the repository server."""

    segments: list[str]
    on_server: list[str]


class RepairArchive(BackupRequest[ArchiveRepair]):
    command = "repair"
    timeout = 3600.0


@dataclass(frozen=True)
class LostInfoFile:
    """`content` is that of the state file `copy_name`, in Base64; empty if this host has no copy."""

    repository: int
    stanza: str
    kind: InfoKind
    copy_name: str
    content: str


@dataclass(frozen=True)
class FindLostInfoFiles(BackupRequest[list[LostInfoFile]]):
    command = "find-lost-info"
    arguments = ("repository",)

    repository: int


class FlushWal(BackupRequest[None]):
    command = "flush"
    timeout = LONG_TIMEOUT


@dataclass(frozen=True)
class ArchiveComparison:
    """`missing` is the last archived segment, if it was not replayed. `errors` are those of the repositories."""

    missing: str | None
    errors: list[str]
    gap: str | None = None
    """An earlier segment that replay needs next, and that no repository has."""


@dataclass(frozen=True)
class CompareWithArchive(BackupRequest[ArchiveComparison]):
    command = "compare-with-archive"
    arguments = ("replayed_lsn",)

    replayed_lsn: int


# --- Planning a restore ---


@dataclass(frozen=True)
class ListClusters(BackupRequest[dict[str, str]]):
    """Return when each cluster of this name was last backed up, by system identifier."""

    command = "clusters"

    repository_time: str | None = None


@dataclass(frozen=True)
class IsArchiving(BackupRequest[bool]):
    command = "is-archiving"
    arguments = ("stanza",)
    timeout = 3600.0

    stanza: str


class WalEnd(NamedTuple):
    timeline: int
    lsn: int


class FindEndOfWal(BackupRequest[WalEnd]):
    command = "end-of-wal"
    timeout = LONG_TIMEOUT


@dataclass(frozen=True)
class LatestCommit:
    """A commit that the primary has just made. It then ended the WAL `segment`, at the LSN `switched`."""

    timeline: int
    lsn: int
    time: str
    switched: int
    segment: str


@dataclass(frozen=True, kw_only=True)
class RestoreGoal:
    """A restore to `target`, which the user wrote as `text`.

    `now` is None without a primary, and `stanza` if it is this cluster's. `replica` is a delayed replica to start
    from, with `use_archive` if it lacks the latest WAL.
    """

    text: str
    target: Target
    now: LatestCommit | None = None
    stanza: str | None = None
    replica: str | None = None
    use_archive: bool = False


@dataclass(frozen=True, kw_only=True)
class PlannedRestore:
    """`size` is the bytes needed on the data disk, and `timeline` the cluster's newest one.

    `down` are the repositories not to wait for again, and `skipped` their errors and the damaged backups.
    """

    plan: RecoveryPlan
    size: int
    timeline: int
    down: Sequence[int] = ()
    skipped: Sequence[str] = ()


@dataclass(frozen=True)
class PlanRestore(BackupRequest[PlannedRestore]):
    command = "plan"
    timeout = LONG_TIMEOUT

    goal: RestoreGoal


@dataclass(frozen=True)
class PlanPastRestore(BackupRequest[PlannedRestore]):
    """For a target with a `repository_time`, which an older agent would ignore in `PlanRestore`."""

    command = "past-plan"
    timeout = LONG_TIMEOUT

    goal: RestoreGoal


# --- Copies ---


@dataclass(frozen=True)
class Recovered:
    """Where recovery stopped; `recovered` in docs/json.md. `backup` is None if it began at a delayed replica."""

    backup: str | None
    timeline: int
    lsn: str
    last_commit: str | None
    invalid_databases: list[str]


@dataclass(frozen=True)
class RestoreCopy(JobRequest[Recovered], RestoreGoal, PlannedRestore):
    command = "restore"

    @classmethod
    def as_planned(cls, goal: RestoreGoal, planned: PlannedRestore) -> RestoreCopy:
        return cls(**vars(goal), **vars(planned))


@dataclass(frozen=True)
class ExistingCopy:
    """A copy that is being made, or that took `seconds` and has not been used for `idle` seconds.

    `selection` was renamed in it, and `load` is the job that loads that into the primary.
    """

    request: RestoreCopy
    seconds: float
    idle: float
    load: JobState
    selection: Selection | None = None


class FindCopy(BackupRequest[ExistingCopy | None]):
    command = "copy-state"


class StartCopy(BackupRequest[None]):
    """The container may have been restarted."""

    command = "start-copy"
    timeout = LONG_TIMEOUT


@dataclass(frozen=True)
class RemoveCopy(BackupRequest[None]):
    """With `force`, even if the cluster has no primary."""

    command = "remove"
    arguments = ("name", "force")
    timeout = LONG_TIMEOUT

    name: str
    force: bool = False


@dataclass(frozen=True)
class Loaded:
    """`target` is the new schema or database.

    `dependencies` were restored into that schema too. `missing` describes what did not come back. An older
    agent restores no `large_objects` with a table, and does not count them.

    `put_back` are the statements that return a dropped table or schema to its place, with one character for each
    byte in the database's encoding; None from an older agent. They refresh the materialized views in `refreshed`.
    """

    target: str
    tables: int
    rows: int
    large_objects: int | None = None
    dependencies: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    put_back: list[str] | None = None
    refreshed: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class LoadSelection(JobRequest[Loaded]):
    """`primary` is its address."""

    command = "load"

    selection: Selection
    primary: str


@dataclass(frozen=True, repr=False)
class LoginRole:
    verifier: str
    attributes: str


@dataclass(frozen=True)
class PrepareBootstrap(BackupRequest[None]):
    command = "prepare-bootstrap"
    timeout = LONG_TIMEOUT

    roles: Mapping[str, LoginRole]
    clone: bool


# --- A replica from a backup. These run in Patroni's container ---


@dataclass(frozen=True)
class ReplicaRestore:
    """`remaining` is the bytes of `backup` that have yet to be compared or restored."""

    status: str
    pid: int | None = None
    backup: str | None = None
    remaining: int | None = None
    error: str | None = None

    @property
    def has_ended(self) -> bool:
        return self.status in (DONE, FAILED)


class RequestReplicaRestore(BackupRequest[ReplicaRestore]):
    command = "request-replica-restore"


class RestoreReplica(BackupRequest[None]):
    """Patroni runs this."""

    command = "restore-replica"


class WaitForReplicaRestore(BackupRequest[ReplicaRestore]):
    command = "wait-replica-restore"


# --- Cutover. `name` is that of a copy, and `stamp` the time at which the restore began ---


@dataclass(frozen=True)
class PrepareCutover(BackupRequest[int]):
    """Return the copy's timeline."""

    command = "prepare-cutover"
    arguments = ("name",)
    timeout = LONG_TIMEOUT

    name: str
    roles: Mapping[str, LoginRole]


@dataclass(frozen=True)
class SwapInCopy(BackupRequest[None]):
    command = "take-place"
    arguments = ("name", "stamp")
    timeout = LONG_TIMEOUT

    name: str
    stamp: str


@dataclass(frozen=True)
class RevertSwap(BackupRequest[None]):
    command = "give-back"
    arguments = ("name", "stamp")
    timeout = LONG_TIMEOUT

    name: str
    stamp: str


@dataclass(frozen=True)
class ReinstateOldData(BackupRequest[None]):
    command = "bring-back"
    arguments = ("stamp",)
    timeout = LONG_TIMEOUT

    stamp: str


@dataclass(frozen=True)
class KeepForUndo(BackupRequest[str | None]):
    """Return the marker for `RecordCutover`, if there is anything to record. `timeline` is the new one."""

    command = "keep-for-undo"
    arguments = ("stamp", "timeline", "no_primary")
    timeout = LONG_TIMEOUT

    stamp: str
    timeline: int
    no_primary: bool = False


@dataclass(frozen=True)
class RecordCutover(BackupRequest[None]):
    command = "record-cutover"
    arguments = ("marker",)

    marker: str


class ResumeArchiving(BackupRequest[None]):
    command = "let-archive"


@dataclass(frozen=True)
class DiscardData(BackupRequest[list[str]]):
    """Delete the data directories that were set aside with this prefix, and return their names."""

    command = "discard"
    arguments = ("prefix",)
    timeout = LONG_TIMEOUT

    prefix: str


@dataclass(frozen=True)
class AddPlaceholder(BackupRequest[None]):
    command = "hold-place"
    arguments = ("vacate",)
    timeout = LONG_TIMEOUT

    vacate: bool = False


class RemovePlaceholder(BackupRequest[None]):
    command = "give-place"
    timeout = LONG_TIMEOUT


class HoldsLeaderLock(BackupRequest[bool]):
    """Wait for any primary, then return whether it is this node."""

    command = "holds-lock"
    timeout = 30.0


class ResumePatroni(BackupRequest[None]):
    command = "resume"
