"""Health check for the Prometheus exporters."""

from __future__ import annotations

from collections.abc import Iterable

from kbpg.health.check import HOST_FAULT, Check, Observation
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot
from kbpg.resources.container import Container
from kbpg.services.docker import DB_EXPORTERS, PROXY_EXPORTERS

EXPORTER_CONTAINERS = frozenset((*DB_EXPORTERS.names, *PROXY_EXPORTERS.names))


def check_exporter_containers(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the exporter containers that are missing, stopped, or differ from the inventory."""
    for _, found in snapshot.drifted_resources(Container):
        name, host = found.placed.resource.id.removeprefix("container:"), found.placed.place
        if found.change and name in EXPORTER_CONTAINERS:
            will = f"start the container {name} on {host} as configured in the inventory"
            repair = Repair(Action.APPLY_STEP, host, will, parameters={"step": "08"})
            lines = tuple(found.change.diff_lines())
            yield Observation(
                host,
                f"the container {name} is not in the expected state: {lines[0]}",
                lines,
                repair=repair,
                subject=name,
            )


MONITORING_CHECKS = (
    Check(
        "exporter-container",
        "a metrics exporter is not running as configured",
        Severity.WARNING,
        "Prometheus does not receive this exporter's metrics, so alerts based on them cannot fire",
        "{kbpg} step 08 --limit {host}",
        check_exporter_containers,
        explained_by=HOST_FAULT,
    ),
)
