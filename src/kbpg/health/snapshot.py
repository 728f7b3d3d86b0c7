"""A snapshot of the cluster's state, with the accessors that health checks use."""

import shlex
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from functools import cached_property
from typing import Any

from kbpg.cluster.assessment.queries import AssessmentQueries
from kbpg.cluster.assessment.verdict import Assessment, assess
from kbpg.cluster.outage.reader import OutageReader
from kbpg.cluster.outage.state import Outage
from kbpg.cluster.outage.verdict import decide
from kbpg.cluster.subtransactions import awaited_transactions
from kbpg.common.errors import HostError
from kbpg.common.local import format_kbpg_command
from kbpg.engine.compare import Comparison, compare
from kbpg.engine.context import Context
from kbpg.engine.facts import UNEXPECTED_RESPONSE, CountedFacts, Fact, Facts, NotChecked
from kbpg.engine.model import CLUSTER, CONTROLLER, Impact, Placed, Resource, Step
from kbpg.engine.transport.host import Reader
from kbpg.health.batch import QUERY_TIMEOUT, query_hosts
from kbpg.health.queries import (
    HealthQueries,
    LogsFact,
    StepResources,
    checked_containers,
)
from kbpg.health.slowness import Slowness, find_slow_hosts
from kbpg.health.status_hooks import complete_assessment
from kbpg.inventory.hosts import Host
from kbpg.services.consensus_record import is_migration_due
from kbpg.services.docker import ContainersFact
from kbpg.services.haproxy import Server
from kbpg.services.layout import host_paths
from kbpg.services.machine import ClockFact, HardwareFact
from kbpg.services.patroni import NodeStatus
from kbpg.services.pgbouncer import PgBouncerStatus
from kbpg.services.quorum import ConsensusMember
from kbpg.services.sessions import Backend

STARTUP_GRACE = 20.0
"""Seconds after a container starts during which PostgreSQL may be recovering and Raft members reconnecting."""


