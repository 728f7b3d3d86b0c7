"""Find the cause of a node's failure in the PostgreSQL, Patroni and pysyncobj logs, and build remedies for it."""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from kbpg.health.checks import rejoin
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.cdc import member_slot_name
from kbpg.services.invalid_indexes import BUILD_SETTINGS
from kbpg.services.layout import CONTAINER_UID, PATRONI
from kbpg.services.psql_command import kbpg_psql_command, quote_for_shell

EVIDENCE_LINES = 6
REPAIR_COMMAND = "{kbpg} diagnose repair --host {host}"


REPLICA_FAILURE_SIGNATURES = {
    "replica-no-checkpoint": [r"could not locate (a valid|required) checkpoint record"],
    "replica-wal-removed": [
        r"requested WAL segment \w+ has already been removed",
        r"can no longer (get changes from|access) replication slot",
        r"could not (receive data|start).*has been invalidated",
        r"This (replication )?slot has been invalidated",
    ],
    "replica-diverged": [
        r"requested timeline \d+ is not (a child of|in) this server's history",
        r"new timeline \d+ forked off current database system timeline",
        r"highest timeline \d+ of the primary is behind recovery timeline",
        r"requested starting point .* is (ahead of the WAL flush position|not in this server's history)",
        r"pg_rewind (failed|exited|return)",
        r"[Uu]nable to run pg_rewind",
        r"source and target cluster are (from different systems|on the same timeline)",
    ],
    "replica-foreign": [
        r"database system identifier differs between the primary and standby",
        r"[Ss]ystem ID mismatch",
        r"belongs to a different cluster",
    ],
    "replica-password": [r'password authentication failed for user "\w+"', r"no password supplied"],
    "replica-slot-missing": [r'replication slot "[^"]+" does not exist'],
    "data-permissions": [r"has (invalid permissions|wrong ownership)", r"[Pp]ermission denied"],
    "disk-full": [r"No space left on device"],
}
"""The log messages that indicate each finding. They come from PostgreSQL 16 to 18 (xlogrecovery.c, walreceiver.c,
walsender.c, slot.c, auth.c, miscinit.c) and Patroni (postgresql/rewind.py, ha.py)."""


WAL_MISMATCH_PATTERN = re.compile(
    r"(?:record with incorrect prev-link|incorrect resource manager data checksum|invalid resource manager ID"
    r"|invalid magic number|unexpected pageaddr|invalid contrecord length).* at (?:LSN )?([0-9A-F]+/[0-9A-F]+)"
)
"""What a standby logs repeatedly, at the same LSN, when its WAL does not match the primary's (xlogreader.c).

Two nodes can be promoted to the same timeline number if the first is cut off before any replica follows it, for
example when all hosts restart one after another. PostgreSQL, pg_rewind and Patroni cannot tell such timelines apart:
the standby continues streaming from its position and receives records that do not follow its own.
"""


STREAMING_STARTED_MESSAGE = "started streaming WAL from primary"
"""What a standby logs when streaming starts (walreceiver.c). An error about removed WAL comes after this line."""


RAFT_JOURNAL_SOURCE_FILE = "pysyncobj/journal.py"
RAFT_LOG_DAMAGED = re.compile(
    r"ValueError: cannot mmap an empty file|struct\.error: unpack requires a buffer of \d+ bytes"
)
"""The errors with which Patroni exits at startup if pysyncobj cannot read its log (`FileJournal` in that file).

The log is memory-mapped and never synced, so a power loss can leave it empty, truncated or partly zeroed.
"""
TRACE_LINES = 4
"""Maximum distance in a traceback from the line that names a file to the error; source and markers are in between."""
HA_LOOP_PATTERN = re.compile(r"INFO: (Lock owner|no action)")
"""What Patroni logs in its HA loop (ha.py), which shows that the preceding startup succeeded."""


