"""Point-in-time recovery of the whole cluster: restore a copy next to it, verify it, and cut clients over.

The copy is made on a replica's host while the cluster is serving. Then Patroni is paused, and the copy becomes that
host's data directory and runs without the leader lock, which a paused Patroni allows. Clients wait from when the old
primary stops until the copy has the lock: about two seconds, whatever its size. The old primary's data is kept.
With only one db host, the copy is made there, and clients also wait while it starts.
See docs/adr/0027-restore-to-a-copy.md.
"""

from __future__ import annotations

import re
import shlex
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace

from kbpg.backup.operations.restore_placement import (
    add_placeholder_if_disk_full,
    has_placeholder,
    hosts_with_placeholder,
    remove_placeholder,
    run_agent_with_patroni_stopped,
)
from kbpg.backup.operations.restore_replicas import await_replicas, restart_pending_replicas
from kbpg.backup.operations.restore_stop import (
    POSTGRES_RUNNING_TEST,
    stop_patroni,
    stop_postgres_command,
    stop_replica,
)
from kbpg.backup.services.agent import LONG_COMMAND_TIMEOUT, call_agent, login_roles
from kbpg.backup.services.restore_state import (
    ABANDONED,
    COPYING,
    CUTTING_OVER,
    SERVING,
    Cutover,
    cutovers_by_host,
    find_unfinished_restore,
)
from kbpg.backup.steps.restored import LOGINS_STEP, ROLES_STEP
from kbpg.cluster.pooler_pause import LENIENT_PAUSE, pause_clients, pause_time_limit
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.restart import request_restart
from kbpg.cluster.switchover import ProxyWriteProbe, checkpoint, wake_patroni_while_paused
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Site, Status, Step
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.errors import HostError, KbpgError, NotConverged, Refused
from kbpg.hosts.host import BackgroundProcess
from kbpg.local import load_host_script, parallel_map
from kbpg.operations import patroni_pause
from kbpg.resources.ownership import repair_service_file_owners
from kbpg.services.files import directory_timestamp
from kbpg.services.layout import PATRONI, PATRONI_STOP_TIMEOUT, PGBACKREST, host_paths
from kbpg.services.patroni import LEADER_ROLES, ClusterFact, NodeFact, primary_from_facts
from kbpg.services.sql_facts import RolesFact, RowsFact
from kbpg.services.state_file import RESTORE_STATE
from kbpg.workflow import UnfinishedWork

COPY = "restored"
"""The name of the copy; there is only one at a time."""
ELECTION_TIMEOUT = 60.0
"""Seconds for another node to be promoted after the primary's host was lost."""
COPY_START_TIMEOUT = 600
STOP_POSTGRES_COMMAND = stop_postgres_command("fast")


# --- The restored copy ---


def current_primary(site: Site) -> tuple[str, int]:
    """Return the primary and its timeline; ("", 0) if there is none. Raises `Refused` if there are several."""
    node = NodeFact(site.context.inventory.ports.patroni)
    try:
        primary = find_primary(site)
    except Refused:
        if any(
            (found := site.facts.get_or_none(node, name)) and found.is_primary
            for name in site.context.db_names
        ):
            raise
        return "", 0
    return primary, site.facts.get(node, primary).timeline


def discard_pending_copy(site: Site) -> str:
    """Remove the copy that an earlier command left, at the user's request. Return its host, or ""."""
    change = pending_restore(site)
    if change is None or change.stage != COPYING or change.to not in site.hosts:
        return ""
    site.say(f"{change.to}: removing the copy of the restore that began at {change.stamp}")
    vacated = has_placeholder(site, change.to)
    call_agent(site.hosts[change.to], "remove", COPY, "--force", timeout=LONG_COMMAND_TIMEOUT)
    discard_copy(site, change.to)
    if vacated:
        await_replicas(site)
    return change.to


def discard_copy(site: Site, host: str) -> None:
    """Remove the copy. A host whose data was removed for it becomes a replica again. Raises `HostError`."""
    removed = _remove_copy(site, host)
    if has_placeholder(site, host):
        remove_placeholder(site, host)
    if removed:
        remove_state_files(site, host)


