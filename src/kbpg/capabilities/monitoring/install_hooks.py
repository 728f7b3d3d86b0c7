"""Additions to the core's steps."""

from kbpg.engine.context import Context
from kbpg.inventory.hosts import Host
from kbpg.inventory.pooler_processes import (
    pooler_processes,
)
from kbpg.inventory.types import LOOPBACK
from kbpg.services.layout import (
    ALERTMANAGER,
    HOST_METRICS,
    PGBOUNCER_EXPORTERS,
    POSTGRESQL_METRICS,
    PROMETHEUS,
)
from kbpg.steps.hooks import InstallHooks
from kbpg.steps.resources.preflight.ports import RequiredPort


def _metrics_ports(context: Context, host: Host) -> tuple[RequiredPort, ...]:
    if context.inventory.monitoring is None:
        return ()
    ports = context.inventory.ports
    at = (host.address,)
    postgresql = RequiredPort(ports.postgresql_metrics, "PostgreSQL metrics", POSTGRESQL_METRICS, at)
    pgbouncer = [
        RequiredPort(
            process.metrics_port(ports.pgbouncer_metrics),
            "PgBouncer metrics",
            PGBOUNCER_EXPORTERS[process.number - 1],
            at,
        )
        for process in pooler_processes(context.inventory.pgbouncer.processes)
    ]
    server = (
        RequiredPort(ports.prometheus, "Prometheus", PROMETHEUS, (LOOPBACK,)),
        RequiredPort(ports.alertmanager, "Alertmanager", ALERTMANAGER, (LOOPBACK,)),
    )
    here = context.inventory.monitoring.server == host.name
    return (
        RequiredPort(ports.host_metrics, "host metrics", HOST_METRICS, at),
        *([postgresql] if context.inventory.is_db(host.name) else ()),
        *(pgbouncer if context.inventory.is_proxy(host.name) else ()),
        *(server if here else ()),
    )


INSTALL = InstallHooks(ports=_metrics_ports)
