"""Repair an object on the primary before the stages that cannot succeed without it."""

from collections.abc import Iterable

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import ABSENT, Change, Resource, Runtime, Want
from kbpg.steps.resources.databases import PrimaryResource


class EarlyRepair(Resource):
    """Like `resource`, but without a difference while there is no writable primary. Its own stage follows later."""

    def __init__(self, resource: PrimaryResource) -> None:
        self.id = f"early:{resource.id}"
        self._resource = resource.with_local_commits()  # the replicas may need this repair to connect

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return self._resource.required_facts(place, context)

    def want(self, facts: Facts) -> Want:
        return self._resource.want(facts) if self._can_repair(facts) else ABSENT

    def have(self, facts: Facts) -> Want:
        return self._resource.have(facts) if self._can_repair(facts) else ABSENT

    def _can_repair(self, facts: Facts) -> bool:
        try:
            self._resource.have(facts)
            return not self._resource.is_on_standby_site(facts)
        except NotKnown:
            return False

    def fix(self, runtime: Runtime, change: Change) -> None:
        self._resource.fix(runtime, change)
