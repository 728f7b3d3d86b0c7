"""What the mixed workload's clients saw during an operation, and which of their errors kbpg announces."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum, auto

from kbpg.drills.workload import Attempt, AttemptOutcome


class ClientKind(StrEnum):
    REQUEST = "request"
    WORKER = "worker"
    DIRECT_WRITER = "direct writer"
    REPORT = "report"
    DUMP = "dump"
    LISTENER = "listener"

    @property
    def is_pooled(self) -> bool:
        return self in (ClientKind.REQUEST, ClientKind.WORKER)


class Impact(Enum):
    """What an operation may do to clients."""

    NONE = auto()
    PASSWORD = auto()
    """Logins with the former password are rejected."""
    SESSIONS = auto()
    """PostgreSQL or HAProxy stops, which disconnects the clients that bypass PgBouncer."""
    RECONNECT = auto()
    """Every PgBouncer is replaced too."""
    OUTAGE = auto()
    """A fault or a restore. Errors may continue until the cluster has recovered."""


@dataclass(frozen=True)
class ClientError:
    """`was_cut` is false for a failed login."""

    kind: ClientKind
    proxy: str
    was_cut: bool
    text: str

    @classmethod
    def from_attempt(cls, kind: ClientKind, attempt: Attempt) -> ClientError:
        was_cut = attempt.outcome is not AttemptOutcome.NO_CONNECTION
        return cls(kind, attempt.proxy, was_cut, attempt.error or "the commit did not wait for a replica")

    def is_announced(self, impact: Impact) -> bool:
        if impact is Impact.PASSWORD:
            return not self.was_cut and not self.kind.is_pooled
        if impact is Impact.SESSIONS:
            return not self.kind.is_pooled
        return impact is not Impact.NONE


@dataclass(frozen=True)
class Observation:
    """Times are in seconds. `longest_wait` is that of pooled clients, and `longest_transaction` that of workers."""

    errors: Sequence[ClientError]
    longest_wait: float
    longest_transaction: float

    @property
    def cuts(self) -> Counter[ClientKind]:
        return Counter(error.kind for error in self.errors if error.was_cut)

    def unannounced_errors(self, impact: Impact, reconnecting: Collection[str] = ()) -> list[str]:
        """`reconnecting` are the proxies that have rebooted, or whose PgBouncer was replaced."""
        counts = Counter(
            f"{error.kind} on {error.proxy}: {error.text}"
            for error in self.errors
            if not error.is_announced(impact) and not (error.kind.is_pooled and error.proxy in reconnecting)
        )
        return [text if count == 1 else f"{text} ({count} times)" for text, count in counts.items()]

    def __str__(self) -> str:
        cuts = ", ".join(f"{kind} {count}" for kind, count in self.cuts.items())
        return (
            f"longest wait of pooled clients {self.longest_wait:.1f} s, "
            f"longest transaction {self.longest_transaction:.1f} s, sessions cut: {cuts or 'none'}"
        )


def longest_wait(attempts: Sequence[Attempt], since: float, pause: float) -> float:
    """Return the longest time that one client needed for a commit, including reconnects but not its own sleep."""
    longest = 0.0
    for attempt in attempts:
        since += attempt.held
        if attempt.outcome is AttemptOutcome.ACKNOWLEDGED:
            longest = max(longest, attempt.ended - since)
            since = attempt.ended + pause
    return longest
