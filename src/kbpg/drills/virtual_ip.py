"""The drill in which the proxy with the virtual IP address loses its PgBouncer."""

from kbpg.common.errors import NotConverged, Refused
from kbpg.common.wait import Poll
from kbpg.drills.observer import DrillCluster, RunningDrill
from kbpg.services.layout import PGBOUNCER
from kbpg.services.virtual_ip import AddressesFact, ReachableFact, holders

MOVE_TIMEOUT = 15.0
POLL_INTERVAL = 0.05


def _current_holders(drill_cluster: DrillCluster) -> list[str]:
    facts = drill_cluster.runtime.refresh_facts(
        dict.fromkeys(drill_cluster.context.proxy_names, (AddressesFact(),))
    )
    return holders(drill_cluster.context, facts)


def current_holder(drill_cluster: DrillCluster) -> str:
    """Return the proxy that has the address. Raises `Refused` unless there is exactly one."""
    found = _current_holders(drill_cluster)
    if len(found) != 1:
        raise Refused(f"{len(found)} proxies have the virtual IP address", hint="kbpg diagnose")
    return found[0]


def stop_pgbouncer(drill_cluster: DrillCluster, target: str) -> None:
    """Kill PgBouncer so that Docker does not restart it."""
    drill_cluster.links.call_on_host(target, lambda host: host.run(["docker", "kill", PGBOUNCER]))


def await_move(running: RunningDrill) -> None:
    """Wait until the former holder can connect to the address on another proxy. Raises `NotConverged`."""
    drill_cluster = running.drill_cluster
    inventory = running.drill_cluster.context.inventory
    fact = ReachableFact(str(inventory.cluster.virtual_ip), inventory.ports.pgbouncer)
    if not Poll(MOVE_TIMEOUT, POLL_INTERVAL).until(lambda: drill_cluster.runtime.read(fact, running.target)):
        raise NotConverged(f"{fact.address} did not move from {running.target} within {MOVE_TIMEOUT:g} s")
    running.happened("moved", f"{fact.address} accepts connections on {current_holder(drill_cluster)}")
