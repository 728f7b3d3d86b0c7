"""Restore a copy next to the live cluster, query it, load parts of it into the primary, and remove it.

The copy is made by a job on its host. It stays there if kbpg is interrupted, and the same command reuses it.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC
from functools import partial
from typing import Any

from kbpg.capabilities.backup.operations.delayed_replica import pause_replay
from kbpg.capabilities.backup.operations.restore_placement import (
    CopyPlacement,
    DiskSpace,
    has_placeholder,
    read_disk_space_by_host,
    read_primary_and_replica_disk_space,
    remove_placeholder,
    replace_data_with_placeholder,
    require_copy_placement,
)
from kbpg.capabilities.backup.operations.restore_replicas import await_replicas
from kbpg.capabilities.backup.services import agent
from kbpg.capabilities.backup.services.restore_state import (
    COPY,
    COPYING,
    Cutover,
    RestorePhase,
    connected_db_hosts,
    pending_restore,
    remove_state_files,
    restore_progress,
)
from kbpg.cluster.outage.reader import read_outage
from kbpg.cluster.outage.refusals import refusal, why_not_restore
from kbpg.cluster.outage.verdict import decide
from kbpg.cluster.replicas import disk_space_for_clone, find_primary
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.common.meter import Meter, StallTimer
from kbpg.common.wal import is_segment, parse_lsn, segment_number, timeline_of
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime
from kbpg.on_host.backup.messages import (
    DONE,
    LONG_TIMEOUT,
    RUNNING,
    ExistingCopy,
    FindCopy,
    FindEndOfWal,
    FlushWal,
    LatestCommit,
    Loaded,
    LoadSelection,
    PlannedRestore,
    PlanPastRestore,
    PlanRestore,
    Recovered,
    RemoveCopy,
    RestoreCopy,
    RestoreGoal,
    Selection,
    StartCopy,
)
from kbpg.on_host.backup.planner import MISSING_WAL, RecoveryPlan, Target
from kbpg.operations.reinit import start_container
from kbpg.services.agent_client import AgentFailed
from kbpg.services.files import directory_timestamp
from kbpg.services.layout import PATRONI, PGBACKREST
from kbpg.services.missing_data import require_volumes_mounted
from kbpg.services.patroni import NodeFact, read_node
from kbpg.services.sql_facts import RowsFact

ELECTION_TIMEOUT = 60.0
"""Seconds for another node to be promoted after the primary's host was lost."""
COPY_START_TIMEOUT = 600
DELAYED_WAL_TIMEOUT = 30.0
WAL_STALL_TIMEOUT = 120.0


@dataclass(frozen=True)
class CopyRequest:
    """A restore to `target`, which the user wrote as `text`.

    With a `database` it is a partial restore: of `part` (SCHEMA.TABLE or a schema), or of that whole database.
    Only that can start from a delayed `replica` instead of a backup.
    """

    text: str
    target: Target
    database: str = ""
    part: str = ""
    replica: str = ""


@dataclass(frozen=True)
class RestoredCopy:
    """A running copy on `change.to`. `recovered` is where recovery stopped; `earlier` is set if it was reused."""

    change: Cutover
    target: Target
    recovered: Recovered
    earlier: ExistingCopy | None


@dataclass(frozen=True)
class _PlannedCopy:
    """The `job` as planned on `host`. `disk_space` is empty unless the copy goes next to a streaming replica."""

    host: str
    job: RestoreCopy
    disk_space: Mapping[str, DiskSpace]


def restore_or_reuse_copy(
    runtime: Runtime,
    request: CopyRequest,
    confirm: Callable[[CopyPlacement], None],
    progress: agent.OnProgress,
) -> RestoredCopy:
    """Reuse or restore a copy. `confirm` is called if that costs a replica. Raises `KbpgError`."""
    if request.replica:
        pause_replay(runtime, request.replica)
    primary, timeline = _await_primary(runtime, required=bool(request.database))
    change = pending_restore(runtime)
    earlier = (
        agent.call_agent(runtime.hosts[change.to], FindCopy())
        if change and change.to in runtime.hosts
        else None
    )
    valid = change and (request.database or _is_valid_for_cutover(runtime, change, primary, timeline))

    def plan_again() -> RecoveryPlan:
        return _plan_copy(runtime, request, primary).job.plan

    if change and valid and earlier and is_reusable(earlier, request, plan_again):
        runtime.report(f"{change.to}: reusing the copy recorded at {change.stamp}")
        job = earlier.request
    else:
        earlier = None
        change, job = _plan_and_reserve_host(runtime, request, primary, timeline, confirm)
    try:
        recovered = agent.run_job(runtime.hosts[change.to], job, progress, attach=earlier is not None)
    except AgentFailed:
        if not agent.call_agent(runtime.hosts[change.to], FindCopy()):
            discard_copy(runtime, change.to)
        raise
    if recovered.backup not in (None, job.plan.backup):
        runtime.report(
            f"backup {job.plan.backup} is damaged, so {recovered.backup} was restored: run kbpg backup --full"
        )
    return RestoredCopy(change, job.target, recovered, earlier)


