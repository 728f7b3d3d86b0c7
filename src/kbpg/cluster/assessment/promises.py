"""What a healthy cluster promises, and the result of exercising one part of a promise."""

from dataclasses import dataclass
from enum import StrEnum


class Promise(StrEnum):
    """The values are keys of `status --json`."""

    WRITES = "writes"
    FAILOVER = "failover"
    RESTART = "restart"
    RESTORE = "restore"
    RECORDING = "recording"


class Outcome(StrEnum):
    OK = "ok"
    UNKNOWN = "unknown"
    """The probe could not run, has not run yet, or its result is too old."""
    FAILED = "failed"


@dataclass(frozen=True)
class Verification:
    """One probe's result on `host`, `age` seconds ago.

    `subject` is what it exercised, such as "WAL archive", and `peer` the other end of a connection. `detail` says why
    the outcome is not OK. `remedy` replaces that of the promise's finding, and may contain `{kbpg}`.
    """

    promise: Promise
    host: str
    subject: str
    outcome: Outcome
    age: float = 0.0
    detail: str = ""
    remedy: str = ""
    peer: str = ""
    probe: str = ""
    """Which of a service's probes has decided the outcome."""
