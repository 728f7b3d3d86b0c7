"""The scrape targets: which metrics are served on which hosts and ports."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kbpg.inventory.pooler_processes import (
    pooler_processes,
)

if TYPE_CHECKING:
    from kbpg.inventory.hosts import Host
    from kbpg.inventory.model import Inventory


@dataclass(frozen=True)
class Target:
    """The `/metrics` endpoint of one service on one host. `job` is the kind of service."""

    job: str
    host: Host
    port: int


def list_scrape_targets(inventory: Inventory, nodes: Sequence[Host] = ()) -> Iterator[Target]:
    """Yield all targets, grouped by job. During an upgrade, `nodes` are the db hosts that serve clients."""
    ports = inventory.ports
    nodes = nodes or inventory.db
    processes = pooler_processes(inventory.pgbouncer.processes)
    for job, port, hosts in (
        ("patroni", ports.patroni, nodes),
        ("haproxy", ports.stats, inventory.proxies),
        ("postgresql", ports.postgresql_metrics, nodes),
        *(("pgbouncer", each.metrics_port(ports.pgbouncer_metrics), inventory.proxies) for each in processes),
        ("host", ports.host_metrics, inventory.hosts),
    ):
        for host in hosts:
            yield Target(job, host, port)
