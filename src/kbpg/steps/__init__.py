"""The installation steps, in order. Commands, help texts and documentation are derived from this tuple."""

from __future__ import annotations

import importlib
from collections.abc import Sequence

from kbpg.engine.context import Context
from kbpg.engine.model import Stage, Step


def _lazy_step(number: int, name: str, summary: str) -> Step:
    """Return a step. Its module, such as `s03_haproxy`, is imported only when its stages are needed."""
    module = f"{__name__}.s{number:02d}_{name}"

    def stages(context: Context) -> Sequence[Stage]:
        found: Sequence[Stage] = importlib.import_module(module).stages(context)
        return found

    return Step(number, name, summary, stages)


PREPARE = _lazy_step(
    1, "prepare", "check the hosts; set up Docker, directories, kernel settings, clock, firewall"
)
PATRONI = _lazy_step(2, "patroni", "build the Patroni image, start the cluster, wait until it is healthy")
ALL: tuple[Step, ...] = (
    _lazy_step(0, "credentials", "generate or complete credentials/postgres.env and the certificates"),
    PREPARE,
    PATRONI,
    _lazy_step(3, "haproxy", "HAProxy on the proxies: one port to the primary, one to the replicas"),
    _lazy_step(4, "pgbouncer", "PgBouncer on the proxies: transaction pools to the primary"),
    _lazy_step(
        5,
        "pgvector",
        "the application's role and database, pgvector on every node; other databases and roles",
    ),
    _lazy_step(
        6,
        "diagnostics",
        "check the primary, replicas, quorum, pgvector, routes, and a query as the application",
    ),
    _lazy_step(7, "backup", "pgBackRest: repositories, WAL archiving, scheduled backups"),
    _lazy_step(8, "monitoring", "metrics exporters on every host, and Prometheus"),
)
