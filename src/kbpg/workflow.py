"""Resumable workflows: operations that must not stay half-done if kbpg is killed.

A workflow writes a state file before its first change and removes it after its last. Every session checks for those
on the controller; only one that takes the lock checks the hosts. If a file exists, the function `unfinished` of the
workflow's module returns what is left, and the session warns about it, refuses to run, or finishes it. To add a
workflow, write that function and list it in `list_workflows` or in its capability. See also `phases.py`.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from kbpg.capabilities import CAPABILITIES
from kbpg.credentials.rotation import pending_file_path
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactsByHost, FactStore
from kbpg.engine.gather import gather, make_cluster_site
from kbpg.engine.model import CONTROLLER, Site
from kbpg.engine.options import Options
from kbpg.errors import KbpgError
from kbpg.hosts.controller import LocalHost
from kbpg.hosts.host import Writer
from kbpg.hosts.settings import Recorder
from kbpg.services.state_file import PAUSE_STATE, RAFT_REBUILD_STATE, StateFile

DRILL_STATE_FILE = "drill.json"


@dataclass(frozen=True)
class OpeningSession:
    """A session that is being opened; it holds the lock once it has `hosts`. `say` shows a message to the user."""

    context: Context
    options: Options
    journal: Recorder
    say: Callable[[str], None]
    hosts: Mapping[str, Writer] = field(default_factory=dict)

    def make_site(self) -> Site:
        return make_cluster_site(
            self.context, self.hosts, LocalHost(self.journal), lambda _, text: self.say(text)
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
    """

    module: str
    state: StateFile | Callable[[Context, Options], Path]
    only_before_pause: bool = False


def list_workflows() -> list[Workflow]:
    """Return them in the order in which they are finished. A capability may build on those listed before it."""
    return [
        Workflow(
            "kbpg.operations.password_rotation",
            lambda context, _: pending_file_path(context.inventory.credentials_path),
        ),
        Workflow("kbpg.drills.undo", lambda _, options: options.state_directory / DRILL_STATE_FILE),
        *(workflow for each in reversed(CAPABILITIES) for workflow in each.workflows()),
        Workflow("kbpg.operations.raft", RAFT_REBUILD_STATE, only_before_pause=True),
        Workflow("kbpg.cluster.pooler_pause", PAUSE_STATE, only_before_pause=True),
    ]


def _load_unfinished_work(
    workflows: list[Workflow], context: Context, options: Options
) -> list[UnfinishedWork]:
    found = (importlib.import_module(each.module).unfinished(context, options) for each in workflows)
    return [work for work in found if work]


def find_unfinished_on_controller(context: Context, options: Options) -> list[UnfinishedWork]:
    found = [
        each
        for each in list_workflows()
        if not isinstance(each.state, StateFile) and each.state(context, options).exists()
    ]
    return _load_unfinished_work(found, context, options)


def find_interrupted_on_hosts(
    opening: OpeningSession, known: FactStore, also: FactsByHost, *, pauses: bool
) -> list[Workflow]:
    """Return the workflows that have a state file on a host. `also` is read into `known` in the same round trip."""
    files = {
        each: each.state
        for each in list_workflows()
        if isinstance(each.state, StateFile) and (pauses or not each.only_before_pause)
    }
    wanted = dict[str, list[Fact[object]]]()
    for facts_by_host in (also, *(file.facts_by_host(opening.context) for file in files.values())):
        for name, facts in facts_by_host.items():
            wanted.setdefault(name, []).extend(facts)
    gather(opening.hosts, known, wanted)
    return [
        each for each, file in files.items() if file.hosts_having(opening.context, Facts(known, CONTROLLER))
    ]


def finish_unfinished_work(
    opening: OpeningSession, on_controller: list[UnfinishedWork], on_hosts: list[Workflow]
) -> None:
    for work in (*on_controller, *_load_unfinished_work(on_hosts, opening.context, opening.options)):
        work.finish(opening)
