"""Fence a primary that cannot shut down, and have a replica promoted.

The request goes through a replica, because a hung disk may block SSH logins and Docker on the primary's host. No
replica is promoted before the leader lock has been released or has expired.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from kbpg.cluster.node_progress import NodeProgress
from kbpg.cluster.switchover import write_directly
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.common.local import load_host_script
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.operations.failover import PROMOTION_TIMEOUT, fail_over, read_failover_state
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import (
    LEADER_ROLES,
    ClusterFact,
    Member,
    NodeFact,
    NodeStatus,
    synchronous_node_count,
)
from kbpg.steps.resources.wal_position import most_advanced_host

_KILL = (
    'pid=$(timeout 10 docker inspect -f "{{.State.Pid}}" "$1") && { [ "$pid" = 0 ] || kill -KILL "$pid"; }'
)
"""The kernel kills all of a container's processes with its first. Docker restarts it once they have exited."""


@dataclass(frozen=True)
class FencePlan:
    """`loss` is why acknowledged commits may be lost, or "". With `manual`, Patroni would elect no replica."""

    primary: str
    replicas: tuple[str, ...]
    loss: str
    manual: bool


def _read_nodes(runtime: Runtime) -> tuple[dict[str, NodeStatus], dict[str, dict[str, Member]]]:
    """Return each responding node's status, and its view of the members. All are keyed by inventory name."""
    port = runtime.context.inventory.ports.patroni
    names = {h.address: h.name for h in runtime.context.topology.voter_hosts}
    node = NodeFact(port)
    cluster = ClusterFact(port)
    facts = runtime.refresh_facts({name: (node, cluster) for name in names.values() if name in runtime.hosts})
    nodes = {name: found for name in names.values() if (found := facts.get_or_none(node, name))}
    return nodes, {
        n: {names.get(m.host, m.name): m for m in facts.get_or_none(cluster, n) or ()} for n in nodes
    }


def _lock_holders(views: Mapping[str, Mapping[str, Member]]) -> set[str]:
    return {name for view in views.values() for name, member in view.items() if member.role in LEADER_ROLES}


def plan_fencing(runtime: Runtime) -> FencePlan:
    """Changes nothing. Raises `Refused`."""
    (nodes, views) = _read_nodes(runtime)
    names = runtime.context.topology.voters
    paused = any(node.paused for node in nodes.values())
    holders = _lock_holders(views)
    if not holders and paused and any(node.receiving for node in nodes.values()):
        holders = (
            set(names) - nodes.keys()
        )  # a hung Patroni has lost its lock, and nothing has stopped PostgreSQL
    if len(holders) != 1 or not holders <= set(names):
        raise Refused("cannot fence: the nodes do not report one primary", hint="kbpg diagnose")
    (primary,) = holders
    running = [name for name, node in nodes.items() if name != primary and node.is_running]
    replicas = tuple(name for name in running if not nodes[name].progress.blocks_writes)
    if not replicas:
        raise Refused(f"cannot fence {primary}: no replica can take over", hint="kbpg diagnose")
    if not runtime.context.inventory.has_synchronous_standby:
        return FencePlan(primary, replicas, "replication is asynchronous", paused)
    standbys = {name for name, member in views[replicas[0]].items() if member.role.endswith("_standby")}
    # A paused Patroni does not check the quorum itself, and the view omits members whose key has expired
    unknown = (set(names) - {primary} if paused else standbys) - set(running)
    if len(unknown) >= synchronous_node_count(len(names)):
        return FencePlan(
            primary, replicas, f"{', '.join(sorted(unknown))} may have commits that the others lack", True
        )
    if not standbys & set(running):
        return FencePlan(primary, replicas, "no running replica is a synchronous standby", True)
    return FencePlan(primary, replicas, "", paused)


def request_fencing(runtime: Runtime, plan: FencePlan) -> bool:
    """Return whether the primary's Patroni has fenced it. Raises `Refused` if the cluster has changed."""
    if (now := plan_fencing(runtime)).primary != plan.primary or now.loss not in ("", plan.loss):
        raise Refused("nothing was changed: the cluster's state has just changed", hint="kbpg status")
    inventory = runtime.context.inventory
    address = f"{inventory.host(plan.primary).address}:{inventory.ports.patroni}"
    argv = ["docker", "exec", "--interactive", PATRONI, "python3", "-", address]
    script = load_host_script("fence_primary.py").encode()
    return runtime.hosts[now.replicas[0]].run(argv, stdin=script, check=False).ok


def kill_container(host: Writer) -> None:
    """Raises `HostError`."""
    host.run(["sh", "-c", _KILL, "kbpg-fence", PATRONI], timeout=20)


def _await_release(runtime: Runtime, primary: str, seconds: float) -> bool:
    for _ in runtime.poll(seconds):
        nodes, views = _read_nodes(runtime)
        holders = _lock_holders(views)
        is_released = primary not in holders and (holders or not any(n.receiving for n in nodes.values()))
        if any(views.values()) and is_released:
            return True
    return False


def await_successor(runtime: Runtime, plan: FencePlan) -> str:
    """Return the new primary once it has committed a write. Raises `KbpgError`."""
    seconds = runtime.context.inventory.timers.ttl + PROMOTION_TIMEOUT
    if (
        plan.manual
        and _await_release(runtime, plan.primary, seconds)
        and not _lock_holders(_read_nodes(runtime)[1])
    ):
        outage = read_failover_state(runtime)
        ranked = {name: position for name in plan.replicas if (position := outage.node(name).position)}
        best = most_advanced_host(ranked) or plan.replicas[0]
        # The plan has accounted for the nodes that cannot be read
        accept_loss = bool(plan.loss) or not outage.nodes_ahead_of(outage.node(best))
        fail_over(runtime, outage, best, accept_loss=accept_loss)
    problem = "no replica was promoted"
    for _ in runtime.poll(over=NodeProgress(runtime, plan.replicas, seconds).has_stalled):
        for name in (name for name, node in _read_nodes(runtime)[0].items() if node.is_primary):
            try:
                write_directly(runtime.context, runtime.hosts[name])
            except HostError as error:
                problem = f"{name} is the primary, but a test write fails: {error.reason}"
            else:
                return name
    raise NotConverged(
        f"no progress for {seconds:g} s after fencing {plan.primary}: {problem}", hint="kbpg diagnose"
    )
