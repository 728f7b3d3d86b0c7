"""What `plan` and `apply-all` do while their session is being opened."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from kbpg.cli import output
from kbpg.common.errors import Refused, UsageError
from kbpg.engine.context import Context
from kbpg.engine.facts import FactsByHost, merge_facts
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Stage, Step
from kbpg.engine.preparation import Preparation
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Writer
from kbpg.services import tls_change
from kbpg.services.consensus_record import find_record
from kbpg.services.membership import membership_facts
from kbpg.services.serving import effective_context, effective_context_facts

READING_HOSTS_MESSAGE = "reading the hosts"


class StepPreparation(Preparation):
    """Computes the stages of some steps while the SSH connections are being opened.

    That takes 0.2 s, most of it to import the steps' modules and to compile their templates.
    """

    def __init__(self, steps: Sequence[Step], *, removes_hosts: bool = False) -> None:
        self._steps = steps
        self._removes_hosts = removes_hosts
        self._context: Context | None = None
        self._stages: Mapping[Step, Sequence[Stage]] = {}

    def preload(self, context: Context) -> None:
        self._stages = {step: step.stages(context) for step in self._steps}
        self._context = context

    def stages_for(self, context: Context) -> Mapping[Step, Sequence[Stage]]:
        """Return no stages if the context has changed since, as it does when a host supplies a password."""
        return self._stages if context is self._context else {}

    def first_queries(self, context: Context) -> FactsByHost:
        membership = membership_facts(context) if self._removes_hosts else {}
        return merge_facts(tls_change.tls_mode_facts(context), membership)

    def unreachable_details(
        self, context: Context, reachable: Mapping[str, Writer], controller: Writer
    ) -> Sequence[str]:
        """Return the unmet requirements of the reachable hosts, and a hint about --host."""
        runtime = make_cluster_runtime(context, reachable, controller)
        facts = runtime.refresh_facts(dict.fromkeys(context.db_names, effective_context_facts(context)))
        unmet = []
        # An interrupted migration is finished before any check: its own containers hold the store's ports
        if not find_record(context, facts).leaving:
            with suppress(Refused, UsageError):  # reported once the hosts can be reached
                context = effective_context(context, facts)
            unmet = Run(context, reachable, controller).unmet_requirements(self._steps)
        lines = [f"  {line.text}" for line in output.format_failed_outcomes(unmet)]
        if lines:
            lines.insert(0, "also, on the reachable hosts:")
        if reachable:
            lines.append(f"to continue with only the reachable hosts: --host {','.join(reachable)}")
        return lines
