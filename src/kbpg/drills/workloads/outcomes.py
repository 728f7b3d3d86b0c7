"""The ways in which a run of a workload can end, and their counts."""

from dataclasses import dataclass, field
from enum import StrEnum

import psycopg


class WorkloadError(Exception):
    """A workload got a wrong result, or one of its client programs failed."""


class Disconnected(WorkloadError):
    """A client program lost its connection."""


class RecoveryConflict(Exception):
    """A replica cancelled a query in order to replay WAL, as any PostgreSQL standby does."""


class Outcome(StrEnum):
    COMPLETED = "completed"
    RECOVERY_CONFLICT = "recovery conflict"
    DISCONNECTION = "disconnection"
    ERROR = "error"


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise WorkloadError(f"{what}: expected {expected}, got {found}")


def classify(error: Exception) -> Outcome:
    if isinstance(error, RecoveryConflict):
        return Outcome.RECOVERY_CONFLICT
    if isinstance(error, Disconnected) or _ended_session(error):
        return Outcome.DISCONNECTION
    return Outcome.ERROR


def _ended_session(error: Exception) -> bool:
    if not isinstance(error, psycopg.Error):
        return False
    if error.sqlstate is None:  # reported by libpq, not by the server
        return isinstance(error, psycopg.OperationalError)
    connection_exception = error.sqlstate.startswith("08")
    return connection_exception or error.diag.severity_nonlocalized in ("FATAL", "PANIC")


@dataclass
class Message:
    """An error message, how often it occurred, and when it first did in seconds since the clients started."""

    outcome: Outcome
    text: str
    first: float
    count: int = 0


@dataclass
class Tally:
    """The runs of one workload on one route; docs/json.md describes the fields."""

    name: str
    route: str
    runs: int = 0
    completed: int = 0
    recovery_conflicts: int = 0
    disconnections: int = 0
    errors: int = 0
    longest: float = 0.0
    messages: list[Message] = field(default_factory=list)

    def add(self, outcome: Outcome, begun: float, ended: float, text: str = "") -> None:
        self.runs += 1
        self.longest = max(self.longest, round(ended - begun, 2))
        match outcome:
            case Outcome.COMPLETED:
                self.completed += 1
                return
            case Outcome.RECOVERY_CONFLICT:
                self.recovery_conflicts += 1
            case Outcome.DISCONNECTION:
                self.disconnections += 1
            case Outcome.ERROR:
                self.errors += 1
        message = next((each for each in self.messages if (each.outcome, each.text) == (outcome, text)), None)
        if message is None:
            message = Message(outcome, text, round(ended, 1))
            self.messages.append(message)
        message.count += 1

    @property
    def problems(self) -> list[str]:
        return [
            f"{self.name} ({self.route}): {each.outcome} ({each.count} of {self.runs} runs): {each.text}"
            for each in self.messages
            if each.outcome is not Outcome.RECOVERY_CONFLICT
        ]
