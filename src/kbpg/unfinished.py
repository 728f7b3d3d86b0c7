"""Describe the unfinished work of an interrupted operation, and how to finish it.

An operation that must not stay half-done writes a state file before it begins. `session.py` knows where each one is
(`INTERRUPTIBLE_OPERATIONS`) and, if it exists, gets an `UnfinishedWork` from the operation's module.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kbpg.engine.context import Context
    from kbpg.engine.options import Options
    from kbpg.errors import KbpgError
    from kbpg.hosts.host import Writer
    from kbpg.hosts.settings import Recorder


@dataclass(frozen=True)
class OpeningSession:
    """A session that is being opened; it holds the lock once it has `hosts`. `say` shows a message to the user."""

    context: Context
    options: Options
    journal: Recorder
    say: Callable[[str], None]
    hosts: Mapping[str, Writer] = field(default_factory=dict)


@dataclass(frozen=True)
class UnfinishedWork:
    """The unfinished work of one operation.

    `text` describes it and how to finish it. `refusal` is raised by commands that make changes until the user has
    finished it; without a refusal, the next session that holds the lock finishes it.
    """

    text: str = ""
    refusal: KbpgError | None = None

    def prepare_before_connecting(self, opening: OpeningSession) -> None:
        """Do what must be done before any host is connected. Raises `KbpgError`."""

    def finish(self, opening: OpeningSession) -> None:
        """Finish the work; the hosts are connected and locked. Raises `KbpgError` if the command cannot proceed."""
