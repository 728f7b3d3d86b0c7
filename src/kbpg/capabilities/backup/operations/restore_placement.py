"""Choose where a restored copy goes: next to a replica's data, or in its place if no disk has space for both.

Such a replica's data is removed only while the primary and another replica are running. The old primary keeps its
data until `kbpg restore discard`; if its disk has no space for a clone as well, it is not a replica until then. In
both cases a placeholder replaces the data directory (`datadirs.add_placeholder`), so that Patroni stays
a Raft member but does not clone.
"""

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kbpg.capabilities.backup.services.agent import BackupAgentClient, call_agent
from kbpg.capabilities.backup.services.restore_state import connected_db_hosts
from kbpg.cluster.replicas import (
    DirectorySpaceFact,
    ReplicaInspector,
    disk_space_for_clone,
    list_switchover_candidates,
)
from kbpg.common.errors import HostError, Refused
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime
from kbpg.on_host.backup.messages import (
    AddPlaceholder,
    BackupRequest,
    HoldsLeaderLock,
    RemoveCopy,
    RemovePlaceholder,
)
from kbpg.operations.reinit import require_data_replaceable, require_safe_to_stop_patroni
from kbpg.services.data_directory import DataFact
from kbpg.services.layout import PATRONI, PATRONI_STOP_TIMEOUT, host_paths


@dataclass(frozen=True)
class DiskSpace:
    """The size of a host's data and its free disk space, in bytes."""

    data: int
    free: int


@dataclass(frozen=True)
class CopyPlacement:
    """The `host` for a copy; with `vacated`, its own data is removed to make space.

    `full` is the primary if it has no space for a clone next to its own data, otherwise "".
    """

    host: str
    vacated: bool = False
    full: str = ""

    @property
    def costs_a_replica(self) -> bool:
        return self.vacated or bool(self.full)


def find_copy_placement(
    spaces: Mapping[str, DiskSpace], primary: str, size: int, *, clients: bool
) -> CopyPlacement | None:
    """Return the placement for a copy of `size` bytes, or None if it does not fit.

    `spaces` covers the primary `primary` and the streaming replicas. The data of the only replica is never removed.
    With `clients`, the copy will serve clients, and the primary's data is kept.
    """
    replicas = {name: space for name, space in spaces.items() if name != primary}
    full = primary if clients and spaces[primary].free < size else ""
    if beside := [name for name, space in replicas.items() if space.free >= size]:
        return CopyPlacement(max(beside, key=lambda name: (spaces[name].free, name)), full=full)
    instead = [name for name, space in replicas.items() if space.data + space.free >= size]
    if not instead or len(replicas) == 1:
        return None
    best = max(instead, key=lambda name: spaces[name].data + spaces[name].free)
    return CopyPlacement(best, vacated=True, full=full)


def read_primary_and_replica_disk_space(runtime: Runtime, primary: str) -> dict[str, DiskSpace]:
    """Return the disk space of the primary and of the streaming replicas. Raises `Refused` if there are none."""
    fit = [
        each.name
        for each in list_switchover_candidates(runtime, primary)
        if each.state == "streaming" and each.name in runtime.hosts
    ]
    spaces = read_disk_space_by_host(runtime, [*fit, primary], optional=fit)
    if not any(name in spaces for name in fit):
        raise Refused(
            "there is no streaming replica on whose host a copy could be restored", hint="kbpg status"
        )
    return spaces


def require_copy_placement(
    spaces: Mapping[str, DiskSpace], primary: str, size: int, *, clients: bool
) -> CopyPlacement:
    """Return where a copy of `size` bytes is made. Raises `Refused` if no disk has the space."""
    found = find_copy_placement(spaces, primary, disk_space_for_clone(size), clients=clients)
    if found is None:
        raise Refused(
            f"not enough disk space: {disk_space_for_clone(size) >> 20} MB are needed on a replica's host",
            detail=[f"{name}: {space.free >> 20} MB free" for name, space in spaces.items()],
            hint="kbpg restore discard removes what is kept of an earlier restore",
        )
    return found