def _remove_copy(site: Site, name: str) -> bool:
    """Remove the copy on a host as soon as there is a primary; until then it might be the only data left.

    Return whether it was removed, which is false if there is no primary for `ELECTION_TIMEOUT` seconds.
    """
    with suppress(HostError):
        for _ in site.poll(ELECTION_TIMEOUT, each=[name]):
            with suppress(HostError):
                call_agent(site.hosts[name], "remove", COPY, timeout=LONG_COMMAND_TIMEOUT)
                return True
    return False


# --- Cutover ---


@dataclass
class CutoverResult:
    """The result of a cutover: by proxy, how many seconds clients waited, and why they may wait longer."""

    leader: str
    waited: dict[str, float] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)


HEARTBEAT_TIMEOUT = 5
"""Seconds without a heartbeat from kbpg before the guard acts."""
HEARTBEAT_INTERVAL = 1.0
_GUARD_SCRIPT = load_host_script("cutover-guard.sh")


def cut_over(site: Site, change: Cutover) -> CutoverResult:
    """Cut clients over from the primary to a copy.

    A state file stays on the db hosts until all is done, so the next kbpg command, from any machine, can finish the
    work. Raises `KbpgError`; then either the old primary continues, or the copy is already the primary.
    """
    change = _prepare_copy_for_cutover(site, change)
    _pause_patroni_for_cutover(site, change)
    done = CutoverResult(change.to)
    site.say(f"{change.to}: replacing its data directory with the restored data")
    with _resumed_if_rollback_fails(site, change), _run_cutover_guard(site, change) as guard:
        try:
            if not change.is_in_place:
                _start_copy_with_roles(site, change, done)
            if change.leaving:
                checkpoint(site, change.leaving)
                _switch_clients_to_copy(site, change, done)
            _require_copy_has_leader_lock(site, change, done)
        except BaseException as error:
            # Once clients have resumed, the copy has their commits
            if _roll_back_cutover(site, replace(change, stage=SERVING) if done.waited else change):
                remove_state_files(site, change.to)
            elif isinstance(error, KbpgError):
                error.detail = (*error.detail, f"the restored data is live on {change.to}")
                error.hint = "once every host is back, run kbpg apply-all to finish the restore"
            raise
        finally:
            guard.send(b"d")
    done.problems |= _apply_step_collecting_failures(site, site.context, LOGINS_STEP)
    finish_cutover(site, change, set_aside=True)
    return done


@contextmanager
def _resumed_if_rollback_fails(site: Site, change: Cutover) -> Iterator[None]:
    """If the block fails with Patroni paused and the old primary still serving, continue without the copy's host."""
    try:
        yield
    except KbpgError as error:
        if _old_primary_serves_paused(site, change) and _isolate_copy(site, change):
            _record_stage(site, replace(change, stage=ABANDONED), required=change.leaving)
            patroni_pause.resume(site)
            error.detail = (
                *error.detail,
                "nothing was restored: the original data is live, and Patroni was resumed",
            )
            error.hint = f"repair {change.to}, then run kbpg apply-all"
        raise


def _isolate_copy(site: Site, change: Cutover) -> bool:
    """Keep Patroni away from the copy, and return whether it can be resumed."""
    with suppress(HostError):
        if change.to in site.hosts and _read_copy_location(site, change) == "beside":
            return True
    # When an unreachable host returns, Patroni rewinds the copy. The data that an undo returns to must be kept
    return stop_patroni(site, change.to) or change.name == COPY


def _old_primary_serves_paused(site: Site, change: Cutover) -> bool:
    if change.is_in_place or change.leaving not in site.hosts:
        return False
    port = site.context.inventory.ports.patroni
    node, cluster = NodeFact(port), ClusterFact(port)
    facts = site.refresh_facts({change.leaving: (node, cluster)}).for_place(change.leaving)
    status, members = facts.get_or_none(node), facts.get_or_none(cluster) or ()
    if not (status and status.paused and status.is_primary and status.timeline == change.timeline):
        return False
    return any(each.name == status.name and each.role in LEADER_ROLES for each in members)


