"""Health checks for nodes that run but make no progress, from the reports of their own probes."""

from collections.abc import Iterable

from kbpg.cluster.assessment import rules
from kbpg.health.check import HOST_FAULT, Check, Observation
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.services.layout import PATRONI


def _remedy_on_host(snapshot: Snapshot, host: str) -> str:
    """A restart ends a hung process, but cannot repair a disk."""
    stall = snapshot.health.state.progress[host].stall
    if stall in ("postmaster", "replay", "receiver", "wal"):
        return snapshot.format_ssh_command(host, f"docker restart -t 3 {PATRONI}")
    if stall == "full":
        return snapshot.format_ssh_command(
            host, "df -h --output=target,avail,iavail", snapshot.paths.data_mount
        )
    if stall == "probe":
        return f"{{kbpg}} step 01 --host {host}"
    return snapshot.format_ssh_command(host, "dmesg -T --level=err,warn")


def check_primary_stalled(snapshot: Snapshot) -> Iterable[Observation]:
    state = snapshot.health.state
    for problem in snapshot.health.of_kind(rules.PRIMARY_STALLED):
        why_not = state.progress[problem.host].no_failover
        timeout = snapshot.inventory.timers.stall_timeout
        replicas = [each for name, each in state.progress.items() if name != problem.host]
        yield Observation(
            problem.host,
            problem.detail,
            (
                f"no automatic failover: {why_not}"
                if why_not
                else f"it fences itself after at most {timeout} s",
            ),
            ""
            if any(not each.blocks_writes for each in replicas)
            else _remedy_on_host(snapshot, problem.host),
        )


def check_node_stalled(snapshot: Snapshot) -> Iterable[Observation]:
    for problem in snapshot.health.of_kind(rules.NODE_STALLED):
        fenced = snapshot.health.state.progress[problem.host].fenced
        evidence = ("it was the primary, and rejoins by itself once its disk works",) if fenced else ()
        yield Observation(problem.host, problem.detail, evidence, _remedy_on_host(snapshot, problem.host))


def check_recent_fencing(snapshot: Snapshot) -> Iterable[Observation]:
    for host, node in snapshot.on_nodes(snapshot.ask.node).items():
        if node.progress.fencings:
            yield Observation(host, "it stalled as the primary and fenced itself within the last 10 minutes")


CHECKS = (
    Check(
        "primary-stalled",
        "the primary is stalled",
        Severity.CRITICAL,
        "commits or new connections hang, although PostgreSQL and Patroni are running",
        "{kbpg} failover fence --yes",
        check_primary_stalled,
        explained_by=(*HOST_FAULT, "disk-full"),
    ),
    Check(
        "node-stalled",
        "a node's disk or one of its processes makes no progress",
        Severity.CRITICAL,
        "a stalled replica cannot take over, and serves no reads once its data is out of date",
        f"docker restart -t 3 {PATRONI}",
        check_node_stalled,
        explained_by=(*HOST_FAULT, "disk-full", "data-permissions"),
    ),
    Check(
        "primary-fenced",
        "a stall caused a failover",
        Severity.NOTICE,
        "the cause may return; after two such failovers in 10 minutes, a stalled primary waits for an operator",
        "{kbpg} logs --host {host} patroni",
        check_recent_fencing,
        explained_by=("node-stalled", "disk-full"),
    ),
)
