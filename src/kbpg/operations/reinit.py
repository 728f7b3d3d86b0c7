"""Reinitialize a replica from the primary, either through Patroni or by moving its old data aside."""

import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from kbpg.cluster.clone_size import require_disk_space
from kbpg.cluster.node_progress import poll_while_advancing
from kbpg.cluster.patroni_change import PatroniRefused, request_patroni_change
from kbpg.cluster.replicas import (
    ReplicaInspector,
    ReplicaState,
    why_not_replace_data,
    why_not_stop_patroni,
)
from kbpg.cluster.restart import await_rewind
from kbpg.common.errors import HostError, KbpgError, NotConverged, Refused
from kbpg.engine.model import Runtime
from kbpg.operations.tablespaces import FILE_OPERATION_TIMEOUT, clear_tablespaces, read_tablespace_locations
from kbpg.services.checkpointer import restart_patroni_container, stop_patroni_container
from kbpg.services.consensus import consensus_store, member_addresses
from kbpg.services.docker import DB_CONTAINERS, ContainersFact
from kbpg.services.files import directory_timestamp
from kbpg.services.layout import PATRONI, PATRONI_STOP_TIMEOUT, host_paths
from kbpg.services.missing_data import require_volumes_mounted
from kbpg.services.node_work import Activity, NodeWorkFact
from kbpg.services.patroni import CLONING_STATE, NodeFact, following_replicas
from kbpg.services.raft import require_no_unfinished_rebuild
from kbpg.steps.resources.container import read_log_tail

CLONE_STALL_TIMEOUT = 180.0
"""Seconds without progress while Patroni starts, clones and catches up."""
IDLE_TIMEOUT = 5.0
"""Seconds for Patroni to finish another task, before it is stopped instead."""


def reinitialize(runtime: Runtime, host: str) -> str:
    """Replace the data of the replica `host` with a clone of the primary, and return a summary.

    If Patroni responds, the old data is removed. Otherwise it is moved aside and kept.
    Raises `Refused`, `HostError`, or `NotConverged` if the replica does not start streaming.
    """
    watch = ReplicaInspector(runtime.context, host)
    seen = require_data_replaceable(runtime, watch, host)
    node = runtime.facts.get_or_none(watch.node, host)
    if node is None:
        return reinitialize_keeping_old_data(runtime, host)
    if node.state == CLONING_STATE and _is_copying(runtime, host):
        runtime.report(f"{host}: waiting for the copy that is already running")
        with suppress(NotConverged):
            await_streaming(runtime, host)
            return f"{host} was reinitialized and is streaming"
    size = require_disk_space(runtime, seen, keep=False, then="kbpg diagnose repair")
    runtime.report(f"{host}: Patroni is cloning {seen.single_primary}, {size >> 20} MB")
    # Patroni finds tablespaces through the data directory, which an interrupted clone does not leave
    hidden_tablespaces = not seen.identifier and read_tablespace_locations(runtime, seen.single_primary)
    if not hidden_tablespaces and request_reinitialization(runtime, watch, host):
        node = runtime.facts.get_or_none(watch.node, host)
        # Patroni responds before it starts, so the old data may still be streaming
        await_streaming(runtime, host, former=node.started if node else "")
    else:
        require_safe_to_stop_patroni(runtime, watch, watch.read_state(runtime))
        with patroni_stopped(runtime, host):
            seen, kept = _free_space_for_clone(runtime, watch, host, keep=False)
        if kept:
            runtime.report(f"{host}: tablespace files of other data are kept in {', '.join(kept)}")
        await_streaming(runtime, host)
    return f"{host} was reinitialized from {seen.single_primary} and is streaming"


def _is_copying(runtime: Runtime, host: str) -> bool:
    """Return whether a clone or a restore keeps running. One that fails again and again has long pauses."""
    for _ in runtime.poll(IDLE_TIMEOUT, each=[host]):
        work = runtime.read(NodeWorkFact(), host)
        if not work or not any(
            each.activity in (Activity.CLONE, Activity.RESTORE) for each in work.processes
        ):
            return False
    return True


