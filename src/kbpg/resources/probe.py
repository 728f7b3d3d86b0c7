"""A resource that changes nothing and waits for a condition to become true within a timeout."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from kbpg.cluster.restart import CloneAwareTimeout, WaitTimeout
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import Change, Have, Resource, Runtime, State, Unknown, Want
from kbpg.errors import NotConverged

Sources = Sequence[tuple[str, Fact[object]]]


class Probe(Resource):
    """Waits up to `deadline` seconds for `see(facts)` to equal `wanted`.

    `sources`: the facts to poll, each with its host.
    `evidence_of`: returns details that explain a timeout.
    `remarks_of`: returns what was skipped although the condition holds, such as hosts that `--host` excludes.
    `clones`: extend the timeout while a replica is being cloned; `sources` must include every db host's `NodeFact`.
    """

    waits = True

    def __init__(
        self,
        name: str,
        wanted: State,
        see: Callable[[Facts], State],
        sources: Sources,
        *,
        deadline: float,
        evidence_of: Callable[[Runtime], list[str]] | None = None,
        remarks_of: Callable[[Facts], list[str]] | None = None,
        clones: bool = False,
    ) -> None:
        self.id = f"probe:{name}"
        self._wanted, self._see, self._sources = wanted, see, tuple(sources)
        self._deadline, self._clones = deadline, clones
        self._evidence_of, self._remarks_of = evidence_of, remarks_of

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return self._sources

    def want(self, facts: Facts) -> Want:
        return self._wanted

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
        patience = CloneAwareTimeout(runtime, self._deadline) if self._clones else WaitTimeout(self._deadline)
        by_host: dict[str, list[Fact[object]]] = {}
        for host, fact in self._sources:
            by_host.setdefault(host, []).append(fact)
        have: Have = Unknown("not checked yet")
        for _ in runtime.poll(each=by_host, over=patience.has_expired):
            runtime.refresh_facts(by_host)
            try:
                have = self._see(runtime.facts)
            except NotKnown as reason:
                have = Unknown(reason.reason)
            if have == self._wanted:
                return
        seen = "; ".join(Change(have, self._wanted).diff_lines())
        raise NotConverged(f"timed out after {patience.seconds:g} s: {seen}")

    def failure_details(self, runtime: Runtime) -> list[str]:
        return self._evidence_of(runtime) if self._evidence_of else []
