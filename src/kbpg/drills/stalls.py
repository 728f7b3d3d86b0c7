"""Faults in which PostgreSQL's processes hang while Patroni keeps running."""

from kbpg.common.errors import KbpgError, NotConverged
from kbpg.common.local import load_host_script
from kbpg.common.wait import Poll
from kbpg.drills.observer import DrillCluster
from kbpg.engine.transport.host import Writer
from kbpg.inventory.model import Inventory
from kbpg.services.haproxy import HaproxyFact
from kbpg.services.layout import PATRONI

MARGIN = 60
"""Seconds on top of the configured limit, after which the drill fails and the processes resume by themselves."""


def _signal(host: Writer, *arguments: object) -> None:
    script = load_host_script("stall-postgres.sh")
    host.run(["docker", "exec", PATRONI, "sh", "-c", script, "kbpg-drill", *map(str, arguments)])


def freeze_primary(drill_cluster: DrillCluster, target: str) -> None:
    seconds = drill_cluster.context.inventory.timers.stall_timeout + MARGIN
    drill_cluster.links.call_on_host(target, lambda host: _signal(host, "primary", seconds))


def freeze_replay(drill_cluster: DrillCluster, target: str) -> None:
    seconds = drill_cluster.context.inventory.haproxy.replica_max_delay + MARGIN
    drill_cluster.links.call_on_host(target, lambda host: _signal(host, "replay", seconds))


def freeze_checkpointer(host: Writer, seconds: int) -> None:
    """As on a slow disk, checkpoints take this much longer, and the checkpointer reloads no setting meanwhile."""
    _signal(host, "checkpointer", seconds)


def resume_processes(host: Writer) -> None:
    _signal(host, "resume")


def await_failover(drill_cluster: DrillCluster, target: str) -> None:
    seconds = drill_cluster.context.inventory.timers.stall_timeout + MARGIN
    if not Poll(seconds, 0.5).until(lambda: drill_cluster.current_primary() != target, KbpgError):
        raise NotConverged(
            f"no replica took over from the stalled {target} in {seconds} s", hint="kbpg diagnose"
        )


def await_no_reads(drill_cluster: DrillCluster, target: str) -> None:
    fact = HaproxyFact(drill_cluster.context.inventory.ports.stats)

    def is_down(proxy: str) -> bool:
        return any(
            (s.proxy, s.name, s.is_up) == ("replicas", target, False)
            for s in drill_cluster.runtime.read(fact, proxy) or ()
        )

    seconds = drill_cluster.context.inventory.haproxy.replica_max_delay + MARGIN
    if not Poll(seconds, 0.5).until(lambda: all(map(is_down, drill_cluster.context.proxy_names))):
        raise NotConverged(f"the stalled {target} still serves reads after {seconds} s", hint="kbpg plan")


def needs_stall_timeout(inventory: Inventory) -> str:
    return "" if inventory.timers.stall_timeout else "timers.stall_timeout is 0"


def needs_max_delay(inventory: Inventory) -> str:
    return (
        ""
        if 0 < inventory.haproxy.replica_max_delay <= 300
        else "haproxy.replica_max_delay is 0 or over 5 minutes"
    )