def request_reinitialization(
    runtime: Runtime, watch: ReplicaInspector, host: str, seconds: float = IDLE_TIMEOUT
) -> bool:
    """Return False if Patroni stays busy with another task, such as crash recovery.

    The request is never forced. Cancelling a task races with the HA loop (`AsyncExecutor.cancel`): two clones can
    then run at once, and the slower one deletes the data of the running replica.
    """
    for _ in runtime.poll(seconds, each=[host]):
        require_data_replaceable(runtime, watch, host)  # again, as close to the request as possible
        try:
            request_patroni_change(
                runtime.context, runtime.hosts[host], "POST", "/reinitialize", {"force": False}
            )
        except PatroniRefused as error:
            if "already in progress" not in error.reason:
                raise
        else:
            return True
    return False


def _free_space_for_clone(
    runtime: Runtime, watch: ReplicaInspector, host: str, *, keep: bool
) -> tuple[ReplicaState, list[str]]:
    """Check once more that the data may be replaced, then move it aside or remove it. Patroni must be stopped.

    Returns the checked state and the directories that are kept. The data directory goes first, so that an
    interruption cannot leave a replica that starts without its tablespaces.
    """
    path = host_paths(runtime.context).pgdata
    inventory = runtime.context.inventory
    aside = f"{path}.broken-{directory_timestamp()}"
    seen = require_data_replaceable(runtime, watch, host)
    needed = read_tablespace_locations(runtime, seen.single_primary)
    if not seen.identifier:
        runtime.hosts[host].run(["mkdir", "-p", path])  # Patroni removes it after every failed clone
    runtime.hosts[host].run(["mv", "-T", path, aside])
    mounts = inventory.postgresql.mounts
    version = inventory.versions.postgresql
    kept = clear_tablespaces(runtime.hosts[host], aside, needed, mounts, version=version, keep=keep)
    if keep:
        return seen, [aside, *kept]
    runtime.hosts[host].run(["rm", "-rf", aside], timeout=FILE_OPERATION_TIMEOUT)
    return seen, kept


def reinitialize_keeping_old_data(runtime: Runtime, host: str) -> str:
    """Move the data of the replica `host` aside, let Patroni clone the primary, and return a summary.

    The old data is kept as `pgdata.broken-<UTC time>`. Raises like `reinitialize`.
    """
    watch = ReplicaInspector(runtime.context, host)
    seen = require_data_replaceable(runtime, watch, host)
    require_disk_space(runtime, seen, keep=True, then="kbpg diagnose repair")
    require_safe_to_stop_patroni(runtime, watch, seen)
    with patroni_stopped(runtime, host):
        seen, kept = _free_space_for_clone(runtime, watch, host, keep=True)
    runtime.report(f"{host}: the old data is kept in {', '.join(kept)}")
    await_streaming(runtime, host)
    gone = runtime.context.ssh_command(host, shlex.join(["rm", "-rf", *kept]))
    return (
        f"{host} was reinitialized from {seen.single_primary}; "
        f"to remove the old data when no longer needed: {gone}"
    )


@contextmanager
def patroni_stopped(runtime: Runtime, host: str) -> Iterator[None]:
    """Stop Patroni, if its container exists, for the duration of the context, and start it again whatever happens.

    Docker does not restart a container that was stopped explicitly. Raises the first error; if the start fails too,
    that is added to its details.
    """
    there = PATRONI in runtime.refresh_facts({host: (DB_CONTAINERS,)}).require(DB_CONTAINERS, host)
    # A stop that times out may still complete later, and a plain start before that would do nothing
    start_command = ["restart", "--time", str(PATRONI_STOP_TIMEOUT)]
    try:
        if there:
            stop_patroni_container(runtime, host)
        start_command = ["start"]
        yield
    except BaseException as error:
        if there:
            _start_patroni_after_error(error, runtime, host, start_command)
        raise
    if there:
        _run_docker_on_patroni_container(runtime, host, *start_command)


def _run_docker_on_patroni_container(runtime: Runtime, host: str, *words: str) -> None:
    runtime.hosts[host].run(["docker", *words, PATRONI], timeout=PATRONI_STOP_TIMEOUT + 30)


def _start_patroni_after_error(
    error: BaseException, runtime: Runtime, host: str, words: Sequence[str]
) -> None:
    """Start Patroni. If that fails, add the failure to `error`."""
    try:
        _run_docker_on_patroni_container(runtime, host, *words)
    except HostError as problem:
        if isinstance(error, KbpgError):
            command = runtime.context.ssh_command(host, f"docker start {PATRONI}")
            error.detail = (
                *error.detail,
                f"could not start Patroni again: {problem.reason}; once that is fixed, run: {command}",
            )


