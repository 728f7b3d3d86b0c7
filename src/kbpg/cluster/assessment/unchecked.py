"""Report a host as slow, instead of drawing conclusions from the queries that it had no time to answer."""

from collections.abc import Iterable, Mapping

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.problem import Problem, ProblemKind
from kbpg.cluster.assessment.queries import AssessmentQueries
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotChecked
from kbpg.engine.model import CLUSTER


def without_unchecked_problems(
    problems: Iterable[Problem], context: Context, facts: Facts, ask: AssessmentQueries
) -> list[Problem]:
    """Return the problems that rest on answers, and `HOST_SLOW` for each host with an unchecked query."""
    unchecked = {
        name: [fact for fact in queries if isinstance(facts.get_error(fact, name), NotChecked)]
        for name, queries in ask.by_host(context).items()
    }
    slow = [name for name, queries in unchecked.items() if queries]
    sources = _sources_by_kind(ask)

    def rests_on_missing_answer(problem: Problem) -> bool:
        hosts = slow if problem.host == CLUSTER else [problem.host]
        missing = [fact for name in hosts for fact in unchecked.get(name, ())]
        return any(fact in missing for fact in sources.get(problem.kind, ()))

    return [
        *(problem for problem in problems if not rests_on_missing_answer(problem)),
        *(Problem(rules.HOST_SLOW, name, f"{name} is slow", "it was not fully checked") for name in slow),
    ]


def _sources_by_kind(ask: AssessmentQueries) -> Mapping[ProblemKind, tuple[Fact[object] | None, ...]]:
    """Return the kinds that a missing answer causes, with the queries concerned."""
    return {
        rules.NO_PRIMARY: (ask.node,),
        rules.NOT_STREAMING: (ask.node,),
        rules.PATRONI_UNRESPONSIVE: (ask.node,),
        rules.POSTGRES_UNRESPONSIVE: (ask.postgres,),
        rules.NO_QUORUM: (ask.member,),
        rules.MEMBER_UNRESPONSIVE: (ask.member,),
        rules.HAPROXY_UNRESPONSIVE: (ask.haproxy, ask.haproxy_port),
        rules.PGBOUNCER_UNRESPONSIVE: (ask.pooler, ask.pgbouncer_port),
    }