class Snapshot:
    """The results of one round of queries. Reading from a snapshot never contacts a host.

    `unreachable` maps the hosts without a connection to their errors. `taken` is the snapshot's Unix time.
    `placed` lists every step's resources with their locations, as `queries.list_step_resources` returns them.
    """

    def __init__(
        self,
        context: Context,
        facts: Facts,
        items: StepResources,
        unreachable: Mapping[str, HostError] | None = None,
        taken: float | None = None,
    ) -> None:
        self.context = context
        self.placed = items
        self.taken = taken
        self.facts = CountedFacts(facts)
        self.inventory = context.inventory
        self.unreachable: Mapping[str, HostError] = unreachable or {}
        self.ask = HealthQueries(context)
        self.paths = host_paths(context)
        self.unread: set[str] = set()
        """Hosts whose logs a check requested but which have not been read."""
        self._comparisons: dict[tuple[int, str, str], Comparison | None] = {}

    # --- The assessment ---

    @cached_property
    def _assessment(self) -> tuple[Assessment, int]:
        """The assessment, and how often it lacked a fact."""
        facts = CountedFacts(self.facts)
        found = assess(self.context, facts, AssessmentQueries.for_cluster(self.context), self.unreachable)
        return complete_assessment(found, self.context, facts), facts.missed

    @property
    def health(self) -> Assessment:
        assessment, missed = self._assessment
        self.facts.missed += missed
        return assessment

    @cached_property
    def outage(self) -> Outage:
        return OutageReader(self.context, self.facts, frozenset(self.unreachable)).read()

    @property
    def way_out(self) -> str | None:
        """The remedy that comes before all others; None if there is a primary."""
        return None if self.primaries else decide(self.outage).advice(self.kbpg_command)

    # --- Hosts ---

    @property
    def connected_db_hosts(self) -> list[str]:
        return [name for name in self.context.db_names if name not in self.unreachable]

    @property
    def connected_voters(self) -> list[str]:
        return [name for name in self.connected_db_hosts if not self.inventory.topology.is_replica_only(name)]

    @property
    def connected_proxies(self) -> list[str]:
        return [name for name in self.context.proxy_names if name not in self.unreachable]

    @property
    def connected_hosts(self) -> list[Host]:
        return [host for host in self.context.hosts if host.name not in self.unreachable]

    @property
    def slow_hosts(self) -> dict[str, Slowness]:
        return find_slow_hosts(self.facts, self.context.host_names)

    @cached_property
    def host_names_by_address(self) -> dict[str, str]:
        return {str(host.address): host.name for host in self.inventory.hosts}

    # --- Commands ---

    @property
    def kbpg_command(self) -> str:
        return format_kbpg_command(self.inventory.path)

    def format_ssh_command(self, name: str, command: str, *words: str) -> str:
        """Return an ssh command line that, run on the controller, executes `command` as root on the host.

        `words` are additional arguments and are shell-quoted.
        """
        command = f"{command} {shlex.join(words)}" if words else command
        return self.context.ssh_command(name, command)

    # --- Query results ---

    def on_primary[T](self, fact: Fact[T]) -> T | None:
        return self.facts.get_or_none(fact, self.primary)

    def if_queried[T](self, fact: Fact[T], host: str) -> T | None:
        """Return the value of a fact that only some diagnoses query, or None."""
        return self.facts.get_or_none(fact, host) if self.facts.was_queried(fact, host) else None

    def on_nodes[T](self, fact: Fact[T]) -> dict[str, T]:
        found = {name: self.facts.get_or_none(fact, name) for name in self.connected_db_hosts}
        return {name: value for name, value in found.items() if value is not None}

    def query_error(self, fact: Fact[Any], host: str) -> str:
        """Return why a fact is unknown on a host, or "" if it is known or a slow host left it unchecked."""
        error = self.facts.get_error(fact, host)
        return "" if error is None or isinstance(error, NotChecked) else error.reason

    def unresponsive_reason(self, host: str) -> str:
        """Return why a connected host answers no queries at all, or "" if it answers any."""
        return self.query_error(HardwareFact(), host) if self.containers(host) is None else ""

    def patroni_status(self, host: str) -> NodeStatus | None:
        return self.facts.get_or_none(self.ask.node, host)

    def member_status(self, host: str) -> ConsensusMember | None:
        return self.facts.get_or_none(self.ask.member, host)

    def haproxy_servers(self, proxy: str) -> tuple[Server, ...] | None:
        return self.facts.get_or_none(self.ask.haproxy, proxy)

    def pgbouncer_status(self, proxy: str) -> PgBouncerStatus | None:
        return self.facts.get_or_none(self.ask.pooler, proxy)

    def containers_fact(self, host: str) -> ContainersFact:
        return checked_containers(self.context, host)

    def containers(self, host: str) -> Mapping[str, Mapping[str, Any]] | None:
        """Return kbpg's containers on the host by name, as `docker inspect` shows them."""
        return self.facts.get_or_none(self.containers_fact(host), host)

    def container_state(self, host: str, container: str) -> str | None:
        """Return the container's status (such as "running"), "missing", or None if Docker did not respond."""
        found = self.containers(host)
        if found is None:
            return None
        return str(found[container]["State"]["Status"]) if container in found else "missing"

    def is_running(self, host: str, container: str) -> bool:
        return self.container_state(host, container) == "running"

    def is_recently_started(self, host: str, container: str) -> bool:
        found = (self.containers(host) or {}).get(container)
        if found is None or self.taken is None:
            return False
        clock = self.facts.get_or_none(ClockFact(), host)
        started = datetime.fromisoformat(str(found["State"]["StartedAt"])[:19]).replace(tzinfo=UTC)
        now = self.taken + (clock.seconds if clock else 0.0)
        return now - started.timestamp() < STARTUP_GRACE

    def container_log(self, host: str, container: str) -> tuple[str, ...]:
        """Return the last lines of a container's log, or () if there is none.

        If the host's logs have not been read, add the host to `unread` and return ().
        """
        fact = self._logs_fact(host)
        if not self.facts.was_queried(fact, host):
            self.unread.add(host)
            return ()
        return (self.facts.get_or_none(fact, host) or {}).get(container, ())

    def with_logs(self, readers: Mapping[str, Reader], deadline: float = QUERY_TIMEOUT) -> Snapshot:
        """Return a snapshot that includes the logs of the `unread` hosts whose Docker responded earlier.

        Takes at most `deadline` seconds. Returns `self` if there are no logs to read.
        """
        queries = {name: [self._logs_fact(name)] for name in self.unread if self.containers(name) is not None}
        if not queries:
            return self
        facts = self.facts.merged_with(query_hosts(readers, queries, deadline=deadline))
        return Snapshot(self.context, facts, self.placed, self.unreachable, self.taken)

    def _logs_fact(self, host: str) -> LogsFact:
        return LogsFact(self.containers_fact(host).names)

    @property
    def primaries(self) -> list[str]:
        return [name for name, node in self.on_nodes(self.ask.node).items() if node.is_primary]

    @property
    def primary(self) -> str | None:
        return self.primaries[0] if len(self.primaries) == 1 else None

    @property
    def streaming_replicas(self) -> set[str]:
        """Return the replicas that stream from the primary; empty unless there is exactly one primary."""
        return {each.name for each in self.health.state.members if self.primary and each.is_following}

    def awaited_transactions(self, replica: str) -> list[Backend]:
        """Return the primary's transactions that keep the replica from finishing its start."""
        return awaited_transactions(self.context, self.facts, replica, self.primary) if self.primary else []

    @property
    def system_identifier(self) -> str:
        """Return the system identifier that the primary reports, or "" if it is unknown."""
        node = self.on_primary(self.ask.node)
        return node.system_identifier if node else ""

    def drifted_resources(self, *kinds: type[Resource]) -> Iterable[tuple[Step, Comparison]]:
        """Yield the resources of these kinds (default: all) that are known to differ from their desired state."""
        if self.context.inventory.peer_is_missing:  # the desired state is unknown
            return
        for step, item in self.placed:
            if not kinds or isinstance(item.resource, kinds):
                found = self._compare_resource(step, item)
                if found and found.change and not found.is_unknown:
                    yield step, found

    def is_between_stores(self, place: str) -> bool:
        """Return whether Patroni's image, container and files there may rightly be those for either consensus store.

        A check that gets True cannot judge them, and counts as inconclusive.
        """
        is_between = place in self.context.db_names and is_migration_due(self.context, self.facts)
        self.facts.missed += is_between
        return is_between

    def step_impact(self, step: int, place: str) -> Impact:
        """Return the highest client impact among the changes that the step would make at `place`."""
        everywhere = (CLUSTER, CONTROLLER)
        found = [
            each.impact
            for one, each in self.drifted_resources()
            if one.number == step and (place in everywhere or each.placed.place in (place, *everywhere))
        ]
        return max(found, default=Impact.NONE)

    def _compare_resource(self, step: Step, item: Placed) -> Comparison | None:
        if item.place in self.unreachable:
            return None
        key = (step.number, item.place, item.resource.id)
        if key not in self._comparisons:
            try:
                self._comparisons[key] = compare(item, self.facts.for_place(item.place))
            except UNEXPECTED_RESPONSE:
                # Unexpected responses: other checks report them as `check-failed`
                self._comparisons[key] = None
        found = self._comparisons[key]
        self.facts.missed += found is None or found.is_unknown
        return found

    def postgres_settings(self, host: str) -> dict[str, tuple[str, str, bool]]:
        """Return PostgreSQL's settings by name: value, unit, whether a restart is pending."""
        rows = self.facts.get_or_none(self.ask.views.settings, host) or ()
        return {str(name): (str(value), str(unit or ""), bool(wait)) for name, value, unit, wait in rows}
