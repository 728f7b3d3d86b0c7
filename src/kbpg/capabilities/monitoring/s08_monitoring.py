"""Step 08: metrics exporters on every host and, if configured, Prometheus."""

from __future__ import annotations

from collections.abc import Sequence

from kbpg.capabilities.monitoring import server_containers
from kbpg.capabilities.monitoring.exporter_containers import (
    exporter_directories,
    exporter_removal,
    exporter_resources,
    host_exporters,
    metrics_probe,
    unused_exporter_removal,
)
from kbpg.engine.context import Context
from kbpg.engine.model import (
    CONTROLLER,
    Placed,
    Stage,
    on_each,
)
from kbpg.steps.images import exporters_image
from kbpg.steps.resources.image import Images


def stages(context: Context) -> Sequence[Stage]:
    """Return the stages of step 08. Without `monitoring:`, they remove what was installed earlier."""
    inventory = context.inventory
    if inventory.monitoring is None:
        gone = tuple(Placed(host.name, exporter_removal(context, host)) for host in context.hosts)
        return (*server_containers.monitoring_server_stages(context), Stage("remove exporters", gone))
    names = [host.name for host in context.hosts]
    each = [(host, exporter) for host in context.hosts for exporter in host_exporters(context, host)]
    directories = tuple(p for host in context.hosts for p in exporter_directories(context, host))
    return (
        Stage("image", (Placed(CONTROLLER, Images("exporters", [exporters_image(context)], names)),)),
        Stage("directories", directories),
        Stage(
            "exporters", tuple(Placed(h.name, r) for h, e in each for r in exporter_resources(context, h, e))
        ),
        Stage("metrics", tuple(Placed(h.name, metrics_probe(h, e)) for h, e in each)),
        *server_containers.monitoring_server_stages(context),
        Stage("remove unused exporters", on_each(context.proxy_names, unused_exporter_removal(context))),
    )
