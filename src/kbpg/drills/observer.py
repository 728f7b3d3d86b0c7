"""Observe the cluster during a drill, by polling every node over SSH several times a second."""

import http.client
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

import psycopg
from psycopg.sql import SQL, Composed

from kbpg.cluster import consensus_members
from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.queries import AssessmentQueries
from kbpg.cluster.assessment.verdict import assess
from kbpg.cluster.node_progress import NodeProgress
from kbpg.cluster.replicas import find_primary, list_switchover_candidates
from kbpg.common.errors import HostError, NotConverged
from kbpg.common.parallel import Task, join_tasks, run_in_background
from kbpg.common.wait import Poll
from kbpg.drills.workload import Workload, connect_as_application
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import CLUSTER, Runtime
from kbpg.engine.options import Options
from kbpg.engine.transport import rest, sql
from kbpg.engine.transport.host import Writer
from kbpg.engine.transport.options import ConnectDeadline
from kbpg.engine.transport.reconnecting import ReconnectingHosts, connect_one
from kbpg.engine.transport.settings import Recorder
from kbpg.inventory.model import Inventory
from kbpg.services.patroni import ClusterFact, NodeFact, NodeStatus

# --- Connections ---


RECONNECT_DEADLINE = ConnectDeadline(3.0)
"""Short, so that a host that is off is retried soon."""


def reconnecting_host_links(
    inventory: Inventory, options: Options, journal: Recorder, hosts: Mapping[str, Writer]
) -> ReconnectingHosts:
    """Return connections that reconnect when a host comes back; `hosts` are those already connected."""
    options = replace(options, accept_new_host_keys=False)
    return ReconnectingHosts(
        partial(connect_one, inventory, options, journal, deadline=RECONNECT_DEADLINE), hosts
    )


# --- The cluster under test ---


@dataclass(frozen=True)
class DrillCluster:
    """The cluster that a drill runs on. `report` prints a progress line."""

    context: Context
    links: ReconnectingHosts
    controller: Writer
    report: Callable[[str], None]

    @property
    def runtime(self) -> Runtime:
        return make_cluster_runtime(
            self.context,
            self.links.connected_hosts,
            self.controller,
            lambda place, text: self.report(f"{place}: {text}"),
        )

    def reconnect(self, name: str, seconds: float) -> None:
        """Wait until the host runs a command. Raises `HostError`."""
        self.links.call_with_retries(name, seconds, lambda host: host.run(["true"]))

    def current_primary(self) -> str:
        """Return the primary's name. Raises `Refused` if there is none."""
        return find_primary(self.runtime)

    def best_replica(self) -> str:
        """Return the best failover candidate. Raises `Refused` if there is no primary."""
        runtime = self.runtime
        return list_switchover_candidates(runtime, find_primary(runtime))[0].name

    def first_proxy(self) -> str:
        return self.context.proxy_names[0]

    def execute_on_primary(self, login: sql.Login, *statements: SQL | Composed) -> None:
        """Raises `KbpgError`."""
        self.links.call_on_host(self.current_primary(), lambda host: sql.execute(host, login, *statements))

    def whole_cluster_target(self) -> str:
        """Return "", the target of a drill that affects the whole cluster."""
        return ""


@dataclass
class RunningDrill:
    """A running drill, as passed to the hooks that run while clients are active.

    `clock` returns the seconds since the drill began. `happened` records an event's kind and text. `lasts` is the
    fault's planned duration in seconds. `set_aside` are the timelines whose rows the drill deliberately discards.
    """

    drill_cluster: DrillCluster
    target: str
    workload: Workload
    clock: Callable[[], float]
    happened: Callable[[str, str], None]
    lasts: float
    problems: list[str] = field(default_factory=list)
    set_aside: set[int] = field(default_factory=set)


# --- Polling the nodes ---


NODE_POLL_INTERVAL = 0.3
NODE_TIMEOUT = 1.0
"""Seconds for a node to respond; a frozen or partitioned one never does."""


@dataclass(frozen=True, slots=True)
class NodeSample:
    """One poll of a node: its status (None without a response) and who it thinks holds the leader lock."""

    at: float
    host: str
    node: NodeStatus | None
    leader: str | None = None

    @property
    def is_primary(self) -> bool:
        return self.node is not None and self.node.is_primary