def _is_valid_for_cutover(runtime: Runtime, change: Cutover, primary: str, timeline: int) -> bool:
    """After a promotion, the copy and the cluster may have the same timeline number."""
    names = runtime.context.topology.promotable
    if change.to not in names or (change.leaving, change.timeline) != (primary, timeline):
        return False
    if primary or not change.new_timeline:
        return True
    # There may have been a primary for a while, since a cutover failed
    ends = (agent.call_agent(runtime.hosts[name], FindEndOfWal()) for name in names)
    return all(end.timeline < change.new_timeline for end in ends)


def is_reusable(copy: ExistingCopy, request: CopyRequest, plan_again: Callable[[], RecoveryPlan]) -> bool:
    if (copy.request.replica or "") != request.replica:
        return False
    renamed = copy.selection
    if renamed and (renamed.database, renamed.part) != (request.database, request.part):
        return False
    if request.target.kind in agent.MOVING_TARGETS:
        return copy.request.target == request.target and copy.request.plan == plan_again()
    return agent.is_copy_reusable_for_target(copy, request.text, request.target)


def current_primary(runtime: Runtime) -> tuple[str, int]:
    """Return the primary and its timeline; ("", 0) if there is none. Raises `Refused` if there are several."""
    node = NodeFact(runtime.context.inventory.ports.patroni)
    try:
        primary = find_primary(runtime)
    except Refused:
        if any(
            (found := runtime.facts.get_or_none(node, name)) and found.is_primary
            for name in runtime.context.db_names
        ):
            raise
        return "", 0
    return primary, runtime.facts.get(node, primary).timeline


def _await_primary(runtime: Runtime, *, required: bool) -> tuple[str, int]:
    """Return the primary and its timeline once a failover in progress has finished; ("", 0) if there is none."""
    names = runtime.context.topology.promotable
    node = NodeFact(runtime.context.inventory.ports.patroni)
    found = current_primary(runtime)
    stopped = [
        each for each in names if not found[0] and not required and not runtime.facts.get_or_none(node, each)
    ]
    require_volumes_mounted(runtime, stopped, "restore", "commits that the WAL archive lacks")
    for name in stopped:
        runtime.report(f"{name}: starting Patroni, which the cutover needs")
        start_container(runtime, name, PATRONI)
    for _ in runtime.poll(runtime.context.inventory.timers.ttl + 10):
        if found[0] or any(
            (state := runtime.facts.get_or_none(node, name)) and state.paused for name in names
        ):
            break
        found = current_primary(runtime)
    if not found[0]:
        _check_restore_without_primary(runtime, is_partial=required)
    return found


def _check_restore_without_primary(runtime: Runtime, *, is_partial: bool) -> None:
    """Raises `Refused`. A restore discards data, so report any other way to a primary first."""
    outage = read_outage(runtime)
    if is_partial:
        raise refusal(outage, "there is no primary to load the restored data into")
    if refused := why_not_restore(outage):
        raise refused
    verdict = decide(outage)
    runtime.report(f"there is no primary: {verdict.cause}")
    if verdict.command or outage.best_candidate:
        runtime.report(f"to get one without a restore: {verdict.advice('kbpg')}")


def _plan_copy(runtime: Runtime, request: CopyRequest, primary: str) -> _PlannedCopy:
    goal = RestoreGoal(text=request.text, target=request.target)
    disk_space: Mapping[str, DiskSpace] = {}
    if request.replica:
        host = request.replica
        now = commit_and_switch_wal(runtime, primary)
        has_all_wal = _await_wal_for_delayed_replica(runtime, host, primary, now)
        goal = replace(goal, now=now, replica=host, use_archive=not has_all_wal)
    elif primary and runtime.context.inventory.has_failover:
        disk_space = read_primary_and_replica_disk_space(runtime, primary)
        host = max(disk_space.keys() - {primary}, key=lambda name: (disk_space[name].free, name))
        now = commit_and_switch_wal(runtime, primary)
        _await_wal_received(runtime, host, now.switched)
        goal = replace(goal, now=now)
    elif primary:
        host = primary
        goal = replace(goal, now=commit_and_switch_wal(runtime, primary))
    else:
        host = _most_advanced_host(runtime)
    return _PlannedCopy(host, RestoreCopy.as_planned(goal, _plan_recovery(runtime, host, goal)), disk_space)


