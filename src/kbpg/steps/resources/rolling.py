"""Rolling changes: the order in which hosts are changed, and the checks before and after each."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from kbpg.cluster.assessment.host_promises import PARAMETERS_PROBE
from kbpg.cluster.assessment.problem import Blocks
from kbpg.cluster.assessment.queries import AssessmentQueries
from kbpg.cluster.assessment.verdict import assess
from kbpg.cluster.client_pause import LENIENT_PAUSE, PauseOptions
from kbpg.cluster.disruption import require_node_returns
from kbpg.cluster.node_progress import NodeProgress, poll_while_advancing
from kbpg.cluster.restart import REJOIN_TIMEOUT, await_rewind, restart_postgresql
from kbpg.cluster.startup import raise_if_start_keeps_failing, require_startable
from kbpg.cluster.subtransactions import warn_before_replica_restart
from kbpg.cluster.switchover import switchover
from kbpg.common.errors import KbpgError, NotConverged
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.lock import to_user_error
from kbpg.engine.model import Impact, Runtime, StartFailed
from kbpg.services.consensus import consensus_store, member_addresses
from kbpg.services.node_roles import node_parameters
from kbpg.services.patroni import (
    is_receiving_wal,
)
from kbpg.steps.resources.parameter_recovery import StartupParameters, unapplied_parameters_fact
from kbpg.steps.resources.patroni import DynamicConfig, PrimarySettings, is_primary
from kbpg.steps.resources.probe import Probe

JOIN_DEADLINE = 180.0
"""Seconds without progress for newly started nodes to stream before a serving node is restarted."""
LISTEN_DEADLINE = 10.0
"""Seconds for a newly started container to listen on its member port; measured: under 1 s."""


class OneNodeAtATime:
    """Changes db hosts one at a time: first those that need no restart, then the replicas, the primary last.

    Before a serving node is restarted, it must have no `Assessment.restart_blockers`, and its probes must not fail.
    The primary is restarted only after a switchover. Replicas that are not streaming come first, then those that lag,
    since they would block the restart of the others.

    Nodes that are down are started in the order of their Raft addresses, each once the previous one is listening: a
    member connects to those whose address sorts before its own, as text, and retries only after a second
    (pysyncobj/transport.py, connectionRetryTime; ADR 0022).
    """

    def __init__(self, context: Context, pause_options: PauseOptions = LENIENT_PAUSE) -> None:
        """`pause_options` controls how PgBouncer clients are paused during a switchover."""
        self._context = context
        self._manner = pause_options
        self._ask = AssessmentQueries.for_nodes(context)
        self._node = self._ask.node
        self._store = consensus_store(context)
        self._members = member_addresses(context)
        self._joining = False
        self._unapplied: Sequence[Sequence[Any]] = ()
        self.problems: dict[str, str] = {}
        """By proxy: problems during switchovers that may keep clients waiting longer."""
        self.facts: tuple[Fact[object], ...] = self._ask.db_host_facts

    def plan_batches(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        health = assess(self._context, facts, self._ask)

        def sort_key(place: str) -> tuple[bool, bool, bool, bool, str]:
            restarts = impacts[place] >= Impact.RESTART
            streams = restarts and is_receiving_wal(facts, self._node, place)
            current = restarts and health.is_current_replica(place)
            return (
                restarts,
                is_primary(facts, self._node, place),
                streams,
                current,
                self._members.get(place, "replica-only"),
            )

        started = [p for p, impact in impacts.items() if impact < Impact.RESTART]
        self._joining = any(facts.get_or_none(self._node, place) is None for place in started)
        return [[place] for place in sorted(impacts, key=sort_key)]

    def before_change(self, runtime: Runtime, impact: Impact) -> None:
        """Before a restart, require that all other nodes are healthy, and switch over. Raises `NotConverged`."""
        if impact < Impact.RESTART:
            return
        fact = unapplied_parameters_fact(self._context)
        rows = runtime.read(fact, runtime.place) or ()
        # A rollback is for all nodes, so it must not spread a replica's own values
        own = node_parameters(self._context.inventory, runtime.place)
        self._unapplied = [row for row in rows if row[0] not in own]
        if not self._context.inventory.has_failover:
            self._verify_promises(runtime)
            return
        self._require_safe_restart(runtime)
        self._verify_promises(runtime)
        self._joining = False
        if is_primary(runtime.facts, self._node, runtime.place):
            self._prepare_primary_restart(runtime)
            return
        for name in self._context.db_names:
            if is_primary(runtime.facts, self._node, name):
                warn_before_replica_restart(runtime, name)
        if not is_receiving_wal(runtime.facts, self._node, runtime.place):
            await_rewind(runtime, runtime.place)

    def _verify_promises(self, runtime: Runtime) -> None:
        require_node_returns(runtime, runtime.place)

    def _require_safe_restart(self, runtime: Runtime) -> None:
        """Wait for as long as all blockers may resolve by themselves. Raises `NotConverged`."""
        progress = NodeProgress(runtime, self._context.db_names, JOIN_DEADLINE)
        for _ in runtime.poll(each=self._context.db_names, over=progress.has_stalled):
            facts = runtime.refresh_facts(self._facts_by_db_host())
            if not (blockers := assess(self._context, facts, self._ask).restart_blockers(runtime.place)):
                return
            if not self._joining:
                progress.timer.seconds = min(problem.kind.settles_within for problem in blockers)
        raise NotConverged(
            f"cannot restart this node safely: {'; '.join(map(str, blockers))}",
            hint="repair the other nodes first: kbpg diagnose",
        )

    def _prepare_primary_restart(self, runtime: Runtime) -> None:
        problems = switchover(runtime, leaving=runtime.place, pause_options=self._manner).problems
        for name, problem in problems.items():
            runtime.report(f"{name}: {problem}")
        self.problems |= problems

    def after_change(self, runtime: Runtime, impact: Impact) -> None:
        """After a restart, wait for a healthy cluster; after a start, for the node's member port."""
        if impact < Impact.RESTART:
            if runtime.place in self._members:
                self._wait_for_member_port(runtime)
            return
        self._wait_until_healthy(runtime)

    def recover(self, runtime: Runtime, error: StartFailed) -> None:
        """Roll back what kept this node from starting, and add the result to `error`."""
        try:
            if not (undone := self._roll_back(runtime)):
                return
            error.detail = (*error.detail, f"rolled back: {', '.join(undone)}")
            self._wait_until_healthy(runtime, fail_early=False)
            self._restart_pending_nodes(runtime)
        except (KbpgError, NotKnown) as problem:
            error.detail = (*error.detail, f"the rollback did not finish: {to_user_error(problem).message}")
            error.hint = "correct the inventory, then run kbpg apply-all"
        else:
            error.detail = (*error.detail, "PostgreSQL is running on every node again")
            error.hint = "correct the value, or prepare the hosts for it"

    def _roll_back(self, runtime: Runtime, previous: Mapping[str, Any] | None = None) -> list[str]:
        """Return what was rolled back."""
        if not self._unapplied:
            return []
        runtime.report(
            f"PostgreSQL did not start on {runtime.place}: rolling the parameters back on all nodes"
        )
        return StartupParameters(self._context).roll_back(runtime, self._unapplied, previous)

    def _restart_pending_nodes(self, runtime: Runtime) -> None:
        """Restart the nodes that did start with parameters that have been rolled back."""
        order = RestartOrder(self._context, self._manner)
        facts = runtime.refresh_facts(order._facts_by_db_host())
        names = self._context.db_names_within_limit
        for (place,) in order.plan_batches(dict.fromkeys(names, Impact.RESTART), facts):
            if facts.get(self._node, place).pending_restart:
                there = runtime.for_place(place)
                order.before_change(there, Impact.RESTART)
                restart_postgresql(there, self._manner)
                order.after_change(there, Impact.RESTART)

    def _wait_until_healthy(self, runtime: Runtime, *, fail_early: bool = True) -> None:
        """Raises `NotConverged` on timeout and, with `fail_early`, `StartFailed` if this node does not start."""
        # Replay lag and full disks are left to the next restart's check, which knows whether they matter
        ask = replace(self._ask, postgres=None, member_disk=None)
        skipped = (self._ask.postgres, self._ask.member_disk)
        queries = dict.fromkeys(self._context.db_names, tuple(f for f in self.facts if f not in skipped))
        for _ in poll_while_advancing(runtime, self._context.db_names, REJOIN_TIMEOUT):
            health = assess(self._context, runtime.refresh_facts(queries), ask)
            problems = [str(problem) for problem in health.blocking_for(runtime.place, Blocks.OTHER_NODES)]
            if not problems:
                return
            if fail_early:
                raise_if_start_keeps_failing(runtime)
        raise NotConverged(
            f"timed out after {REJOIN_TIMEOUT:g} s waiting for the cluster to be healthy: {'; '.join(problems)}",
            detail=["no node has made progress in that time"],
        )

    def _wait_for_member_port(self, runtime: Runtime) -> None:
        """A timeout is not an error: the probe that follows reports it, with the node's log."""
        for _ in Poll(LISTEN_DEADLINE, 0.05):
            with suppress(ConnectionError, TimeoutError):
                runtime.host.open_tcp(self._store.member_port).close()
                return

    def _facts_by_db_host(self) -> dict[str, Sequence[Fact[object]]]:
        return dict.fromkeys(self._context.db_names, self.facts)


