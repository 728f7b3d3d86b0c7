"""The scrape targets: which metrics are served on which hosts and ports."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kbpg.engine.context import Context
    from kbpg.inventory.model import Host


@dataclass(frozen=True)
class Target:
    """The `/metrics` endpoint of one service on one host. `job` is the kind of service."""

    job: str
    host: Host
    port: int


def list_scrape_targets(context: Context) -> Iterator[Target]:
    """Yield all targets, grouped by job."""
    inventory = context.inventory
    ports = inventory.ports
    for job, port, hosts in (
        ("patroni", ports.patroni, context.db_hosts),
        ("haproxy", ports.stats, inventory.proxies),
        ("postgresql", ports.postgresql_metrics, context.db_hosts),
        ("pgbouncer", ports.pgbouncer_metrics, inventory.proxies),
        ("host", ports.host_metrics, inventory.hosts),
    ):
        for host in hosts:
            yield Target(job, host, port)
