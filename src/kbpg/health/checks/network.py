"""Health checks for network connectivity between the hosts."""

from __future__ import annotations

from collections.abc import Iterable

from kbpg.health.check import CONTAINER_FAULT, Check, Observation
from kbpg.health.checks.containers import build_preflight_subject
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.resources import preflight


def check_blocked_ports(snapshot: Snapshot) -> Iterable[Observation]:
    for host in snapshot.connected_hosts:
        if problem := preflight.check_blocked_ports(build_preflight_subject(snapshot, host)):
            yield Observation(host.name, problem.text, problem.detail, problem.hint)


CHECKS = (
    Check(
        "port-blocked",
        "other hosts cannot reach a port",
        Severity.WARNING,
        "replication, consensus, HAProxy and backups need these ports; a failover to a node that no proxy can reach "
        "is an outage",
        "open the ports on {host}; docs/firewall.md lists them",
        check_blocked_ports,
        explained_by=CONTAINER_FAULT,
    ),
)