def read_disk_space_by_host(
    runtime: Runtime, names: Sequence[str], optional: Sequence[str] = ()
) -> dict[str, DiskSpace]:
    """Raises `HostError` if the query fails, except on an `optional` host, which is left out."""
    paths = host_paths(runtime.context)
    fact = DirectorySpaceFact(paths.data_mount, paths.pgdata)
    facts = runtime.refresh_facts(dict.fromkeys(names, (fact,)))
    found = {}
    for name in names:
        try:
            found[name] = DiskSpace(*facts.get(fact, name))
        except NotKnown as error:
            reason = f"could not measure the disk space: {error.reason}"
            if name not in optional:
                raise HostError(name, reason) from None
            runtime.report(f"warning: {name}: {reason}")
    return found


# --- Data directory placeholders ---


def replace_data_with_placeholder(runtime: Runtime, host: str) -> None:
    """Replace the data of the replica `host` with a placeholder. Raises `Refused`, `HostError`."""
    watch = ReplicaInspector(runtime.context, host)
    remote = runtime.hosts[host]
    seen = require_data_replaceable(runtime, watch, host)
    if not any(
        each.state == "streaming"
        for each in list_switchover_candidates(runtime, seen.single_primary)
        if each.name != host
    ):
        raise Refused(
            f"refusing to remove the data on {host}: no other replica is streaming", hint="kbpg status"
        )
    require_safe_to_stop_patroni(runtime, watch, seen)
    runtime.report(f"{host}: removing the replica's data to free disk space for the copy")
    run_agent_with_patroni_stopped(runtime, host, AddPlaceholder(vacate=True))
    # This waits until the local Patroni knows the primary, which the removal requires
    call_agent(remote, HoldsLeaderLock())
    require_data_replaceable(runtime, watch, host)
    call_agent(remote, RemoveCopy("vacated"))


def add_placeholder_if_disk_full(runtime: Runtime, host: str, like: str) -> bool:
    """Add a placeholder on `host`, whose data was set aside, unless a clone of `like` is known to fit.

    Return whether it has a placeholder. Raises `HostError`.
    """
    spaces = read_disk_space_by_host(runtime, [host, like], optional=[host, like])
    is_measured = host in spaces and like in spaces
    if not is_measured or spaces[host].data + spaces[host].free < disk_space_for_clone(spaces[like].data):
        run_agent_with_patroni_stopped(runtime, host, AddPlaceholder())
    return has_placeholder(runtime, host)


def run_agent_with_patroni_stopped(runtime: Runtime, host: str, request: BackupRequest[None]) -> None:
    """Run a backup agent command while Patroni is stopped. It completes even if kbpg dies. Raises `HostError`."""
    command = shlex.join(BackupAgentClient(runtime.hosts[host]).command_line(request)) + " >/dev/null"
    script = (
        f"trap '' HUP PIPE; docker stop --time {PATRONI_STOP_TIMEOUT} {PATRONI} >/dev/null && {command}; status=$?; "
        f"docker start {PATRONI} >/dev/null && exit $status"
    )
    runtime.hosts[host].run(["sh", "-c", script], timeout=request.timeout)


def has_placeholder(runtime: Runtime, host: str) -> bool:
    """Return whether `host` has a placeholder instead of data. Raises `HostError`."""
    return host in hosts_with_placeholder(runtime, [host])


def hosts_with_placeholder(runtime: Runtime, among: Sequence[str] = ()) -> list[str]:
    """Check the hosts in `among`, or else all connected db hosts. Raises `HostError`."""
    names = among or connected_db_hosts(runtime)
    fact = DataFact(host_paths(runtime.context).data_mount)
    facts = runtime.refresh_facts(dict.fromkeys(names, (fact,)))
    found = list[str]()
    for name in names:
        try:
            found += [name] if facts.get(fact, name).is_placeholder else []
        except NotKnown as silence:
            raise HostError(name, silence.reason) from None
    return found


def remove_placeholder(runtime: Runtime, host: str) -> None:
    """Remove the placeholder, so that Patroni clones the primary. Raises `HostError`."""
    runtime.hosts[host].run(["docker", "start", PATRONI])
    call_agent(runtime.hosts[host], HoldsLeaderLock())
    call_agent(runtime.hosts[host], RemovePlaceholder())
    runtime.report(f"{host}: cloning the primary to become a replica again")
