"""Data types for findings: what was observed, why it matters, and how to fix it."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from typing import Any


class Severity(IntEnum):
    """Severity in ascending order. A notice is a known, mitigated risk and does not make a cluster unhealthy."""

    OK = 0
    NOTICE = 1
    WARNING = 2
    CRITICAL = 3

    def __str__(self) -> str:
        return self.name.lower()


class Action(StrEnum):
    """An automatic repair. Each member's docstring names its parameters."""

    START_DOCKER = "start-docker"
    """Start the host's Docker daemon."""
    START_CONTAINER = "start-container"
    """`container`: start it without changing its options."""
    APPLY_STEP = "apply-step"
    """`step` (two digits): apply it to the finding's host or, for a cluster-wide finding, to `hosts` or to all."""
    BUILD_HOST = "build-host"
    """Apply all of the host's steps to an empty host."""
    OWN_DATA = "own-data"
    """`path`, `container`: restore the data directory's owner and mode, and start the container."""
    REINITIALIZE = "reinitialize"
    """`leader`: reinitialize this replica from the primary through Patroni. Deletes the replica's data."""
    RESTORE_BASE_CONF = "restore-base-conf"
    """Replace postgresql.base.conf with a copy that PostgreSQL accepts, and keep the damaged file."""
    REWRITE_STATE_FILE = "rewrite-state-file"
    """`file`: make the running PostgreSQL write this file of its data directory again, with checkpoints."""
    SET_SLOT_ASIDE = "set-slot-aside"
    """`slot`: move it out of this stopped node's data directory, so that Patroni creates it again."""
    RESTART_PATRONI = "restart-patroni"
    """Restart this replica's Patroni container (never on two nodes at once)."""
    RESTART_POSTGRESQL = "restart-postgresql"
    """Restart PostgreSQL through Patroni to apply a pending parameter change."""
    RESET_PARAMETER = "reset-parameter"
    """`name`: run ALTER SYSTEM RESET on this node; with `restart`, also restart PostgreSQL to apply it."""
    RESUME_PATRONI = "resume-patroni"
    """Turn off Patroni's maintenance mode."""
    RESUME_REPLAY = "resume-replay"
    """Resume WAL replay on this replica."""
    RESUME_POOLER = "resume-pooler"
    """Run RESUME on this PgBouncer's admin console."""
    RECONNECT_POOLER = "reconnect-pooler"
    """Run RECONNECT on this PgBouncer's admin console."""
    CREATE_SLOT = "create-slot"
    """`leader`, `slot`: create the physical replication slot on the primary."""
    REMOVE_RAFT_MEMBER = "remove-raft-member"
    """`member` ("address:port"): remove it from the Raft cluster."""
    RENEW_RAFT_LOG = "renew-raft-log"
    """Move this replica's corrupt Raft log aside, so that it gets a new one from its peers."""
    RECLAIM_ETCD_SPACE = "reclaim-etcd-space"
    """Compact and defragment etcd, and clear its alarm NOSPACE if the keys then fit. No key is deleted."""


@dataclass(frozen=True)
class Repair:
    """The description of an automatic repair, which `health.repair` executes.

    `will` states the action in one sentence, and `risk` its possible side effects (or "none").
    """

    action: Action
    host: str
    will: str
    risk: str = "none"
    parameters: Mapping[str, str] = frozendict()

    def to_json(self) -> dict[str, Any]:
        return {**vars(self), "action": self.action.value, "parameters": dict(self.parameters)}


def step_repair(step: str, host: str, will: str, risk: str = "none") -> Repair:
    return Repair(Action.APPLY_STEP, host, will, risk, {"step": step})


@dataclass(frozen=True)
class Finding:
    """One problem found by a health check.

    `id` is the check's id and its heading in docs/findings.md. `host` is an inventory name, "cluster" or
    "controller". `subject` (a role, a file) distinguishes findings of one check on one host. `remedy` is a command
    line to paste. `about` lists the hosts whose failure would explain it (for a Raft member that cannot reach a
    peer, the peer), and `part` is the affected container. `explains` describes the findings that this one causes.
    """

    id: str
    severity: Severity
    host: str
    title: str
    seen: str
    why: str
    remedy: str
    evidence: tuple[str, ...] = ()
    repair: Repair | None = None
    about: tuple[str, ...] = ()
    part: str = ""
    subject: str = ""
    explains: tuple[str, ...] = ()

    @property
    def key(self) -> tuple[str, str, str]:
        """Return the check id, host and subject, which identify the finding across diagnoses."""
        return self.id, self.host, self.subject

    def to_json(self) -> dict[str, Any]:
        """Return the JSON form. Its keys are stable and documented in docs/json.md."""
        return {
            "id": self.id,
            "severity": str(self.severity),
            "host": self.host,
            "subject": self.subject,
            "title": self.title,
            "seen": self.seen,
            "why": self.why,
            "evidence": list(self.evidence),
            "remedy": self.remedy,
            "repair": self.repair.to_json() if self.repair else None,
            "explains": list(self.explains),
        }