def _clean_up_abandoned_copy(site: Site, change: Cutover) -> None:
    """Make the copy's host a replica again, once it is back. Raises `KbpgError`."""
    if host := site.hosts.get(change.to):
        location = _read_copy_location(site, change)
        if location == "led":  # Patroni has rewound the copy, which follows the original data now
            call_agent(host, "discard", "pgdata.replica", timeout=LONG_COMMAND_TIMEOUT)
        elif location != "beside":
            if location == "instead" and change.name == COPY:
                # Patroni hangs if it is stopped while it starts, and this data needs no clean shutdown
                host.run(["docker", "stop", "--time", "5", PATRONI], check=False)
            run_agent_with_patroni_stopped(site, change.to, "give-back", change.name, change.stamp)
        host.run(["docker", "start", PATRONI])
        if change.name == COPY:
            discard_copy(site, change.to)
    elif change.to in site.context.db_names:
        return
    remove_state_files(site, change.to)
    site.say("an interrupted restore was rolled back: the original data is live, and nothing was restored")
    await_replicas(site)


@contextmanager
def _reported_only(site: Site) -> Iterator[None]:
    """Do not let a replica's trouble stop the command, which may be the one that repairs it."""
    try:
        yield
    except KbpgError as error:
        site.say(f"warning: {error.message}")


def _prepare_copy_for_cutover(site: Site, change: Cutover) -> Cutover:
    """Give the copy the current passwords and stop it. Raises `HostError`."""
    fact = RolesFact(site.context.superuser_login())
    live = (
        site.refresh_facts({change.leaving: (fact,)}).get_or_none(fact, change.leaving)
        if change.leaving
        else None
    )
    roles = login_roles(site.context.credentials, live or {})
    timeline = call_agent(
        site.hosts[change.to], "prepare-cutover", change.name, data=roles, timeout=LONG_COMMAND_TIMEOUT
    )
    if timeline <= change.timeline:
        raise Refused(
            f"the restored data would reuse timeline {timeline}: a timeline history file is missing",
            hint="make sure that the repository is reachable (kbpg backup check), and run the command again",
        )
    return replace(change, stage=CUTTING_OVER, new_timeline=timeline)


def _apply_step_collecting_failures(site: Site, context: Context, step: Step) -> dict[str, str]:
    """Apply a step and return what failed. A grant that does not fit the restored data must not stop a restore."""
    report = Run(context, site.hosts, site.controller, watched=False).apply([step])
    return {
        each.resource: f"{each.error.message if each.error else 'not applied'}; run kbpg apply-all"
        for each in report.outcomes_with_status(Status.FAILED)
    }


def _pause_patroni_for_cutover(site: Site, change: Cutover) -> None:
    """Record the cutover and pause Patroni to prevent a failover. If that fails, the copy is discarded.

    Raises `Refused` if the primary has changed since the copy was made, `NotConverged` and `HostError`.
    """
    paused = False
    try:
        _require_same_primary(site, change)
        write_state_files(site, change)
        paused = patroni_pause.pause(site).changed
        _require_same_primary(site, change)
    except KbpgError as error:
        try:
            if paused:
                patroni_pause.resume(site)
            if change.name == COPY:
                discard_copy(site, change.to)
            else:
                remove_state_files(site, change.to)
        except KbpgError as problem:
            error.detail = (*error.detail, problem.message)
        raise


def _require_same_primary(site: Site, change: Cutover) -> None:
    """Raise `Refused` if the primary or its timeline has changed since the copy was made.

    The copy might have the same number as the new timeline. Patroni would then rewind no node, and the archive would
    get two files with the same name.
    """
    leading, timeline = current_primary(site)
    if (leading, timeline) != (change.leaving, change.timeline):
        raise Refused(
            "cannot cut over to the copy: the primary has changed since the copy was made",
            detail=[
                f"before: {change.leaving or 'no primary'}, timeline {change.timeline}",
                f"now: {leading or 'no primary'}, timeline {timeline}",
            ],
            hint="run the same command again",
        )


