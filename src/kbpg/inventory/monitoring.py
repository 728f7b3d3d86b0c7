"""The inventory's `monitoring` section: who may scrape the metrics, and which host stores them and sends alerts."""

from typing import Annotated

from pydantic import Field

from kbpg.common.units import DAY
from kbpg.inventory.types import Duration, EmptyList, HostName, LocalPath, Network, Section


class Monitoring(Section):
    """Exporters on every host, plus Prometheus and Alertmanager if `server` is set."""

    scrape_from: Annotated[tuple[Network, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="networks and addresses from which your own Prometheus may scrape the metrics, such as "
        "[10.20.0.5]; requires prepare.firewall: managed. The cluster's hosts are always allowed",
    )
    server: HostName | None = Field(
        None,
        description="the proxy that runs Prometheus and Alertmanager (null: none; scrape the metrics with your own "
        "Prometheus)",
    )
    keep: Duration = Field(
        15 * DAY,
        ge=3600,
        le=3650 * DAY,
        description="seconds for which Prometheus on monitoring.server retains metrics, such as 15d",
    )
    receivers: LocalPath | None = Field(
        None,
        description="file on the controller that defines the alert receivers, in Alertmanager's syntax "
        "(null: alerts are displayed but not sent)",
    )
    heartbeat: LocalPath | None = Field(
        None,
        description="file on the controller with a URL that is called every minute while alerts can be delivered "
        "(null: none)",
    )
    check_every: Duration = Field(
        300, ge=60, le=DAY, description="seconds between the health checks of kbpg monitoring watch"
    )
