"""Alarms: that the programs run which send them, as nobody else says so."""

from __future__ import annotations

from collections.abc import Iterable

from kbpg.health.check import HOST_FAULT, Check, Observation
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot
from kbpg.resources.container import Container
from kbpg.services.docker import PROMETHEUS_CONTAINERS


def senders(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield Prometheus and Alertmanager where they are missing, stopped, or others than the inventory says."""
    for _, found in snapshot.differing(Container):
        name, host = found.placed.resource.id.removeprefix("container:"), found.placed.place
        if found.change and name in PROMETHEUS_CONTAINERS.names:
            will = f"start the container {name} on {host} as the inventory says"
            repair = Repair(Action.APPLY_STEP, host, will, parameters={"step": "08"})
            lines = tuple(found.change.lines())
            text = f"the container {name} is not as wanted: {lines[0]}"
            yield Observation(host, text, lines, repair=repair, subject=name)


ALARM_CHECKS = (
    Check(
        "prometheus-container",
        "Prometheus or Alertmanager does not run as it should",
        Severity.WARNING,
        "nobody is told of faults, and no metrics are kept",
        "{kbpg} step 08 --limit {host}",
        senders,
        explained_by=HOST_FAULT,
    ),
)
