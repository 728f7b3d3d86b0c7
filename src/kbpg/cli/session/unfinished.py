"""Find and finish the workflows that an earlier command has left unfinished."""

import importlib
from collections.abc import Callable

from kbpg.cluster.workflow import DRILL_STATE_FILE, OpeningSession, SessionHooks, UnfinishedWork, Workflow
from kbpg.common.errors import KbpgError, Refused
from kbpg.credentials.rotation import pending_file_path
from kbpg.engine.capability import Capabilities
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactsByHost, FactStore, merge_facts
from kbpg.engine.gather import gather
from kbpg.engine.model import CONTROLLER
from kbpg.engine.needs import Effect, Needs
from kbpg.engine.options import Options
from kbpg.services.state_file import PAUSE_STATE, RAFT_REBUILD_STATE, StateFile

RISK_OF_IGNORING = (
    "possible data loss: a node that is promoted now may lack the commits made since that operation began, "
    "and finishing the operation later may discard the node's own"
)


def list_workflows(capabilities: Capabilities) -> list[Workflow]:
    """Return them in the order in which they are finished. A capability may build on those listed before it."""
    return [
        Workflow(
            "kbpg.operations.password_rotation",
            lambda context, _: pending_file_path(context.inventory.credentials_path),
        ),
        Workflow("kbpg.drills.undo", lambda _, options: options.state_directory / DRILL_STATE_FILE),
        *(workflow for hooks in reversed(capabilities.hooks(SessionHooks)) for workflow in hooks.workflows),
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
        for each in list_workflows(context.capabilities)
        if not isinstance(each.state, StateFile) and each.state(context, options).exists()
    ]
    return _load_unfinished_work(found, context, options)


def find_interrupted_on_hosts(
    opening: OpeningSession, known: FactStore, also: FactsByHost, *, pauses: bool
) -> list[Workflow]:
    """Return the workflows that have a state file on a host. `also` is read into `known` in the same round trip."""
    files = {
        each: each.state
        for each in list_workflows(opening.context.capabilities)
        if isinstance(each.state, StateFile) and (pauses or not each.only_before_pause)
    }
    state_queries = [file.facts_by_host(opening.context) for file in files.values()]
    gather(opening.hosts, known, merge_facts(also, *state_queries))
    return [
        each for each, file in files.items() if file.hosts_having(opening.context, Facts(known, CONTROLLER))
    ]


def finish_unfinished_work(
    opening: OpeningSession, needs: Needs, on_controller: list[UnfinishedWork], on_hosts: list[Workflow]
) -> None:
    due = [each for each in on_hosts if each.left_to not in needs.effects]
    for work in (*on_controller, *_load_unfinished_work(due, opening.context, opening.options)):
        try:
            work.finish(opening)
        except KbpgError as error:
            if Effect.RESTORES_PRIMARY not in needs.effects:
                raise
            # The operation may be waiting for the very primary that this command provides
            problem = "could not finish an interrupted operation"
            require_consent_to_ignore(
                opening.options, opening.report, problem, *error.lines(), RISK_OF_IGNORING
            )


def require_consent_to_ignore(
    options: Options, warn: Callable[[str], None], problem: str, *detail: str
) -> None:
    """Raise `Refused` without --ignore-unfinished. `detail` says what could be lost."""
    refusal = Refused(
        problem,
        detail=detail,
        hint="power off any db host that is unreachable, then proceed with --ignore-unfinished",
    )
    if not options.ignore_unfinished:
        raise refusal
    warn("warning: " + "\n  ".join((refusal.message, *refusal.detail)))
