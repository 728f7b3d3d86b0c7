"""What a capability adds to the assessment and to `kbpg status`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from kbpg.capabilities import CAPABILITIES
from kbpg.cluster.assessment.problem import Problem
from kbpg.cluster.assessment.verdict import Assessment
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts


@dataclass(frozen=True)
class StatusSection:
    """Keys of `status --json`, and lines of the screen as (label, text)."""

    json: Mapping[str, object]
    lines: Sequence[tuple[str, str]] = ()


@dataclass(frozen=True)
class StatusHooks:
    """`section` and `problems` are pure functions. They get the primary's view of the facts, if there is one."""

    facts: Callable[[Context], Sequence[Fact[object]]]
    """What to query on every db host."""
    section: Callable[[Context, Facts], StatusSection]
    problems: Callable[[Context, Facts], Iterable[Problem]] = lambda context, facts: ()
    details: Callable[[Context, Facts], Sequence[Fact[object]]] = lambda context, facts: ()
    """What `section` also needs from the primary, given the results of `facts`."""


def status_hooks() -> list[StatusHooks]:
    return [hooks for each in CAPABILITIES if (hooks := each.status())]


def with_capability_problems(assessment: Assessment, context: Context, facts: Facts) -> Assessment:
    on_primary = facts.for_place(assessment.state.leader or facts.here)
    found = (problem for hooks in status_hooks() for problem in hooks.problems(context, on_primary))
    return replace(assessment, problems=(*assessment.problems, *found))