POSTGRESQL_SEVERITY = re.compile(r"\b(LOG|ERROR|FATAL|PANIC|DETAIL):  ")
"""PostgreSQL puts two spaces after it, Patroni one."""
CONNECT_FAILED_MESSAGE = "could not connect to the primary server"
REJOINING = "replica-rejoining"


@dataclass(frozen=True)
class BrokenReplica:
    """A replica that is not streaming, with the cause ("" if unknown) and the log lines that show it."""

    host: str
    cause: str
    description: str
    evidence: tuple[str, ...]


def diagnose_replica(snapshot: Snapshot, host: str) -> BrokenReplica | None:
    """Return why the node is not streaming, or None if it is streaming, is the primary, or its state is unknown."""
    leader = snapshot.primary
    node = snapshot.patroni_status(host)
    if leader is None or host == leader or node is None:
        return None
    if host in snapshot.streaming_replicas or snapshot.awaited_transactions(host):
        return None
    log = [line for line in snapshot.container_log(host, PATRONI) if line.strip()]
    found = _find_replica_failure(snapshot, host, leader, log)
    phase = None if node.paused else _rejoin_phase(snapshot, found, log)
    return BrokenReplica(host, REJOINING, phase, tuple(log[-EVIDENCE_LINES:])) if phase else found


def has_postgresql_reported(snapshot: Snapshot, found: BrokenReplica) -> bool:
    """Return whether the replica's PostgreSQL has logged the cause, and not just Patroni or pg_rewind."""
    log = _current_lines(list(snapshot.container_log(found.host, PATRONI)))
    own = [line for line in log if POSTGRESQL_SEVERITY.search(line)]
    if found.cause == "replica-diverged" and _detect_diverged_wal(found.host, own):
        return True
    return any(
        re.search(pattern, line) for pattern in REPLICA_FAILURE_SIGNATURES[found.cause] for line in own
    )


def is_rejoining(snapshot: Snapshot, host: str) -> bool:
    found = diagnose_replica(snapshot, host)
    return found is not None and found.cause == REJOINING


def _rejoin_phase(snapshot: Snapshot, found: BrokenReplica, log: list[str]) -> str | None:
    """Until pg_rewind has finished, the log and the timeline are those of a replica that has diverged."""
    phase = rejoin.find_rejoin_phase(log)
    if phase == rejoin.STARTING:
        return None if found.cause or found.description else phase
    if phase:
        return phase
    is_new = snapshot.is_recently_started(found.host, PATRONI)
    if is_new and found.cause == "replica-diverged" and not rejoin.has_failed_to_rejoin(log):
        return rejoin.AWAITING_REWIND
    return None


def _find_replica_failure(snapshot: Snapshot, host: str, leader: str, log: list[str]) -> BrokenReplica:
    for index in range(len(log) - 1, len(log) - 1 - len(_current_lines(log)), -1):
        for cause, patterns in REPLICA_FAILURE_SIGNATURES.items():
            if re.search("|".join(patterns), log[index]):
                lines = log[max(0, index - 1) : index + EVIDENCE_LINES - 1]
                return BrokenReplica(host, cause, strip_log_prefix(log[index]), tuple(lines))
    return _infer_replica_failure(snapshot, host, leader, log)


def _infer_replica_failure(snapshot: Snapshot, host: str, leader: str, log: list[str]) -> BrokenReplica:
    slot = member_slot_name(host)
    rows = snapshot.facts.get_or_none(snapshot.ask.views.slots, leader)
    slots = {str(row[0]): row for row in rows or ()}
    tail = tuple(log[-EVIDENCE_LINES:])
    if rows is not None and slot not in slots:
        return BrokenReplica(host, "replica-slot-missing", f'{leader} has no replication slot "{slot}"', tail)
    if rows is not None and slots[slot][3] == "lost":
        return BrokenReplica(
            host, "replica-wal-removed", f'the WAL retained by slot "{slot}" has been removed', tail
        )
    mine, its = snapshot.patroni_status(host), snapshot.patroni_status(leader)
    if mine and its and mine.timeline > its.timeline > 0:
        description = f"it is on timeline {mine.timeline}, but {leader} is on timeline {its.timeline}"
        return BrokenReplica(host, "replica-diverged", description, tail)
    since = _current_lines(log)
    failed = [line for line in since if CONNECT_FAILED_MESSAGE in line]
    if failed:  # without a connection, an invalid record at the end of the received WAL is normal
        return BrokenReplica(host, "", strip_log_prefix(failed[-1]), tail)
    return _detect_diverged_wal(host, since) or BrokenReplica(host, "", "", tail)


