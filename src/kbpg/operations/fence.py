"""Fence a primary that cannot shut down, and have a replica promoted.

The request goes through a replica, because a hung disk may block SSH logins and Docker on the primary's host. No
replica is promoted before the leader lock has been released or has expired.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from kbpg.cluster.node_progress import NodeProgress
from kbpg.cluster.outage.permit import Fence, Promote
from kbpg.cluster.outage.reader import OutageReader, unreachable_hosts
from kbpg.cluster.outage.refusals import require_permit
from kbpg.cluster.outage.state import most_advanced
from kbpg.cluster.single_copy import allow_single_copy
from kbpg.cluster.switchover import write_directly
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.common.local import load_host_script
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.operations.failover import PROMOTION_TIMEOUT, fail_over, read_failover_state
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import (
    ClusterFact,
    Member,
    NodeFact,
    NodeStatus,
)

_KILL = (
    'pid=$(timeout 10 docker inspect -f "{{.State.Pid}}" "$1") && { [ "$pid" = 0 ] || kill -KILL "$pid"; }'
)
"""The kernel kills all of a container's processes with its first. Docker restarts it once they have exited."""


@dataclass(frozen=True)
class FencePlan:
    """The user gives up the commits of the nodes `at_risk`. With `manual`, Patroni would elect no replica."""

    primary: str
    replicas: tuple[str, ...]
    at_risk: tuple[str, ...]
    manual: bool

    @property
    def leaves_one_node(self) -> bool:
        return len(self.replicas) == 1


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
    return {name for view in views.values() for name, member in view.items() if member.holds_leader_lock}


def plan_fencing(runtime: Runtime, given_up: Collection[str] = ()) -> FencePlan:
    """Changes nothing, and queries only Patroni, because a shell on the primary's host may hang. Raises `Refused`."""
    nodes, views = _read_nodes(runtime)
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
    outage = OutageReader(runtime.context, runtime.facts, unreachable_hosts(runtime)).read()
    permit = require_permit(outage, Fence(primary), given_up)
    lacks_quorum = bool(permit.at_risk) and runtime.context.inventory.has_synchronous_standby
    return FencePlan(primary, permit.candidates, permit.at_risk, manual=paused or lacks_quorum)


def request_fencing(runtime: Runtime, plan: FencePlan) -> bool:
    """Return whether the primary's Patroni has fenced it. Raises `Refused` if the cluster has changed."""
    now = plan_fencing(runtime, given_up=runtime.context.db_names)
    if now.primary != plan.primary or not set(now.at_risk) <= set(plan.at_risk):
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


def _promote_replica(runtime: Runtime, plan: FencePlan) -> None:
    """Only now is the /sync key final. It may put nodes at risk that the user has not given up."""
    outage = read_failover_state(runtime)
    best = most_advanced([outage.node(name) for name in plan.replicas])
    action = Promote(best.name if best else plan.replicas[0], fenced=plan.primary)
    fail_over(runtime, outage, action, require_permit(outage, action, plan.at_risk))


def await_successor(runtime: Runtime, plan: FencePlan) -> str:
    """Return the new primary once it has committed a write. Raises `KbpgError`."""
    seconds = runtime.context.inventory.timers.ttl + PROMOTION_TIMEOUT
    if (
        plan.manual
        and _await_release(runtime, plan.primary, seconds)
        and not _lock_holders(_read_nodes(runtime)[1])
    ):
        _promote_replica(runtime, plan)
    problem = "no replica was promoted"
    must_suspend_strict_mode = plan.leaves_one_node
    for _ in runtime.poll(over=NodeProgress(runtime, plan.replicas, seconds).has_stalled):
        for name in (name for name, node in _read_nodes(runtime)[0].items() if node.is_primary):
            if must_suspend_strict_mode:  # the store may have had no quorum before the election
                allow_single_copy(runtime, name)
                must_suspend_strict_mode = False
            try:
                write_directly(runtime.context, runtime.hosts[name])
            except HostError as error:
                problem = f"{name} is the primary, but a test write fails: {error.reason}"
            else:
                return name
    raise NotConverged(
        f"no progress for {seconds:g} s after fencing {plan.primary}: {problem}", hint="kbpg diagnose"
    )