@contextmanager
def _run_cutover_guard(site: Site, change: Cutover) -> Iterator[BackgroundProcess]:
    """Run a guard on the copy's host, which rolls the cutover back if kbpg's heartbeats stop."""
    rounds = str(site.context.inventory.timers.loop_wait + 1)
    words = [
        "setsid",
        "--wait",
        "sh",
        "-c",
        _GUARD_SCRIPT,
        "kbpg-guard",
        str(HEARTBEAT_TIMEOUT),
        change.name,
        change.stamp,
        rounds,
        copy_location_command(site, change),
    ]
    guard = site.hosts[change.to].start_background(
        words, shown="run the cutover guard", marker="kbpg-copy:guarded", timeout=10.0, guarded=True
    )
    ended = threading.Event()

    def send_heartbeats() -> None:
        while not ended.wait(HEARTBEAT_INTERVAL):
            guard.send(b".")

    threading.Thread(target=send_heartbeats, daemon=True).start()
    try:
        yield guard
    finally:
        ended.set()
        guard.release()


def copy_location_command(site: Site, change: Cutover) -> str:
    """Return a shell command, for the copy's host, that prints where the copy is.

    `beside`: next to the host's own data. `instead`: in its place. `led`: it has held the leader lock, for which
    `archive.hold` was removed (`backup.agent.host.HOLD`). Nothing is printed while it is being moved.
    """
    paths = host_paths(site.context)
    beside = f"{paths.data_mount}/copy-{COPY}" if change.name == COPY else f"{paths.pgdata}.{change.name}"
    return (
        f"if [ ! -e {paths.pgdata}.replica-{change.stamp} ]; then [ ! -e {beside} ] || echo beside; "
        f"elif [ -e {paths.pgdata}/archive.hold ]; then echo instead; "
        f"elif [ -e {paths.pgdata}/PG_VERSION ]; then echo led; fi"
    )


def _read_copy_location(site: Site, change: Cutover) -> str:
    return site.hosts[change.to].run(["sh", "-c", copy_location_command(site, change)]).stdout.strip()


def _start_copy_with_roles(site: Site, change: Cutover, done: CutoverResult) -> None:
    _start_copy(site, change)
    context = replace(site.context, future_primary=change.to)
    done.problems |= _apply_step_collecting_failures(site, context, ROLES_STEP)


def _start_copy(site: Site, change: Cutover) -> None:
    """Start the copy in place of the replica's data, without the leader lock. Raises `HostError`."""
    host = site.hosts[change.to]
    if change.leaving:
        if change.is_in_place:
            host.run(STOP_POSTGRES_COMMAND, timeout=PATRONI_STOP_TIMEOUT + 30)
        elif not has_placeholder(site, change.to):
            stop_replica(site, change.to)
        call_agent(host, "take-place", change.name, change.stamp, timeout=LONG_COMMAND_TIMEOUT)
    else:  # even a paused Patroni keeps trying to recover data that has crashed
        run_agent_with_patroni_stopped(site, change.to, "take-place", change.name, change.stamp)
        _await_paused_patroni(site, change.to)
    request_restart(site.for_place(change.to), COPY_START_TIMEOUT)
    writable = RowsFact(
        site.context.superuser_login(), "writable", "select not pg_is_in_recovery()", live=True
    )
    for _ in site.poll(60.0, each=[change.to]):
        if site.refresh_facts({change.to: (writable,)}).get_or_none(writable, change.to) == ((True,),):
            return
    raise HostError(change.to, "the restored copy does not accept writes")


def _await_paused_patroni(site: Site, name: str) -> None:
    node = NodeFact(site.context.inventory.ports.patroni)
    for _ in site.poll(ELECTION_TIMEOUT, each=[name]):
        if (found := site.refresh_facts({name: (node,)}).get_or_none(node, name)) and found.paused:
            return
    raise NotConverged(
        f"timed out after {ELECTION_TIMEOUT:.0f} s waiting for Patroni on {name}", hint="kbpg diagnose"
    )


_POSTGRES_STATE_COMMAND = f"{POSTGRES_RUNNING_TEST} && echo runs || echo stopped"
_SET_ASIDE = f"""\
[ -e "$2" ] && exit 0
if [ -e "$1/postmaster.pid" ] && [ "$(docker inspect -f '{{{{.State.Running}}}}' {PATRONI} 2>&1)" != false ]; then
    said=$(docker exec {PATRONI} sh -c {shlex.quote(_POSTGRES_STATE_COMMAND)}) || exit
    [ "$said" = stopped ] || {{ echo "PostgreSQL is still running" >&2; exit 1; }}
fi
exec mv -T "$1" "$2"
"""