class Observer:
    """A context manager that polls every node and appends the results to `node_samples`."""

    def __init__(self, context: Context, links: ReconnectingHosts, clock: Callable[[], float]) -> None:
        self._context = context
        self._links = links
        self._clock = clock
        self.node_samples: list[NodeSample] = []
        self._latest: dict[str, NodeSample] = {}
        self._ends = threading.Event()
        self._pollers: list[Task[None]] = []

    def __enter__(self) -> Observer:
        for name in self._context.db_names:
            self._pollers.append(run_in_background(self._poll_node_until_stopped, name, unattended=True))
        return self

    def __exit__(self, *exc: object) -> None:
        self._ends.set()
        for poller in self._pollers:
            join_tasks([poller], timeout=10.0)

    @property
    def current_primary(self) -> str:
        """Return the node whose latest poll says that it is the primary; "" if none or several do."""
        leaders = [sample.host for sample in self._latest.values() if sample.is_primary]
        return leaders[0] if len(leaders) == 1 else ""

    def replication_problem(self) -> str:
        """Return why there is not exactly one primary with all other nodes streaming from it, or ""."""
        names = self._context.db_names
        latest = dict(self._latest)
        unresponsive = [name for name in names if (sample := latest.get(name)) is None or sample.node is None]
        if unresponsive:
            return f"Patroni on {', '.join(unresponsive)} is not responding"
        knowledge = FactStore()
        node = NodeFact(self._context.inventory.ports.patroni)
        for name in names:
            knowledge.put(name, {node.key: latest[name].node})
        found = assess(self._context, Facts(knowledge, CLUSTER), AssessmentQueries(node))
        kinds = rules.NO_PRIMARY, rules.SPLIT_BRAIN, rules.NOT_STREAMING, rules.NO_SYNCHRONOUS_STANDBY
        return "; ".join(map(str, found.of_kind(*kinds)))

    def _poll_node_until_stopped(self, name: str) -> None:
        while not self._ends.wait(NODE_POLL_INTERVAL):
            polled_at = self._clock()
            try:
                sample = self._links.call_on_host(name, partial(self._sample_node, polled_at))
            except HostError:
                sample = NodeSample(polled_at, name, None)
            self._latest[name] = sample
            self.node_samples.append(sample)

    def _sample_node(self, polled_at: float, host: Writer) -> NodeSample:
        port = self._context.inventory.ports.patroni
        node = NodeFact(port)
        cluster = ClusterFact(port)
        try:
            answer = rest.request(host, "GET", port, node.path, timeout=NODE_TIMEOUT)
            status = node.parse(answer.status, answer.body)
            answer = rest.request(host, "GET", port, cluster.path, timeout=NODE_TIMEOUT)
            members = cluster.parse(answer.status, answer.body)
        except OSError, http.client.HTTPException, NotKnown:
            return NodeSample(polled_at, host.name, None)
        leader = next((member.name for member in members if member.role in ("leader", "standby_leader")), "")
        return NodeSample(polled_at, host.name, status, leader)


# --- Waiting for a healthy cluster ---


HEALTHY_TIMEOUT = 120.0
"""Seconds for the cluster to become healthy again. Measured: 20 to 50, and 100 after a partition."""
WAIT_INTERVAL = 0.25


def wait_until_healthy(drill_cluster: DrillCluster, observer: Observer | None = None) -> str:
    """Wait until all replicas stream, all members are connected and every proxy serves; return the primary.

    Raises `NotConverged` with the remaining problem after `HEALTHY_TIMEOUT` without progress.
    """
    if observer is None:
        with Observer(drill_cluster.context, drill_cluster.links, time.monotonic) as own:
            return wait_until_healthy(drill_cluster, own)
    progress = NodeProgress(drill_cluster.runtime, drill_cluster.context.db_names, HEALTHY_TIMEOUT)
    for _ in Poll(HEALTHY_TIMEOUT, WAIT_INTERVAL, over=progress.has_stalled):
        missing = (
            observer.replication_problem()
            or routing_problem(drill_cluster)
            or consensus_problem(drill_cluster)
        )
        if not missing:
            return observer.current_primary
    raise NotConverged(
        f"timed out after {HEALTHY_TIMEOUT:g} s waiting for a healthy cluster: {missing}",
        hint="kbpg diagnose",
    )


def routing_problem(drill_cluster: DrillCluster) -> str:
    """Return the first proxy and port through which the drill database cannot be queried, or ""."""
    ports = drill_cluster.context.inventory.ports
    for proxy in drill_cluster.context.inventory.proxies:
        for port in (ports.pgbouncer, ports.primary, ports.replicas):
            try:
                with connect_as_application(drill_cluster.context, str(proxy.address), port) as connection:
                    connection.execute("select 1")
            except OSError, psycopg.Error:
                return f"could not query the database through {proxy.name} port {port}"
    return ""


def consensus_problem(drill_cluster: DrillCluster) -> str:
    """Return which members are disconnected, or "". Members that are not connected cannot elect a leader."""
    try:
        return "; ".join(consensus_members.read_consensus(drill_cluster.runtime).connectivity_problems)
    except HostError as error:
        return error.message
