"""The errors that kbpg raises deliberately, and their exit codes.

All commands share the exit codes: 0 converged or healthy; 1 failed or critical; 2 invalid usage, inventory or
credentials (nothing was changed); 3 `plan` found changes, `config show` found a difference or a pending restart, or
`diagnose` found only warnings. Ctrl-C is 130 (`cli/console.py`).
"""

from collections.abc import Sequence
from enum import IntEnum


class Exit(IntEnum):
    OK = 0
    FAILED = 1
    INPUT = 2
    DIFFERS = 3


class KbpgError(Exception):
    """Base of all errors shown to a user: one message, optional detail lines, an optional hint.

    The message starts in lower case, has no trailing full stop and never contains a secret.
    """

    exit_code: Exit = Exit.FAILED

    def __init__(self, message: str, *, detail: Sequence[str] = (), hint: str | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.detail = tuple(detail)
        self.hint = hint

    def lines(self) -> list[str]:
        shown = [self.message, *(f"  {line}" for line in self.detail)]
        if self.hint:
            shown.append(f"hint: {self.hint}")
        return shown


class InputError(KbpgError):
    """The user's input is invalid; nothing was changed."""

    exit_code = Exit.INPUT


class InventoryError(InputError):
    """All problems of an inventory, each as `file:line: path: problem`."""

    def __init__(self, problems: Sequence[str], *, hint: str | None = None) -> None:
        super().__init__("\n".join(problems), hint=hint)
        self.problems = tuple(problems)


class CredentialsError(InputError):
    """A credentials file that cannot be read or used."""


class EncryptionError(CredentialsError):
    """A secret file cannot be encrypted or decrypted."""


class UsageError(InputError):
    """Invalid or conflicting options or arguments."""


class HostError(KbpgError):
    def __init__(
        self, host: str, message: str, *, detail: Sequence[str] = (), hint: str | None = None
    ) -> None:
        super().__init__(f"{host}: {message}", detail=detail, hint=hint)
        self.host = host
        self.reason = message


class Unreachable(HostError):
    """No SSH connection could be made."""


class LoginTimeout(Unreachable):
    """The host accepted the connection, but did not complete the SSH login in time."""


class HostKeyError(HostError):
    """The host's SSH key is unknown and was not accepted, or it has changed."""


class AccessDenied(HostError):
    """SSH authentication or sudo failed."""


class ConnectionLost(HostError):
    """The SSH session closed while it was in use."""


class LockLost(HostError):
    """The host's lock was lost, so another kbpg may be changing it; `command` was not run there."""

    def __init__(self, host: str, command: str) -> None:
        super().__init__(
            host,
            f"kbpg lost its lock on this host, so `{command}` was not run",
            hint="the process that held the lock was terminated; run the same command again",
        )


class CommandFailed(HostError):
    """A command exited with a non-zero code. `output` is its standard error, or else its standard output."""

    def __init__(self, host: str, command: str, exit_code: int, output: str, stdout: str = "") -> None:
        last = [line for line in output.strip().splitlines() if line.strip()][-8:]
        super().__init__(host, f"`{command}` failed with exit code {exit_code}", detail=last)
        self.status = exit_code
        self.output = output
        self.stdout = stdout


class CommandTimeout(HostError):
    """A command timed out."""


class PreflightFailed(KbpgError):
    """Hosts do not meet the requirements; nothing was changed."""


class NotConverged(KbpgError):
    """A resource still differs from its desired state after its fix ran."""


class WriteOutage(KbpgError):
    """Writes worked before a change, and have now been failing for longer than it announced."""


class LockHeld(KbpgError):
    """Another kbpg is changing these hosts."""


class Refused(KbpgError):
    """kbpg refuses the operation because it would put data or credentials at risk."""


class LongTransactions(Refused):
    """A transaction does not finish. That is no fault of a change, so it calls for no rollback."""

    def __init__(self, message: str, *, detail: Sequence[str], command: str) -> None:
        hint = f"try again later, or terminate such transactions: {command}"
        super().__init__(message, detail=detail, hint=hint)


def describe_os_error(error: OSError) -> str:
    """Return the reason without the number and the path, such as "permission denied"."""
    return (error.strerror or str(error)).lower()
