"""What a capability adds to the assessment and to `kbpg status`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from kbpg.cluster.assessment.problem import Problem
from kbpg.cluster.assessment.promises import Verification
from kbpg.cluster.assessment.verdict import Assessment
from kbpg.cluster.assessment.verifications import core_verifications, with_verifications
from kbpg.engine.capability import HookKind, Hooks
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactsByHost
from kbpg.engine.model import Runtime
from kbpg.inventory.topology import SiteRole


@dataclass(frozen=True)
class StatusSection:
    """Keys of `status --json`, and lines of the screen as (label, text)."""

    json: Mapping[str, object]
    lines: Sequence[tuple[str, str]] = ()


@dataclass(frozen=True)
class StatusHooks(Hooks):
    """`section` and `problems` are pure functions. They get the primary's view of the facts, if there is one."""

    kind = HookKind.STATUS

    facts: Callable[[Context], Sequence[Fact[object]]]
    """What to query on every db host."""
    section: Callable[[Context, Facts], StatusSection]
    problems: Callable[[Context, Facts], Iterable[Problem]] = lambda context, facts: ()
    details: Callable[[Context, Facts], Sequence[Fact[object]]] = lambda context, facts: ()
    """What `section` also needs from the primary, given the results of `facts`."""
    site_role: Callable[[Runtime], SiteRole | None] = lambda runtime: None
    """If it has paired the cluster with another, its role according to the connected hosts."""
    verifications: Callable[[Context, Facts], Iterable[Verification]] = lambda context, facts: ()
    """Its part of the promises, from results that the hosts have stored. A pure function, like `problems`."""
    host_facts: Callable[[Context], FactsByHost] = lambda context: {}
    """What `section` needs from particular hosts. It is read together with `facts`."""


def complete_assessment(assessment: Assessment, context: Context, facts: Facts) -> Assessment:
    """Add the capabilities' problems, and all verifications of the promises."""
    on_primary = facts.for_place(assessment.state.leader or facts.here)
    problems = list(assessment.problems)
    verifications = list(core_verifications(context, on_primary, assessment))
    for hooks in context.capabilities.hooks(StatusHooks):
        problems += hooks.problems(context, on_primary)
        verifications += hooks.verifications(context, on_primary)
    return with_verifications(replace(assessment, problems=tuple(problems)), verifications)
