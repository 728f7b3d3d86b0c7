"""Health checks for network connectivity between the hosts."""

from collections.abc import Iterable

from kbpg.engine.model import CLUSTER
from kbpg.health.check import CONTAINER_FAULT, Check, Observation
from kbpg.health.checks.system import observe_preflight
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.services.path_mtu import MTU_ADVICE, find_mtu_problem
from kbpg.steps.resources.preflight.network import check_blocked_ports


def check_path_mtu(snapshot: Snapshot) -> Iterable[Observation]:
    if problem := find_mtu_problem(snapshot.inventory, snapshot.facts):
        evidence = (*map(str, problem.paths), MTU_ADVICE)
        yield Observation(CLUSTER, problem.summary, evidence, problem.remedy(snapshot.inventory))


MTU_CHECK = Check(
    "path-mtu",
    "the hosts' MTU is too large for the network",
    Severity.CRITICAL,
    "health checks may pass while replication, commits and SSH hang; this may cause the other findings",
    "ip link set INTERFACE mtu SIZE",
    check_path_mtu,
    explained_by=(),
)
CHECKS = (
    Check(
        "port-blocked",
        "other hosts cannot reach a port",
        Severity.WARNING,
        "replication, consensus, HAProxy and backups need these ports; a failover to a node that no proxy can reach "
        "is an outage",
        "open the ports on {host}; docs/firewall.md lists them",
        observe_preflight(check_blocked_ports),
        explained_by=CONTAINER_FAULT,
    ),
)
