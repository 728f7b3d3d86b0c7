"""Step 08: metrics exporters on every host and, if configured, Prometheus."""

from collections.abc import Iterator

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
    Resource,
    Stage,
    on_each,
)
from kbpg.inventory.hosts import Host
from kbpg.steps.images import exporters_image
from kbpg.steps.resources.image import Images
from kbpg.steps.stage_list import on_controller, per_host, stage_list


@stage_list
def stages(context: Context) -> Iterator[Stage]:
    """Without `monitoring:`, the stages remove what was installed earlier."""
    hosts = context.hosts
    if context.inventory.monitoring is None:
        yield from server_containers.monitoring_server_stages(context)
        yield Stage("remove exporters", per_host(context, hosts, _exporter_removals))
        return
    image = Images("exporters", [exporters_image(context)], [host.name for host in hosts])
    yield Stage("image", on_controller(image))
    yield Stage("directories", per_host(context, hosts, exporter_directories))
    yield Stage("exporters", per_host(context, hosts, _exporters))
    yield Stage("metrics", per_host(context, hosts, _metrics_probes))
    yield from server_containers.monitoring_server_stages(context)
    yield Stage("remove unused exporters", on_each(context.proxy_names, unused_exporter_removal(context)))


def _exporters(context: Context, host: Host) -> Iterator[Resource]:
    for exporter in host_exporters(context, host):
        yield from exporter_resources(context, host, exporter)


def _metrics_probes(context: Context, host: Host) -> list[Resource]:
    return [metrics_probe(host, exporter) for exporter in host_exporters(context, host)]


def _exporter_removals(context: Context, host: Host) -> list[Resource]:
    return [exporter_removal(context, host)]