def require_data_replaceable(runtime: Runtime, watch: ReplicaInspector, host: str) -> ReplicaState:
    """Read and return the replica's state. Raises `Refused` if the data of `host` must not be replaced."""
    seen = watch.read_state(runtime)
    if not seen.identifier:
        require_volumes_mounted(runtime, [host], "clone the primary", "its data on a volume")
    if why := why_not_replace_data(seen):
        raise Refused(
            f"refusing to replace the data on {host}: {why}", hint=_manual_reinit_hint(runtime, host)
        )
    return seen


def _manual_reinit_hint(runtime: Runtime, host: str) -> str:
    path = host_paths(runtime.context).pgdata
    command = f"docker stop {PATRONI} && mv {path} {path}.old && docker start {PATRONI}"
    return (
        f"if you are sure that its data is not needed: {runtime.context.ssh_command(host, command)}; if "
        "it is the most advanced "
        "copy, data that exists only there becomes unavailable"
    )


def require_safe_to_stop_patroni(runtime: Runtime, watch: ReplicaInspector, seen: ReplicaState) -> None:
    member = member_addresses(runtime.context).get(seen.host, "")
    require_no_unfinished_rebuild(runtime, seen.host)
    store = consensus_store(runtime.context).title
    if why := why_not_stop_patroni(seen.host, member, seen.leaders, watch.member_statuses(runtime), store):
        raise Refused(f"refusing to stop Patroni on {seen.host}: {why}", hint="kbpg consensus status")


def await_streaming(
    runtime: Runtime,
    host: str,
    *,
    seconds: float = CLONE_STALL_TIMEOUT,
    former: str | None = None,
) -> None:
    """Wait until `host` streams from the primary, or has made no progress for `seconds`.

    `former` is the start time of the postmaster whose data is being replaced ("" if unknown); a different postmaster
    must then be running. Patroni stops PostgreSQL, clones, and then starts it (`_do_reinitialize`, patroni/ha.py).
    Raises `NotConverged` on timeout, with Patroni's state and last log lines, and `HostError` if the connection to
    `host` or to the last known primary is lost. Work that has started there continues.
    """
    context = runtime.context
    node = NodeFact(context.inventory.ports.patroni)
    found = None
    primary = ""
    for _ in poll_while_advancing(runtime, [host], seconds):
        facts = runtime.refresh_facts(dict.fromkeys(context.db_names, (node,)))
        found = facts.get_or_none(node, host)
        restarted = former is None or (found is not None and found.started not in ("", former))
        for name in context.db_names:
            leader = facts.get_or_none(node, name)
            if not leader or not leader.is_primary:
                continue
            primary = name
            if restarted and host in following_replicas(facts, node, name, context.db_names):
                return
        runtime.require_connected([primary])
    shown = f"Patroni reports `{found.state}`" if found else "Patroni is not responding"
    if found and former and found.started == former:
        shown += ", and PostgreSQL is still running on the old data"
    raise NotConverged(
        f"{host} is not streaming yet: {shown}",
        detail=read_log_tail(runtime, PATRONI, host),
        hint="kbpg status",
    )


def restart_patroni(runtime: Runtime, host: str) -> str:
    """Restart the Patroni container of the replica `host`, and return a summary.

    Raises `Refused` if it is the primary, there is no primary, the quorum would be lost (`why_not_stop_patroni`) or
    a Raft rebuild is unfinished. Also raises `HostError` and `NotConverged`.
    """
    watch = ReplicaInspector(runtime.context, host)
    require_safe_to_stop_patroni(runtime, watch, watch.read_state(runtime))
    await_rewind(runtime, host)
    restart_patroni_container(runtime, host)
    await_streaming(runtime, host)
    return f"Patroni on {host} was restarted, and the replica is streaming"


def start_container(runtime: Runtime, host: str, name: str) -> str:
    """Start or unpause an existing container, and return a summary.

    Raises `HostError`, or `Refused` for the Patroni container while a Raft rebuild is unfinished.
    """
    if name == PATRONI:
        require_no_unfinished_rebuild(runtime, host)
    fact = ContainersFact((name,))
    found = runtime.refresh_facts({host: (fact,)}).require(fact, host).get(name)
    if found is None:
        raise HostError(host, f"there is no container {name}")
    status = str(found["State"]["Status"])
    verb = {"paused": "unpause", "restarting": "restart"}.get(status, "start")
    if status != "running":
        runtime.hosts[host].run(["docker", verb, name], timeout=PATRONI_STOP_TIMEOUT + 60)
    return f"{name} on {host} was started"