def move_data_aside_command(pgdata: str, stamp: str) -> list[str]:
    """Return the idempotent command that moves the data of a stopped primary aside, unchanged.

    Clients are waiting, so the host's shell does it: the backup agent would take 0.3 s to start.
    """
    return ["sh", "-c", _SET_ASIDE, "set-aside", pgdata, f"{pgdata}.before-{stamp}"]


def _switch_clients_to_copy(site: Site, change: Cutover, done: CutoverResult) -> None:
    """Stop the old primary, keep its data, and resume each proxy once a write through it reaches the copy.

    The result is recorded in `done`. Raises `KbpgError`, possibly after the old primary was stopped.
    """
    leaving = site.hosts[change.leaving]
    # One command: if Patroni found this data stopped and in place, it would make it follow the copy
    move_aside = move_data_aside_command(host_paths(site.context).pgdata, change.stamp)
    stop = f"{shlex.join(STOP_POSTGRES_COMMAND)} && {shlex.join(move_aside)}"
    with pause_clients(
        site, change.leaving, f"restore cutover from {change.leaving}", LENIENT_PAUSE
    ) as clients:
        if change.is_in_place:
            _start_copy_with_roles(site, change, done)
        else:
            leaving.run(["sh", "-c", f"trap '' HUP PIPE; {stop}"], timeout=PATRONI_STOP_TIMEOUT + 60)

        def resume_proxy(proxy: str) -> None:
            clients.resume_clients(proxy)
            done.waited.setdefault(proxy, time.monotonic() - clients.since)

        search, ends = (
            ProxyWriteProbe(site, change.to, resume_proxy),
            clients.since + pause_time_limit(site.context),
        )
        # One releases the lock and the other takes it. The new primary's Patroni allows commits without replicas only
        # in its next HA cycle, after `loop_wait`
        wake_patroni_while_paused(site, {change.leaving, change.to}, clients, ends, pause=0.1)
        late = search.wait_for_writes(list(clients.each), ends)
    done.problems |= {name: search.describe_failure(name) for name in late} | clients.problems


def _require_copy_has_leader_lock(site: Site, change: Cutover, done: CutoverResult) -> None:
    if not _await_host_is_primary(site, change.to, 30.0):
        raise NotConverged(f"{change.to} did not acquire the leader lock", hint="kbpg status")
    for name, seconds in done.waited.items():
        site.say(f"{change.to} is the primary; clients of {name} waited {seconds:.1f} s")


def _await_host_is_primary(site: Site, host: str, seconds: float) -> bool:
    node, names = NodeFact(site.context.inventory.ports.patroni), site.context.db_names
    for _ in site.poll(seconds, some=names):
        facts = site.refresh_facts(dict.fromkeys(names, (node,)))
        with suppress(NotKnown):
            if primary_from_facts(facts, node, names) == host:
                return True
    return False


def _roll_back_cutover(site: Site, change: Cutover) -> bool:
    """Give the copy's host its own data back, and return whether that was done.

    It is not done if the copy is or has been the primary, because it may have commits that no other node has. Patroni
    then decides on the primary. Raises `HostError`.
    """
    host = site.hosts[change.to]
    if change.stage == SERVING or (place := _read_copy_location(site, change)) == "led":
        return False
    if place != "beside":
        if call_agent(host, "holds-lock", timeout=30):
            return False
        if not host.run(STOP_POSTGRES_COMMAND, timeout=PATRONI_STOP_TIMEOUT + 30, check=False).ok:
            host.run(stop_postgres_command("immediate"), timeout=PATRONI_STOP_TIMEOUT + 30, check=False)
    call_agent(host, "give-back", change.name, change.stamp, timeout=LONG_COMMAND_TIMEOUT)
    with suppress(HostError):  # it may have lost power; it then gets a clone, and its old data is kept
        _put_back_old_primary_data(site, change)
    patroni_pause.resume(site)
    if change.name == COPY:
        discard_copy(site, change.to)
    return True


