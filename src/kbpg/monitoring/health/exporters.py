"""Monitoring: that the exporters run."""

from __future__ import annotations

from collections.abc import Iterable

from kbpg.health.check import HOST_FAULT, Check, Observation
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot
from kbpg.resources.container import Container
from kbpg.services.docker import DB_EXPORTERS, PROXY_EXPORTERS

NAMES = frozenset((*DB_EXPORTERS.names, *PROXY_EXPORTERS.names))


def exporters(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the exporters that are missing, stopped, or others than the inventory says."""
    for _, found in snapshot.differing(Container):
        name, host = found.placed.resource.id.removeprefix("container:"), found.placed.place
        if found.change and name in NAMES:
            will = f"start the container {name} on {host} as the inventory says"
            repair = Repair(Action.APPLY_STEP, host, will, parameters={"step": "08"})
            lines = tuple(found.change.lines())
            yield Observation(
                host,
                f"the container {name} is not as wanted: {lines[0]}",
                lines,
                repair=repair,
                subject=name,
            )


MONITORING_CHECKS = (
    Check(
        "exporter-container",
        "an exporter of metrics does not run as it should",
        Severity.WARNING,
        "Prometheus sees nothing of what it tells of, and alarms about that stay silent",
        "{kbpg} step 08 --limit {host}",
        exporters,
        explained_by=HOST_FAULT,
    ),
)
