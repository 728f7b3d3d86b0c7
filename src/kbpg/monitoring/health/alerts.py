"""Health check for Prometheus and Alertmanager, which cannot alert on their own failure."""

from __future__ import annotations

from collections.abc import Iterable

from kbpg.health.check import HOST_FAULT, Check, Observation
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot
from kbpg.resources.container import Container
from kbpg.services.docker import PROMETHEUS_CONTAINERS


def check_alerting_containers(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the Prometheus and Alertmanager containers that are missing, stopped, or differ from the inventory."""
    for _, found in snapshot.drifted_resources(Container):
        name, host = found.placed.resource.id.removeprefix("container:"), found.placed.place
        if found.change and name in PROMETHEUS_CONTAINERS.names:
            will = f"start the container {name} on {host} as configured in the inventory"
            repair = Repair(Action.APPLY_STEP, host, will, parameters={"step": "08"})
            lines = tuple(found.change.diff_lines())
            text = f"the container {name} is not in the expected state: {lines[0]}"
            yield Observation(host, text, lines, repair=repair, subject=name)


ALERTING_CHECKS = (
    Check(
        "prometheus-container",
        "Prometheus or Alertmanager is not running as configured",
        Severity.WARNING,
        "no alerts are sent, and no metrics are stored",
        "{kbpg} step 08 --limit {host}",
        check_alerting_containers,
        explained_by=HOST_FAULT,
    ),
)
