"""A resource that changes nothing and waits for a condition to become true within a timeout."""

from collections.abc import Callable, Iterable

from kbpg.cluster.node_progress import ContainerProgress, NodeProgress
from kbpg.common.errors import NotConverged
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import Change, Have, Resource, Runtime, State, Unknown, Want
from kbpg.steps.resources.files import Sources


class Probe(Resource):
    """Waits up to `deadline` seconds for `see(facts)` to equal `expected`.

    `sources`: the facts to poll, each with its host.
    `evidence_of`: returns details that explain a timeout.
    `remarks_of`: returns what was skipped although the condition holds, such as hosts that `--host` excludes.
    `follows_nodes`: count only the time in which no db host makes progress, such as with a clone or WAL replay.
    `follows_container`: instead, count only the time in which this container is not starting on a host of `sources`.
    """

    waits = True

    def __init__(
        self,
        name: str,
        expected: State,
        see: Callable[[Facts], State],
        sources: Sources,
        *,
        deadline: float,
        evidence_of: Callable[[Runtime], list[str]] | None = None,
        remarks_of: Callable[[Facts], list[str]] | None = None,
        follows_nodes: bool = False,
        follows_container: str | None = None,
    ) -> None:
        self.id = f"probe:{name}"
        self._expected = expected
        self._see = see
        self._sources = tuple(sources)
        self._deadline = deadline
        self._follows_nodes = follows_nodes
        self._follows_container = follows_container
        self._evidence_of = evidence_of
        self._remarks_of = remarks_of

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return self._sources

    def want(self, facts: Facts) -> Want:
        return self._expected

    def have(self, facts: Facts) -> Want:
        return self._see(facts)

    def plan_notes(self, facts: Facts) -> list[str]:
        return self._remarks_of(facts) if self._remarks_of else []

    def fix(self, runtime: Runtime, change: Change) -> None:
        self.wait_for_condition(runtime)

    def wait_for_condition(self, runtime: Runtime) -> None:
        """Poll until the condition holds.

        Raises `NotConverged` with the last observed state on timeout, and `HostError` if a connection is lost.
        """
        by_host: dict[str, list[Fact[object]]] = {}
        for host, fact in self._sources:
            by_host.setdefault(host, []).append(fact)
        have: Have = Unknown("not checked yet")
        for _ in runtime.poll(self._deadline, each=by_host, over=self._stall_check(runtime)):
            runtime.refresh_facts(by_host)
            try:
                have = self._see(runtime.facts)
            except NotKnown as reason:
                have = Unknown(reason.reason)
            if have == self._expected:
                return
        seen = "; ".join(Change(have, self._expected).diff_lines())
        raise NotConverged(f"timed out after {self._deadline:g} s: {seen}")

    def _stall_check(self, runtime: Runtime) -> Callable[[], bool] | None:
        if self._follows_nodes:
            return NodeProgress(runtime, runtime.context.db_names, self._deadline).has_stalled
        if self._follows_container:
            hosts = [host for host, _ in self._sources]
            return ContainerProgress(runtime, hosts, self._follows_container, self._deadline).has_stalled
        return None

    def failure_details(self, runtime: Runtime) -> list[str]:
        return self._evidence_of(runtime) if self._evidence_of else []