def _put_back_old_primary_data(site: Site, change: Cutover) -> None:
    """Put the stopped primary's data back, if it was set aside. Raises `HostError`."""
    leaving, paths = site.hosts.get(change.leaving), host_paths(site.context)
    aside = f"test -e {paths.data_mount}/pgdata.before-{change.stamp} && test ! -e {paths.pgdata}/global/pg_control"
    if leaving is None or not leaving.run(["sh", "-c", aside], check=False).ok:
        return
    node = NodeFact(site.context.inventory.ports.patroni)
    found = site.refresh_facts({change.leaving: (node,)}).get_or_none(node, change.leaving)
    if found and found.paused:
        call_agent(leaving, "bring-back", change.stamp)
    else:  # Patroni may be cloning, and removes the data directory if that fails
        run_agent_with_patroni_stopped(site, change.leaving, "bring-back", change.stamp)


def _copy_may_have_been_primary(site: Site, change: Cutover) -> bool:
    """Return whether there is no primary, and only the copy could have been one since the old primary stopped.

    It may have been the primary briefly, until its host failed. Promoting it loses nothing, because the old primary's
    data is kept. Raises `HostError`.
    """
    leaving, aside = (
        site.hosts.get(change.leaving),
        f"{host_paths(site.context).pgdata}.before-{change.stamp}",
    )
    if (
        leaving is None
        or _read_copy_location(site, change) != "instead"
        or not (change.is_in_place or leaving.run(["test", "-e", aside], check=False).ok)
    ):
        return False
    try:
        find_primary(site)
    except Refused:
        return True
    return False


def _ensure_restored_primary(site: Site, change: Cutover) -> str:
    """Return the primary that serves the restored data. Raises `HostError`, `NotConverged`.

    Without a primary, a paused Patroni starts no PostgreSQL, and once resumed it might choose the old data. So the
    copy is started first and takes the leader lock.
    """
    host, node = site.hosts[change.to], NodeFact(site.context.inventory.ports.patroni)
    for _ in site.poll(ELECTION_TIMEOUT, each=[change.to]):
        if call_agent(host, "holds-lock", timeout=30):
            return change.to
        with suppress(Refused):
            if (leading := find_primary(site)) != change.to:
                return leading
        found = site.facts.get_or_none(node, change.to)
        if found and found.paused and not found.is_primary:
            request_restart(site.for_place(change.to), COPY_START_TIMEOUT)
    raise NotConverged("there is no primary for the restored data", hint="kbpg status")


def finish_cutover(site: Site, change: Cutover, *, set_aside: bool = False) -> None:
    """Finish after the copy became the primary: make the other nodes follow it, and clean up. Idempotent.

    `set_aside` is whether this command has made the cutover, and so has moved the old primary's data aside. After a
    failure Patroni stays paused only if it would otherwise overwrite that data.
    """
    _record_stage(site, replace(change, stage=SERVING), required=change.to)
    has_old_primary = change.leaving and not change.is_in_place
    try:
        call_agent(site.hosts[change.to], "let-archive")
        if has_old_primary:
            _retire_old_primary(site, change)
        else:
            _keep_old_data_for_undo(site, change, change.to)
    except KbpgError as error:
        error.detail = (*error.detail, f"the restored data is live on {change.to}")
        if not has_old_primary or _protect_old_data(site, change, set_aside=set_aside):
            patroni_pause.resume(site)
            error.detail = (*error.detail, "Patroni was resumed")
        error.hint = error.hint or "repair that host, then run kbpg apply-all to finish the restore"
        raise
    patroni_pause.resume(site)
    with nullcontext() if set_aside else _reported_only(site):
        await_replicas(site)
    call_agent(site.hosts[change.to], "discard", "pgdata.replica", timeout=LONG_COMMAND_TIMEOUT)
    remove_state_files(site, change.to)
    restart_pending_replicas(site)


def _protect_old_data(site: Site, change: Cutover, *, set_aside: bool) -> bool:
    """Return whether Patroni can be resumed without harm to the old primary's data; stop it there if necessary."""
    if leaving := site.hosts.get(change.leaving):
        with suppress(HostError):
            if _has_new_clone(site, change):
                return True
            aside = f"{host_paths(site.context).pgdata}.before-{change.stamp}"
            set_aside = leaving.run(["test", "-e", aside], check=False).ok
    # The agent moves the tablespaces, which a clone would overwrite
    return (set_aside and not site.context.inventory.postgresql.mounts) or stop_patroni(site, change.leaving)


