"""Work that was broken off: what an operation says of what it left half-done, and how that is ended.

An operation that must not stay half-done writes a note before it begins. `session.py` knows where each one writes its
note (`OPERATIONS`), and asks its module for an `Unfinished` where there is one.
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
class Opening:
    """A session that is being opened, and holds the lock as soon as it has `hosts`; `say` tells people something."""

    context: Context
    options: Options
    journal: Recorder
    say: Callable[[str], None]
    hosts: Mapping[str, Writer] = field(default_factory=dict)


@dataclass(frozen=True)
class Unfinished:
    """What one operation left half-done.

    `text` says so, and what ends it. `refusal` is raised where something else is to be changed before a person has
    ended it; without one, the next session that holds the lock ends it.
    """

    text: str = ""
    refusal: KbpgError | None = None

    def prepare(self, opening: Opening) -> None:
        """Do what has to be done before any host is connected. Raises `KbpgError`."""

    def end(self, opening: Opening) -> None:
        """End it: the hosts are connected and locked. Raises `KbpgError` where nothing else can be done before."""
