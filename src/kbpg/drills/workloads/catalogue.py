"""The workloads, their routes and their pace."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from kbpg.drills.workloads import clients
from kbpg.drills.workloads.dump import dump_and_restore, find_client_programs
from kbpg.drills.workloads.routes import Route, is_read_only
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer
from kbpg.services.connection_strings import UriKind, ca_file_path

REPORT_TABLE = "reported"
"""The table that reports read on a replica while VACUUM FULL rewrites it."""
REPORT_ROWS = 200_000
DIRECT_CONNECTIONS = 20
"""The most that all workloads and writers together open to the primary without PgBouncer."""
WAL_PER_MINUTE = 150 << 20
"""Bytes; an upper bound that follows from the workloads' sizes and intervals."""


@dataclass(frozen=True)
class Job:
    """A workload on one route. A run starts at most every `interval` seconds."""

    name: str
    kind: UriKind
    run: Callable[[Route], None]
    interval: float


@dataclass
class Selection:
    """The jobs that can run, and the reason for each skipped workload."""

    jobs: list[Job]
    skipped: dict[str, str] = field(default_factory=dict)


# The intervals differ, so that the jobs overlap in changing combinations. Apart from the logins, the pooled jobs and
# writers hold at most 6 of the 12 server connections in the drill database's pool. In a soak test, its job
# workers hold another 4 on each of two proxies.
JOBS = (
    Job("copy", UriKind.POOLED, clients.copy_with_conflict, 110),
    Job("copy", UriKind.DIRECT, clients.copy_with_conflict, 130),
    Job("hnsw", UriKind.DIRECT, clients.build_hnsw_index, 140),
    Job("vacuum-full", UriKind.DIRECT, partial(clients.vacuum_full, table=REPORT_TABLE), 125),
    Job("slow-reader", UriKind.POOLED, clients.read_slowly, 80),
    Job("slow-reader", UriKind.DIRECT, clients.read_slowly, 95),
    Job("large-statement", UriKind.POOLED, clients.send_large_statement, 105),
    Job("large-statement", UriKind.DIRECT, clients.send_large_statement, 115),
    Job("report", UriKind.READ_ONLY, partial(clients.run_long_report, table=REPORT_TABLE), 100),
    Job("report", UriKind.READ_ONLY_POOLED, clients.run_long_report, 85),
    Job("idle", UriKind.POOLED, clients.stay_idle, clients.IDLE_WAIT),
    Job("idle", UriKind.DIRECT, clients.stay_idle, clients.IDLE_WAIT),
    Job("idle", UriKind.READ_ONLY, clients.stay_idle, clients.IDLE_WAIT),
    Job("listen", UriKind.DIRECT, clients.listen, clients.IDLE_WAIT),
    Job("logins", UriKind.POOLED, partial(clients.log_in_at_once, clients=20), 70),
    Job("logins", UriKind.DIRECT, partial(clients.log_in_at_once, clients=5), 75),
)
DUMP_INTERVAL = 150


def select_jobs(context: Context, controller: Writer) -> Selection:
    selection = Selection(list(JOBS))
    major = context.serving_major
    if programs := find_client_programs(controller, major, ca_file_path(context.inventory)):
        run = partial(dump_and_restore, programs=programs)
        selection.jobs.append(Job("dump-restore", UriKind.DIRECT, run, DUMP_INTERVAL))
    else:
        selection.skipped["dump-restore"] = f"pg_dump and pg_restore {major} are not on this machine's PATH"
    if len(context.topology.current) == 1:
        selection.jobs = [job for job in selection.jobs if not is_read_only(job.kind)]
        selection.skipped["report"] = "the cluster has no replica"
    return selection