def _has_new_clone(site: Site, change: Cutover) -> bool:
    """Return whether an earlier run resumed Patroni: the old primary's host has the restored data now."""
    pgdata = host_paths(site.context).pgdata
    both = f"[ -e {pgdata}.before-{change.stamp} ] && [ -e {pgdata}/PG_VERSION ]"
    return site.hosts[change.leaving].run(["sh", "-c", both], check=False).ok


def _keep_old_data_for_undo(site: Site, change: Cutover, name: str) -> None:
    """Finish setting the replaced data on `name` aside, and record where it ended. Raises `HostError`."""
    if not change.new_timeline:  # begun by an older version, whose agent is still installed
        return
    flags = [] if change.leaving else ["--no-primary"]
    marker = call_agent(
        site.hosts[name],
        "keep-for-undo",
        change.stamp,
        str(change.new_timeline),
        *flags,
        timeout=LONG_COMMAND_TIMEOUT,
    )

    def record(host: str) -> None:
        with nullcontext() if host == change.to else _reported_only(site):
            call_agent(site.hosts[host], "record-cutover", marker)

    if marker:  # on every host: the next restore needs it even if the repository is read-only
        parallel_map(record, _db_hosts_with_copy_host_first(site, change.to))


def _retire_old_primary(site: Site, change: Cutover) -> None:
    leaving = site.hosts.get(change.leaving)
    if leaving is None:
        raise HostError(
            change.leaving,
            "is unreachable, and holds the data from before the restore",
            hint="bring it back, then run kbpg resume; resuming Patroni earlier could destroy that data",
        )
    pgdata = host_paths(site.context).pgdata
    if _has_new_clone(site, change):
        # This may have failed in that run. With tablespaces it must not be repeated: they are the clone's now
        if not site.context.inventory.postgresql.mounts:
            with _reported_only(site):
                _keep_old_data_for_undo(site, change, change.leaving)
    else:
        leaving.run(STOP_POSTGRES_COMMAND, timeout=PATRONI_STOP_TIMEOUT + 30, check=False)
        leaving.run(move_data_aside_command(pgdata, change.stamp))
        _keep_old_data_for_undo(site, change, change.leaving)
        if add_placeholder_if_disk_full(site, change.leaving, change.to):
            site.say(
                f"{change.leaving} has no disk space for a clone next to the old data, so it is not a replica"
            )
        leaving.run(["docker", "start", PATRONI], check=False)


# --- Data kept from before a restore ---


def list_pre_restore_data(site: Site) -> dict[str, list[str]]:
    """Return, by host, the timestamps of the data directories kept from before restores, oldest first."""
    found = {}
    for name in (name for name in site.context.db_names if name in site.hosts):
        listed = site.hosts[name].run(["ls", "-1", host_paths(site.context).data_mount]).stdout.split()
        stamps = sorted(
            each.rpartition("-")[2] for each in listed if re.fullmatch(r"pgdata\.before-\w+", each)
        )
        if stamps:
            found[name] = stamps
    return found


def discard_pre_restore_data(site: Site) -> dict[str, list[str]]:
    """Remove all kept data and return what was removed, by host. Hosts that lacked space become replicas again.

    Raises `Refused` if there is no primary, `HostError` and `NotConverged`.
    """
    removed = {host: [f"copy-{COPY}"]} if (host := discard_pending_copy(site)) else {}
    for name in list_pre_restore_data(site):
        find_primary(site)
        removed.setdefault(name, []).extend(
            call_agent(site.hosts[name], "discard", "pgdata.before", timeout=LONG_COMMAND_TIMEOUT)
        )
    if idle := hosts_with_placeholder(site):
        for name in idle:
            remove_placeholder(site, name)
        await_replicas(site)
    return removed


def prepare_undo(site: Site) -> Cutover:
    """Return the cutover to the data that the last restore replaced.

    Raises `Refused` if there is none, or if its host is the primary.
    """
    found = list_pre_restore_data(site)
    if not found:
        raise Refused(
            "there is no data from before a restore to return to",
            hint="kbpg restore --to recovers to any point in time",
        )
    host = max(found, key=lambda name: found[name][-1])
    leading, timeline = current_primary(site)
    if leading == host and site.context.inventory.has_failover:
        raise Refused(
            f"the data from before the restore is on {host}, which is now the primary",
            hint="run kbpg switchover, then try again",
        )
    discard_pending_copy(site)
    return Cutover(leading, host, f"before-{found[host][-1]}", directory_timestamp(), timeline)


