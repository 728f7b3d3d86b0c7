"""`apply-all` on a standby succeeds only if it streams from the source."""

from collections.abc import Iterator

from kbpg.capabilities.sites.state import site_fact, site_report
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import CLUSTER, Placed, Stage, State
from kbpg.steps.hooks import InstallHooks
from kbpg.steps.resources.probe import Probe

STREAMING_DEADLINE = 60.0


def _streaming_stage(context: Context) -> Iterator[Stage]:
    def read_state(facts: Facts) -> State:
        report = site_report(context, facts)
        return {"streaming": bool(report and (report.streaming or not report.standby))}

    if context.inventory.site:
        sources = [(name, site_fact(context)) for name in context.db_names]
        probe = Probe(
            "this site is the source, or streams from it",
            {"streaming": True},
            read_state,
            sources,
            deadline=STREAMING_DEADLINE,
            follows_nodes=True,
        )
        yield Stage("other site", (Placed(CLUSTER, probe),))


INSTALL = InstallHooks(database_stages=_streaming_stage)