def _plan_and_reserve_host(
    runtime: Runtime,
    request: CopyRequest,
    primary: str,
    timeline: int,
    confirm: Callable[[CopyPlacement], None],
) -> tuple[Cutover, RestoreCopy]:
    """Plan the recovery and reserve a host for it. Return its state file and the job's request."""
    planned = _plan_copy(runtime, request, primary)
    # Only now: a mistyped target must not cost an existing copy
    if discard_pending_copy(runtime):
        planned = _plan_copy(runtime, request, primary)
    host, job = planned.host, planned.job
    if planned.disk_space:
        placement = require_copy_placement(
            planned.disk_space, primary, job.size, clients=not request.database
        )
    else:
        placement = CopyPlacement(host)
        free = read_disk_space_by_host(runtime, [host])[host].free
        if free < disk_space_for_clone(job.size):
            raise Refused(
                f"not enough disk space on {host}: {disk_space_for_clone(job.size) >> 20} MB needed, "
                f"{free >> 20} free"
            )
    if placement.costs_a_replica:
        confirm(placement)
    if placement.vacated and job.now:  # the replica's own WAL goes with its data
        await_archived(runtime, primary, job.now.segment)
    change = Cutover(primary, placement.host, COPY, directory_timestamp(), timeline, COPYING)
    progress = restore_progress(runtime, change)
    progress.begin(RestorePhase.RESERVE_HOST)
    if placement.vacated:
        replace_data_with_placeholder(runtime, placement.host)
    source = "its delayed data" if request.replica else f"backup {job.plan.backup}"
    progress.begin(RestorePhase.RECOVER, host=placement.host, source=source)
    return change, job


def _await_wal_for_delayed_replica(runtime: Runtime, replica: str, primary: str, now: LatestCommit) -> bool:
    """Return whether it has received the commit `now`. If not, give that commit time to reach the archive."""
    stall = StallTimer(DELAYED_WAL_TIMEOUT)
    for _ in runtime.poll(each=[replica], over=stall.expired):
        status = read_node(runtime, replica)
        if not (status and status.receiving):
            break
        if status.received_lsn >= now.switched:
            return True
        stall.observe(status.received_lsn)
    with suppress(NotConverged):  # the target may not need that WAL
        await_archived(runtime, primary, now.segment, DELAYED_WAL_TIMEOUT)
    return False


def _plan_recovery(
    runtime: Runtime, host: str, goal: RestoreGoal, *, flushed: bool = False
) -> PlannedRestore:
    request = PlanPastRestore(goal) if goal.target.repository_time else PlanRestore(goal)
    try:
        found = agent.call_agent(runtime.hosts[host], request)
    except AgentFailed as error:
        if flushed or MISSING_WAL not in error.reason:
            other = "omit --from-replica to restore from a backup; " if goal.replica else ""
            raise Refused(error.reason, hint=f"{other}kbpg backup list shows the recovery window") from error
        for name in connected_db_hosts(runtime):
            with suppress(HostError):
                agent.call_agent(runtime.hosts[name], FlushWal())
        return _plan_recovery(runtime, host, goal, flushed=True)
    for problem in found.skipped:
        runtime.report(f"skipping {problem}")
    return found


def _most_advanced_host(runtime: Runtime) -> str:
    """Return the db host whose own WAL extends the archive furthest."""
    names = runtime.context.topology.promotable
    require_volumes_mounted(runtime, names, "restore", "commits that the WAL archive lacks")
    ends = {name: agent.call_agent(runtime.hosts[name], FindEndOfWal()) for name in names}
    rooms = read_disk_space_by_host(runtime, names, optional=names)
    return max(names, key=lambda name: (ends[name], rooms[name].data if name in rooms else 0))


def _fetch_first_row(runtime: Runtime, host: str, query: str) -> tuple[Any, ...]:
    fact = RowsFact(runtime.context.superuser_login(), query, query, live=True)
    try:
        return runtime.refresh_facts({host: (fact,)}).get(fact, host)[0]
    except NotKnown as error:
        raise HostError(host, f"PostgreSQL did not respond: {error.reason}", hint="kbpg status") from None


def commit_and_switch_wal(runtime: Runtime, primary: str) -> LatestCommit:
    """Commit a transaction and switch the WAL segment: recovery to any earlier time stops before that commit."""
    query = "select pg_current_xact_id()::text, clock_timestamp(), pg_current_wal_insert_lsn()::text"
    _, time, lsn = _fetch_first_row(runtime, primary, query)
    switched, segment = _fetch_first_row(
        runtime, primary, "select lsn::text, pg_walfile_name(lsn) from pg_switch_wal() as lsn"
    )
    return LatestCommit(
        timeline=timeline_of(segment),
        lsn=parse_lsn(lsn),
        time=time.astimezone(UTC).isoformat(),
        switched=parse_lsn(switched),
        segment=segment,
    )