def _current_lines(log: list[str]) -> list[str]:
    """Return the lines whose errors still apply.

    They begin after streaming last started or pg_rewind succeeded, or else with a later failure to connect.
    """
    milestones = (STREAMING_STARTED_MESSAGE, rejoin.REWIND_SUCCEEDED)
    last = max(
        (index for index, line in enumerate(log) if any(each in line for each in milestones)), default=-1
    )
    failures = (index for index, line in enumerate(log) if CONNECT_FAILED_MESSAGE in line)
    return log[max(last + 1, max(failures, default=0)) :]


def _detect_diverged_wal(host: str, log: list[str]) -> BrokenReplica | None:
    """Detect a standby that can connect to the primary but whose WAL has diverged from it."""
    found = [(match[1], line) for line in log if (match := WAL_MISMATCH_PATTERN.search(line))]
    if len(found) < 2 or len({place for place, _ in found}) > 1:
        return None
    description = f"its WAL has diverged from the primary's: {strip_log_prefix(found[-1][1])}"
    return BrokenReplica(
        host, "replica-diverged", description, tuple(line for _, line in found[-EVIDENCE_LINES:])
    )


def find_raft_log_error(snapshot: Snapshot, host: str) -> tuple[str, tuple[str, ...]] | None:
    """Return the error and traceback if Patroni's last start failed on an unreadable Raft log, otherwise None."""
    log = [line for line in snapshot.container_log(host, PATRONI) if line.strip()]
    for index in range(len(log) - 1, -1, -1):
        if RAFT_LOG_DAMAGED.search(log[index]):
            first = max(0, index - TRACE_LINES)
            named = [at for at in range(first, index) if RAFT_JOURNAL_SOURCE_FILE in log[at]]
            return (strip_log_prefix(log[index]), tuple(log[named[-1] : index + 1])) if named else None
        if HA_LOOP_PATTERN.search(log[index]):
            return None
    return None


def strip_log_prefix(line: str) -> str:
    found = re.search(r"(?:FATAL|ERROR|PANIC|LOG|WARNING|CRITICAL|INFO|DETAIL|HINT):\s+(.*)", line)
    return (found[1] if found else line).strip()


# --- Remedy commands and repairs ---


def format_psql_command(snapshot: Snapshot, host: str, *queries: str) -> str:
    """Return a command that runs the queries on the host's PostgreSQL over the Unix socket, without a password."""
    arguments = " ".join(f"-c {quote_for_shell(query)}" for query in queries)
    return snapshot.format_ssh_command(
        host, f"docker exec --user {CONTAINER_UID} {PATRONI} {socket_psql(snapshot)} {arguments}"
    )


def socket_psql(snapshot: Snapshot) -> str:
    user = snapshot.inventory.cluster.superuser
    return f"psql -h /var/run/postgresql -p {snapshot.inventory.ports.postgresql} -U {user} -d postgres"


def index_build_command(statements: Iterable[str], database: str) -> str:
    """Return a command that runs the statements on the primary, without limits that a large index would reach."""
    return kbpg_psql_command("; ".join(BUILD_SETTINGS), *statements, database=database)


def has_same_system_identifier(snapshot: Snapshot, host: str, leader: str) -> bool:
    """Return whether `leader` is confirmed as the primary and the replica reports no other system identifier."""
    mine, its = snapshot.patroni_status(host), snapshot.patroni_status(leader)
    if mine is None or its is None or not its.is_primary or not its.system_identifier:
        return False
    return mine.system_identifier in ("", its.system_identifier)