# --- State file, for the next command if kbpg is killed ---


def write_state_files(site: Site, change: Cutover) -> None:
    """Write the state file on every db host; last on the copy's host, whose file decides. Raises `HostError`."""
    for name in reversed(_db_hosts_with_copy_host_first(site, change.to)):
        _write_state_file(site, name, change)


def _record_stage(site: Site, change: Cutover, *, required: str) -> None:
    """Record on every responding db host which data is live, before Patroni is resumed.

    Raises `HostError` only for the host `required`.
    """
    for name in _db_hosts_with_copy_host_first(site, change.to):
        with suppress(*(() if name == required else (HostError,))):
            _write_state_file(site, name, change)


def _write_state_file(site: Site, name: str, change: Cutover) -> None:
    RESTORE_STATE.write(site.context, site.hosts[name], change.to_json_text())


def remove_state_files(site: Site, copy_on: str) -> None:
    """Remove the state files. Raises `HostError` only for the copy's host: files left on other hosts are ignored."""
    for name in _db_hosts_with_copy_host_first(site, copy_on):
        with suppress(*(() if name == copy_on else (HostError,))):
            RESTORE_STATE.remove(site.context, site.hosts[name])


def _db_hosts_with_copy_host_first(site: Site, copy_on: str) -> list[str]:
    names = [name for name in site.context.db_names if name in site.hosts]
    return sorted(names, key=lambda name: name != copy_on)


def _read_state_files(site: Site) -> dict[str, Cutover | None]:
    names = [name for name in site.context.db_names if name in site.hosts]
    return cutovers_by_host(site.context, RESTORE_STATE.read_all(site), names)


def pending_restore(site: Site) -> Cutover | None:
    """Return the restore that has begun and not finished, if any. Raises `Refused` if its record must be kept."""
    change = find_unfinished_restore(_read_state_files(site))
    if change and change.stage == ABANDONED:
        raise Refused(
            f"{change.to} still has the copy of a failed restore",
            hint="repair that host or remove it from the inventory, then run kbpg apply-all",
        )
    return change


def resolve_interrupted_restore(site: Site) -> None:
    """Finish or roll back an interrupted restore, if there is one, and report which. Raises `KbpgError`."""
    found = _read_state_files(site)
    change = find_unfinished_restore(found)
    if change is None:
        if any(found.values()):
            remove_state_files(site, "")
        return
    try:
        _finish_or_roll_back(site, change, site.say)
    except KbpgError as error:
        path = RESTORE_STATE.path(site.context)
        given_up = f"a restore on {change.to} was interrupted; to abandon it, remove {path} on the db hosts"
        error.detail = (*error.detail, given_up)
        raise


def _finish_or_roll_back(site: Site, change: Cutover, say: Callable[[str], None]) -> None:
    if change.stage == COPYING:  # the copy stays, for the same command or --discard
        return
    # This runs before the command that would repair the hosts
    repair_service_file_owners(site)
    for name in _db_hosts_with_copy_host_first(site, change.to):
        with suppress(HostError):
            site.hosts[name].run(["docker", "start", PGBACKREST], check=False)
    if change.stage == ABANDONED:
        with _reported_only(site):
            _clean_up_abandoned_copy(site, change)
        return
    with _resumed_if_rollback_fails(site, change):
        host = site.hosts.get(change.to)
        if host is None:
            raise HostError(change.to, "is unreachable, and a restore on it was interrupted")
        rolled_back = not _copy_may_have_been_primary(site, change) and _roll_back_cutover(site, change)
    if rolled_back:
        remove_state_files(site, change.to)
        say("an interrupted restore was rolled back: the original data is live, and nothing was restored")
        call_agent(host, "holds-lock", timeout=30)  # waits until there is a primary
        with _reported_only(site):
            await_replicas(site)
    else:
        serving = _ensure_restored_primary(site, change)
        say(f"finishing an interrupted restore: the restored data is live on {serving}")
        finish_cutover(site, change)


def unfinished(context: Context, options: Options) -> UnfinishedWork:
    return UnfinishedWork(finish=lambda opening: resolve_interrupted_restore(opening.make_site()))
