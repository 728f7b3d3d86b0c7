"""The installation steps, in order. Commands, help texts and documentation are derived from `all_steps`."""

import importlib
from collections.abc import Sequence
from functools import cache

from kbpg.engine.capability import Capabilities, StepEntry
from kbpg.engine.context import Context
from kbpg.engine.model import Stage, Step


@cache  # steps are compared with each other
def _lazy_step(entry: StepEntry) -> Step:
    """Return a step whose module is imported only when its stages are needed."""

    def stages(context: Context) -> Sequence[Stage]:
        found: Sequence[Stage] = importlib.import_module(entry.module).stages(context)
        return found

    return Step(entry.number, entry.name, entry.summary, stages)


def _core_step(number: int, name: str, summary: str) -> Step:
    return _lazy_step(StepEntry(number, name, f"{__name__}.s{number:02d}_{name}", summary))


PREPARE = _core_step(
    1, "prepare", "check the hosts; set up Docker, directories, kernel settings, clock, firewall"
)
PATRONI = _core_step(2, "patroni", "build the Patroni image, start the cluster, wait until it is healthy")
PGBOUNCER = _core_step(4, "pgbouncer", "PgBouncer on the proxies: transaction pools to the primary")
CORE_STEPS: tuple[Step, ...] = (
    _core_step(0, "credentials", "generate or complete credentials/postgres.env and the certificates"),
    PREPARE,
    PATRONI,
    _core_step(3, "haproxy", "HAProxy on the proxies: one port to the primary, one to the replicas"),
    PGBOUNCER,
    _core_step(
        5,
        "pgvector",
        "the application's role and database, pgvector on every node; other databases and roles",
    ),
    _core_step(
        6,
        "diagnostics",
        "check the primary, replicas, quorum, pgvector, routes, and a query as the application",
    ),
)


def all_steps(capabilities: Capabilities) -> tuple[Step, ...]:
    return (*CORE_STEPS, *map(_lazy_step, capabilities.steps))
