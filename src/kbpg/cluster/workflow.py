"""Resumable workflows: operations that must not stay half-done if kbpg is killed.

A workflow writes a state file before its first change and removes it after its last. Every session checks for those
on the controller; only one that takes the lock checks the hosts. If a file exists, the function `unfinished` of the
workflow's module returns what is left, and the session warns about it, refuses to run, or finishes it. To add a
workflow, write that function and list it in `cli/session/unfinished.py` or in `SessionHooks`. See also `phases.py`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from kbpg.common.errors import KbpgError
from kbpg.engine.capability import HookKind, Hooks
from kbpg.engine.context import Context
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Runtime
from kbpg.engine.needs import Effect, Needs
from kbpg.engine.options import Options
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Writer
from kbpg.engine.transport.settings import Recorder
from kbpg.services.state_file import StateFile

DRILL_STATE_FILE = "drill.json"


@dataclass(frozen=True)
class OpeningSession:
    """A session that is being opened; it holds the lock once it has `hosts`.

    `report` shows a message to the user. `command` is only a name for messages and records: `Needs` decides.
    """

    context: Context
    options: Options
    journal: Recorder
    report: Callable[[str], None]
    command: str
    hosts: Mapping[str, Writer] = field(default_factory=dict)

    def make_runtime(self) -> Runtime:
        return make_cluster_runtime(
            self.context, self.hosts, LocalHost(self.journal), lambda _, text: self.report(text)
        )


@dataclass(frozen=True)
class UnfinishedWork:
    """What an interrupted workflow has left to do.

    Read-only commands print `text`. Commands that make changes raise `refusal`, if only the user may resume the
    workflow; otherwise they call `before_connecting` and then, with the hosts locked, `finish`. Both may raise
    `KbpgError`, and must be safe to repeat.
    """

    text: str = ""
    refusal: KbpgError | None = None
    before_connecting: Callable[[OpeningSession], None] = lambda opening: None
    finish: Callable[[OpeningSession], None] = lambda opening: None


@dataclass(frozen=True)
class Workflow:
    """`state` is a file on the hosts, or returns the path of one on the controller.

    `module` is imported only if that file exists. With `only_before_pause`, only commands that pause clients check.
    A command with the effect `left_to` deals with the state on the hosts itself.
    """

    module: str
    state: StateFile | Callable[[Context, Options], Path]
    only_before_pause: bool = False
    left_to: Effect | None = None


@dataclass(frozen=True)
class SessionHooks(Hooks):
    """What a capability adds to the start of a command. Every session loads them, so they must import little."""

    kind = HookKind.SESSION

    workflows: Sequence[Workflow] = ()
    """Its operations that must not stay half-done."""
    before_command: Callable[[OpeningSession, Needs], None] = lambda opening, needs: None
    """Raises `Refused` if this command, which writes to the cluster or its hosts, must not run."""