class OneProxyAtATime:
    """Replaces proxy containers one at a time, each once the previous proxy is serving again.

    An application that lists both proxies can always reach one. Changes without a restart run in parallel.
    """

    facts: tuple[Fact[object], ...] = ()

    def __init__(self, serves: Callable[[str], Probe]) -> None:
        """`serves` returns the probe that waits for the named proxy to serve."""
        self._serves = serves

    def plan_batches(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        """Return the proxies that only reload together, and each of the others alone."""
        together = [place for place, impact in impacts.items() if impact < Impact.RESTART]
        alone = [[place] for place in impacts if place not in together]
        return [together, *alone] if together else alone

    def before_change(self, runtime: Runtime, impact: Impact) -> None:
        """Nothing is required: a proxy that is down may be the one being repaired."""

    def after_change(self, runtime: Runtime, impact: Impact) -> None:
        """Wait until the proxy is serving. Raises `StartFailed`."""
        if impact < Impact.RESTART:
            return
        probe = self._serves(runtime.place)
        try:
            probe.wait_for_condition(runtime)
        except NotConverged as error:
            raise StartFailed(error.message, detail=probe.failure_details(runtime)) from error


class RestartOrder(OneNodeAtATime):
    """The order of restarts for parameter changes: if a limit decreases, the primary restarts first, in place.

    A replica keeps the primary's old value until the primary is restarted as the primary (see `HOT_STANDBY_LIMITS`),
    so a switchover would never apply it. If other limits increase in the same change, the replicas restart twice:
    before the primary for the increases, and after it for the decreases.
    """

    def __init__(
        self,
        context: Context,
        pause_options: PauseOptions = LENIENT_PAUSE,
        config: DynamicConfig | None = None,
    ) -> None:
        """`config` is the resource whose change makes the restarts necessary."""
        super().__init__(context, pause_options)
        self._config = config
        self._leader = PrimarySettings(context)
        self.facts = (*self.facts, *self._leader.facts)

    def before_change(self, runtime: Runtime, impact: Impact) -> None:
        """Raises `Refused` instead of stopping a node that is known not to start again."""
        if (status := runtime.facts.get_or_none(self._node)) and status.is_running:
            require_startable(runtime, [runtime.place], {})
        super().before_change(runtime, impact)

    def _verify_promises(self, runtime: Runtime) -> None:
        """A refusal would leave new parameters pending on all nodes, whereas a failed start rolls them back."""
        require_node_returns(runtime, runtime.place, ignored_probe=PARAMETERS_PROBE if self._config else None)

    def _roll_back(self, runtime: Runtime, previous: Mapping[str, Any] | None = None) -> list[str]:
        return super()._roll_back(runtime, self._config.replaced if self._config else previous)

    def plan_batches(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        """Return the hosts one by one; a host may appear twice."""
        order = super().plan_batches(impacts, facts)
        shift = self._leader.pending_limit_changes(facts)
        leader = [wave for wave in order if is_primary(facts, self._node, wave[0])]
        if not shift.shrinks or not leader:
            return order
        replicas = [wave for wave in order if wave not in leader]
        return [*(replicas if shift.grows else []), *leader, *replicas]

    def _prepare_primary_restart(self, runtime: Runtime) -> None:
        """Announce a restart in place, or switch over and wait for the old primary to stream: demotion takes time."""
        shrinks = sorted(self._leader.pending_limit_changes(runtime.facts).shrinks)
        if shrinks:
            runtime.report(
                f"restarting the primary {runtime.place} without a switchover to lower {', '.join(shrinks)}"
            )
            return
        super()._prepare_primary_restart(runtime)
        self._wait_until_healthy(runtime)
