"""Point-in-time recovery of the whole cluster: restore a copy next to it, verify it, and cut clients over.

The copy is made on a replica's host while the cluster is serving. Then Patroni is paused, and the copy becomes that
host's data directory and runs without the leader lock, which a paused Patroni allows. Clients wait from when the old
primary stops until the copy has the lock: a few seconds, whatever its size. The old primary's data is kept.
With only one db host, the copy is made there, and clients also wait while it starts.
See docs/adr/0027-restore-to-a-copy.md.
"""

import shlex
from dataclasses import dataclass, field, replace

from kbpg.capabilities.backup.operations.restore_copy import (
    COPY_START_TIMEOUT,
    ELECTION_TIMEOUT,
    current_primary,
)
from kbpg.capabilities.backup.operations.restore_finish import finish_cutover, reported_only
from kbpg.capabilities.backup.operations.restore_placement import (
    has_placeholder,
    run_agent_with_patroni_stopped,
)
from kbpg.capabilities.backup.operations.restore_rollback import (
    CutoverGuard,
    end_failed_cutover,
    resumed_if_rollback_fails,
    roll_back_cutover,
    run_cutover_guard,
)
from kbpg.capabilities.backup.operations.restore_stop import (
    move_data_aside_command,
    stop_postgres,
    stop_postgres_command,
    stop_replica,
)
from kbpg.capabilities.backup.services.agent import call_agent, login_roles
from kbpg.capabilities.backup.services.restore_state import (
    CUTTING_OVER,
    SERVING,
    Cutover,
    RestorePhase,
    restore_progress,
)
from kbpg.capabilities.backup.steps.restored import LOGINS_STEP, roles_step
from kbpg.cluster.client_pause import pause_for_restore
from kbpg.cluster.replica_drain import report_replica_sessions
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.restart import request_restart
from kbpg.cluster.shutdown import checkpoint
from kbpg.cluster.single_copy import allow_single_copy, is_only_standby
from kbpg.cluster.switchover import (
    resume_when_writable,
    wake_patroni_while_paused,
)
from kbpg.common.errors import HostError, KbpgError, NotConverged, Refused
from kbpg.engine.model import Runtime, Status, Step
from kbpg.engine.run import Run
from kbpg.on_host.backup.messages import PrepareCutover, SwapInCopy
from kbpg.operations import patroni_pause
from kbpg.services.layout import PATRONI_STOP_TIMEOUT, host_paths
from kbpg.services.patroni import NodeFact
from kbpg.services.sql_facts import RolesFact, RowsFact


@dataclass
class CutoverResult:
    """The result of a cutover: by proxy, how many seconds clients waited, and why they may wait longer."""

    leader: str
    waited: dict[str, float] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)


def cut_over(runtime: Runtime, change: Cutover) -> CutoverResult:
    """Cut clients over from the primary to a copy.

    A state file stays on the db hosts until all is done, so the next kbpg command, from any machine, can finish the
    work. Raises `KbpgError`; then either the old primary continues, or the copy is already the primary.
    """
    restore_progress(runtime, change).begin(RestorePhase.PREPARE_COPY)
    change = _prepare_copy_for_cutover(runtime, change)
    _pause_patroni_for_cutover(runtime, change)
    done = CutoverResult(change.to)
    progress = restore_progress(runtime, change)
    progress.begin(RestorePhase.START_COPY, host=change.to)
    with resumed_if_rollback_fails(runtime, change), run_cutover_guard(runtime, change) as guard:
        try:
            if not change.is_in_place:
                guard.require_confirmation()
                _start_copy_with_roles(runtime, change, done)
            if change.leaving:
                progress.begin(RestorePhase.PAUSE_CLIENTS)
                checkpoint(runtime, change.leaving)
            allow_single_copy(runtime, change.to)
            if change.leaving:
                _switch_clients_to_copy(runtime, change, done, guard)
            _require_copy_has_leader_lock(runtime, change, done)
        except BaseException as error:
            guard.await_rollback()
            # Once clients have resumed, the copy has their commits
            if roll_back_cutover(runtime, replace(change, stage=SERVING) if done.waited else change):
                end_failed_cutover(runtime, change)
            elif isinstance(error, KbpgError):
                # It may have taken the lock of a lost primary, and no replica follows while Patroni is paused
                with reported_only(runtime):
                    allow_single_copy(runtime, change.to)
                error.detail = (*error.detail, f"the restored data is live on {change.to}")
                error.hint = "once every host is back, run kbpg apply-all to finish the restore"
            raise
        finally:
            guard.dismiss()
    progress.begin(RestorePhase.UPDATE_LOGINS)
    done.problems |= _apply_step_collecting_failures(runtime, LOGINS_STEP)
    finish_cutover(runtime, change, set_aside=True)
    return done


def _prepare_copy_for_cutover(runtime: Runtime, change: Cutover) -> Cutover:
    """Give the copy the current passwords and stop it. Raises `HostError`."""
    fact = RolesFact(runtime.context.superuser_login())
    live = runtime.read(fact, change.leaving) if change.leaving else None
    roles = login_roles(runtime.context.credentials, live or {})
    timeline = call_agent(runtime.hosts[change.to], PrepareCutover(change.name, roles))
    if timeline <= change.timeline:
        raise Refused(
            f"the restored data would reuse timeline {timeline}: a timeline history file is missing",
            hint="make sure that the repository is reachable (kbpg backup check). The copy keeps its timeline, "
            "so remove it with kbpg restore discard, and then run the command again",
        )
    return replace(change, stage=CUTTING_OVER, new_timeline=timeline)


