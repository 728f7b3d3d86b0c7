"""Terminal prompts, and the sudo passwords and unlocked keys of this run, which are kept in memory only."""

import os
import threading
from collections.abc import Callable, Iterable, MutableMapping
from dataclasses import dataclass, field
lazy import getpass

from kbpg.common.errors import UsageError
from kbpg.common.secret import Secret

SUDO_PASSWORD_VARIABLE = "KBPG_SUDO_PASSWORD"  # noqa: S105 (a name, not a password)
"""Environment variable with the sudo password, for non-interactive runs."""
IDENTITY_VARIABLE = "KBPG_AGE_IDENTITY"
"""Environment variable with the private key that decrypts the credentials, or with the path of its file."""

YesNoPrompt = Callable[[str], bool]
"""Asks the user a yes/no question; the argument is the full prompt."""

unlocked_keys: dict[Secret, Secret] = {}
"""The private keys whose passphrase was entered, by the content of their file."""
running_spinners: set[Callable[[], None]] = set()
"""The function that stops each spinner, which would overwrite a prompt."""


def prompt_on_terminal(question: str) -> Secret | None:
    """Prompt without echo, even if standard input is redirected. Return None without a terminal or an answer."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
        for stop in list(running_spinners):
            stop()
        return Secret(getpass.getpass(question)) or None
    except OSError, EOFError, UnicodeError:
        return None


def subprocess_environment() -> dict[str, str]:
    """Return the environment for a kbpg subprocess, which cannot prompt for a key's passphrase."""
    keys = list(unlocked_keys.values())
    return dict(os.environ) | ({IDENTITY_VARIABLE: keys[-1].reveal()} if keys else {})


@dataclass(frozen=True)
class Prompter:
    """Prompts on the terminal: call it with a yes/no question, or use `secret` to ask for a password.

    `secret` does not echo the input, and returns None if there is no answer.
    """

    yes: Callable[[str], bool]
    secret: Callable[[str], Secret | None]

    def __call__(self, question: str) -> bool:
        return self.yes(question)


@dataclass
class SudoPasswords:
    """The sudo passwords, by SSH user. Thread-safe.

    `given` comes from the environment and applies to every user. A password is tried on one host at a time (`turn`)
    until a host accepts it: trying a wrong one on all hosts at once could lock a shared account.
    """

    given: Secret | None = field(default=None, repr=False)
    turn: threading.Lock = field(default_factory=threading.Lock, repr=False)
    settled: bool = False
    """Whether to stop prompting, because a password was rejected or none was entered."""
    _taken: dict[str, Secret] = field(default_factory=dict, repr=False)
    _learn: Callable[[Iterable[Secret]], None] = field(default=lambda secrets: None, repr=False)

    @classmethod
    def from_environment(cls, environment: MutableMapping[str, str]) -> SudoPasswords:
        """Read the password and remove it from the environment, so that child processes do not inherit it.

        Raises `UsageError` if it contains a newline or NUL.
        """
        given = environment.pop(SUDO_PASSWORD_VARIABLE, "")
        if "\n" in given or "\0" in given:
            raise UsageError(f"{SUDO_PASSWORD_VARIABLE} must be a single line", hint="remove the line break")
        return cls(Secret(given) if given else None)

    def set_mask_callback(self, learn: Callable[[Iterable[Secret]], None]) -> None:
        """Pass the known passwords to `learn` now, and each new one before it is used."""
        self._learn = learn
        learn([*self._taken.values(), *([self.given] if self.given else [])])

    def register_for_masking(self, password: Secret) -> None:
        self._learn([password])

    def remember_accepted(self, user: str, password: Secret) -> None:
        self._taken[user] = password

    def accepted_password(self, user: str) -> Secret | None:
        return self._taken.get(user)