def _await_wal_received(runtime: Runtime, replica: str, lsn: int) -> None:
    query = "select coalesce(pg_last_wal_receive_lsn(), '0/0')::text"
    stall = StallTimer(WAL_STALL_TIMEOUT)
    meter = Meter(f"{replica} is receiving WAL", runtime.report)
    for _ in runtime.poll(each=[replica], over=stall.expired):
        received = parse_lsn(_fetch_first_row(runtime, replica, query)[0])
        if received >= lsn:
            return
        stall.observe(received)
        meter.update(lsn - received)
    raise NotConverged(
        f"{replica} is not catching up: it has received no WAL for {stall.seconds:.0f} s", hint="kbpg status"
    )


def await_archived(runtime: Runtime, primary: str, segment: str, seconds: float = WAL_STALL_TIMEOUT) -> None:
    """Wait until the primary has archived a segment. Raises `NotConverged` after `seconds` without progress."""
    query = (
        "select left(last_archived_wal, 24), bytes_per_wal_segment from pg_stat_archiver, pg_control_init()"
    )
    stall = StallTimer(seconds)
    meter = Meter(f"{primary} is archiving WAL", runtime.report)
    for _ in runtime.poll(each=[primary], over=stall.expired):
        archived, size = _fetch_first_row(runtime, primary, query)
        stall.observe(archived)
        if archived is None or not is_segment(archived):
            continue
        if archived >= segment:
            return
        meter.update((segment_number(segment, size) - segment_number(archived, size)) * size)
    raise NotConverged(f"{primary} has archived no WAL for {seconds:.0f} s", hint="kbpg backup check")


def query_copy(runtime: Runtime, copy: RestoredCopy, statement: str, database: str) -> str:
    """Run SQL on the copy and return psql's output. Raises `HostError`."""
    host = runtime.hosts[copy.change.to]
    superuser = runtime.context.credentials.superuser
    agent.call_agent(host, StartCopy())
    psql = ["psql", "-X", "-v", "ON_ERROR_STOP=1", "-h", "/run/postgresql", "-U", superuser, "-d", database]
    output = host.run(
        ["docker", "exec", "-i", PGBACKREST, *psql],
        stdin=statement.encode(),
        timeout=LONG_TIMEOUT,
        check=False,
    )
    if not output.ok:
        raise HostError(host.name, f"the query failed on the copy: {output.stderr.strip()}")
    return output.stdout


def load_partial_restore(runtime: Runtime, copy: RestoredCopy, request: CopyRequest) -> Loaded:
    """Load the requested part into the primary, under a new name.

    Raises `HostError`; nothing was loaded then, and the copy is kept.
    """
    stamp = directory_timestamp().lower()[:15]
    # PostgreSQL truncates names at 63 bytes
    prefix = "restored" if request.part else request.database.encode()[:47].decode(errors="ignore")
    selection = Selection(request.database, request.part, f"{prefix}_{stamp}")
    started = False
    if copy.earlier and copy.earlier.selection:
        selection = copy.earlier.selection
        started = copy.earlier.load.status in (RUNNING, DONE)
    address = str(runtime.context.inventory.host(find_primary(runtime)).address)
    job = LoadSelection(selection, address)
    restore_progress(runtime, copy.change).begin(RestorePhase.LOAD)
    return agent.run_job(runtime.hosts[copy.change.to], job, lambda *_: None, attach=started)


def discard_pending_copy(runtime: Runtime) -> str:
    """Remove the copy that an earlier command left, at the user's request. Return its host, or ""."""
    change = pending_restore(runtime)
    if change is None or change.stage != COPYING or change.to not in runtime.hosts:
        return ""
    runtime.report(f"{change.to}: removing the copy recorded at {change.stamp}")
    vacated = has_placeholder(runtime, change.to)
    agent.call_agent(runtime.hosts[change.to], RemoveCopy(COPY, force=True))
    discard_copy(runtime, change.to)
    if vacated:
        await_replicas(runtime)
    return change.to


def discard_copy(runtime: Runtime, host: str) -> None:
    """Remove the copy. A host whose data was removed for it becomes a replica again. Raises `HostError`."""
    removed = False
    remove = partial(agent.call_agent, runtime.hosts[host], RemoveCopy(COPY))
    # The agent refuses until there is a primary, because the copy might be the only data left
    with suppress(HostError):
        runtime.poll(ELECTION_TIMEOUT, each=[host]).retry(remove, HostError)
        removed = True
    if has_placeholder(runtime, host):
        remove_placeholder(runtime, host)
    if removed:
        remove_state_files(runtime, host)