def _apply_step_collecting_failures(runtime: Runtime, step: Step) -> dict[str, str]:
    """Apply a step and return what failed. A grant that does not fit the restored data must not stop a restore."""
    report = Run(runtime.context, runtime.hosts, runtime.controller, watched=False).apply([step])
    return {
        each.resource: f"{each.error.message if each.error else 'not applied'}; run kbpg apply-all"
        for each in report.outcomes_with_status(Status.FAILED)
    }


def _pause_patroni_for_cutover(runtime: Runtime, change: Cutover) -> None:
    """Record the cutover and pause Patroni to prevent a failover. If that fails, the copy is kept.

    Raises `Refused` if the primary has changed since the copy was made, `NotConverged` and `HostError`.
    """
    paused = False
    try:
        _require_same_primary(runtime, change)
        restore_progress(runtime, change).begin(RestorePhase.PAUSE_PATRONI)
        paused = patroni_pause.pause(runtime).changed
        _require_same_primary(runtime, change)
    except KbpgError as error:
        try:
            if paused:
                patroni_pause.resume(runtime)
            end_failed_cutover(runtime, change)
        except KbpgError as problem:
            error.detail = (*error.detail, problem.message)
        raise


def _require_same_primary(runtime: Runtime, change: Cutover) -> None:
    """Raise `Refused` if the primary or its timeline has changed since the copy was made.

    The copy might have the same number as the new timeline. Patroni would then rewind no node, and the archive would
    get two files with the same name.
    """
    primary, timeline = current_primary(runtime)
    if (primary, timeline) != (change.leaving, change.timeline):
        raise Refused(
            "cannot cut over to the copy: the primary has changed since the copy was made",
            detail=[
                f"before: {change.leaving or 'no primary'}, timeline {change.timeline}",
                f"now: {primary or 'no primary'}, timeline {timeline}",
            ],
            hint="run the same command again",
        )


def _start_copy_with_roles(runtime: Runtime, change: Cutover, done: CutoverResult) -> None:
    _start_copy(runtime, change)
    done.problems |= _apply_step_collecting_failures(runtime, roles_step(change.to))


def _start_copy(runtime: Runtime, change: Cutover) -> None:
    """Start the copy in place of the replica's data, without the leader lock. Raises `HostError`."""
    host = runtime.hosts[change.to]
    if change.leaving:
        if change.is_in_place:
            stop_postgres(host, "fast", check=True)
        elif not has_placeholder(runtime, change.to):
            report_replica_sessions(runtime, change.to)
            if is_only_standby(runtime, change.leaving, change.to):
                allow_single_copy(runtime, change.leaving)
            stop_replica(runtime, change.to)
        call_agent(host, SwapInCopy(change.name, change.stamp))
    else:  # even a paused Patroni keeps trying to recover data that has crashed
        run_agent_with_patroni_stopped(runtime, change.to, SwapInCopy(change.name, change.stamp))
        node = NodeFact(runtime.context.inventory.ports.patroni)
        if not runtime.wait_for(node, change.to, ELECTION_TIMEOUT, lambda status: status.paused):
            raise NotConverged(
                f"timed out after {ELECTION_TIMEOUT:.0f} s waiting for Patroni on {change.to}",
                hint="kbpg diagnose",
            )
    request_restart(runtime.for_place(change.to), COPY_START_TIMEOUT)
    writable = RowsFact(
        runtime.context.superuser_login(), "writable", "select not pg_is_in_recovery()", live=True
    )
    if not runtime.wait_for(writable, change.to, 60.0, lambda rows: rows[0][0]):
        raise HostError(change.to, "the restored copy does not accept writes")


def _switch_clients_to_copy(
    runtime: Runtime, change: Cutover, done: CutoverResult, guard: CutoverGuard
) -> None:
    """Stop the old primary, keep its data, and resume each proxy once a write through it reaches the copy.

    The result is recorded in `done`. Raises `KbpgError`, possibly after the old primary was stopped.
    """
    leaving = runtime.hosts[change.leaving]
    # One command: if Patroni found this data stopped and in place, it would make it follow the copy
    move_aside = move_data_aside_command(host_paths(runtime.context).pgdata, change.stamp)
    stop = f"{shlex.join(stop_postgres_command('fast'))} && {shlex.join(move_aside)}"
    progress = restore_progress(runtime, change)
    with pause_for_restore(runtime, change.leaving, f"restore cutover from {change.leaving}") as clients:
        progress.begin(RestorePhase.STOP_PRIMARY)
        guard.require_confirmation()
        if change.is_in_place:
            _start_copy_with_roles(runtime, change, done)
        else:
            leaving.run(["sh", "-c", f"trap '' HUP PIPE; {stop}"], timeout=PATRONI_STOP_TIMEOUT + 60)
        progress.begin(RestorePhase.RESUME_CLIENTS)
        ends = clients.ends
        # One releases the lock and the other takes it. The new primary's Patroni allows commits without replicas only
        # in its next HA cycle, after `loop_wait`
        wake_patroni_while_paused(runtime, {change.leaving, change.to}, clients, ends, pause=0.1)
        late = resume_when_writable(runtime, change.to, clients, ends, done.waited)
    done.problems |= late | clients.problems


def _require_copy_has_leader_lock(runtime: Runtime, change: Cutover, done: CutoverResult) -> None:
    if not runtime.poll(30.0, some=runtime.context.db_names).until(
        lambda: find_primary(runtime) == change.to, Refused
    ):
        raise NotConverged(f"{change.to} did not acquire the leader lock", hint="kbpg status")
    for name, seconds in done.waited.items():
        runtime.report(f"{change.to} is the primary; clients of {name} waited {seconds:.1f} s")
