"""Step 08: metrics exporters on every host and, if configured, Prometheus."""

from collections.abc import Iterator

from kbpg.capabilities.monitoring import server_containers
from kbpg.capabilities.monitoring.exporter_containers import (
    exporter_directories,
    exporter_removal,
    exporter_resources,
    metrics_probes,
    unused_exporter_removal,
)
from kbpg.engine.context import Context
from kbpg.engine.model import (
    Stage,
    on_each,
)
from kbpg.steps.images import exporters_image
from kbpg.steps.resources.image import Images
from kbpg.steps.stage_list import on_controller, per_host, stage_list


@stage_list
def stages(context: Context) -> Iterator[Stage]:
    """Without `monitoring:`, the stages remove what was installed earlier."""
    hosts = context.hosts
    if context.inventory.monitoring is None:
        yield from server_containers.monitoring_server_stages(context)
        yield Stage("remove exporters", per_host(context, hosts, exporter_removal))
        return
    image = Images("exporters", [exporters_image(context)], [host.name for host in hosts])
    yield Stage("image", on_controller(image))
    yield Stage("directories", per_host(context, hosts, exporter_directories))
    yield Stage("exporters", per_host(context, hosts, exporter_resources))
    yield Stage("metrics", per_host(context, hosts, metrics_probes))
    yield from server_containers.monitoring_server_stages(context)
    yield Stage("remove unused exporters", on_each(context.proxy_names, unused_exporter_removal(context)))
