"""Choose where a restored copy goes: next to a replica's data, or in its place if no disk has space for both.

Such a replica's data is removed only while the primary and another replica are running. The old primary keeps its
data until `kbpg restore --discard`; if its disk has no space for a clone as well, it is not a replica until then. In
both cases a placeholder replaces the data directory (`backup.agent.datadirs.add_placeholder`), so that Patroni stays
a Raft member but does not clone.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kbpg.backup.services.agent import LONGEST, argv, call
from kbpg.cluster.replicas import ReplicaQuestions, RoomFact, candidates, needed
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Site
from kbpg.errors import HostError, Refused
from kbpg.operations.reinit import allow_away, allowed
from kbpg.services.data_directory import DataFact
from kbpg.services.layout import PATRONI, PATRONI_STOP, layout


@dataclass(frozen=True)
class Room:
    """The size of a host's data and its free disk space, in bytes."""

    data: int
    free: int


@dataclass(frozen=True)
class Ground:
    """The `host` for a copy; with `vacated`, its own data is removed to make space.

    `full` is the primary if it has no space for a clone next to its own data, otherwise "".
    """

    host: str
    vacated: bool = False
    full: str = ""

    @property
    def tight(self) -> bool:
        """Return whether the restore leaves the cluster with fewer replicas."""
        return self.vacated or bool(self.full)


def choose(rooms: Mapping[str, Room], leading: str, wanted: int, *, clients: bool) -> Ground | None:
    """Return the placement for a copy of `wanted` bytes, or None if it does not fit.

    `rooms` covers the primary `leading` and the streaming replicas. The data of the only replica is never removed.
    With `clients`, the copy will serve clients, and the primary's data is kept.
    """
    replicas = {name: room for name, room in rooms.items() if name != leading}
    full = leading if clients and rooms[leading].free < wanted else ""
    if beside := [name for name, room in replicas.items() if room.free >= wanted]:
        return Ground(max(beside, key=lambda name: (rooms[name].free, name)), full=full)
    instead = [name for name, room in replicas.items() if room.data + room.free >= wanted]
    if not instead or len(replicas) == 1:
        return None
    best = max(instead, key=lambda name: rooms[name].data + rooms[name].free)
    return Ground(best, vacated=True, full=full)


def replica_rooms(site: Site, leading: str) -> dict[str, Room]:
    """Return the disk space of the primary and of the streaming replicas. Raises `Refused` if there are none."""
    fit = [
        each.name
        for each in candidates(site, leading)
        if each.state == "streaming" and each.name in site.hosts
    ]
    if not fit:
        raise Refused(
            "there is no streaming replica on whose host a copy could be restored", hint="kbpg status"
        )
    return rooms_on(site, [*fit, leading])


def choose_ground(rooms: Mapping[str, Room], leading: str, size: int, *, clients: bool = True) -> Ground:
    """Return where a copy of `size` bytes is made. Raises `Refused` if no disk has the space."""
    found = choose(rooms, leading, needed(size), clients=clients)
    if found is None:
        raise Refused(
            f"not enough disk space: {needed(size) >> 20} MB are needed on a replica's host",
            detail=shown(rooms),
            hint="kbpg restore --discard removes what is kept of an earlier restore",
        )
    return found


def shown(rooms: Mapping[str, Room]) -> list[str]:
    return [f"{name}: {room.free >> 20} MB free" for name, room in rooms.items()]


def rooms_on(site: Site, names: Sequence[str]) -> dict[str, Room]:
    paths = layout(site.context)
    fact = RoomFact(paths.data, paths.pgdata)
    facts = site.look(dict.fromkeys(names, (fact,)))
    return {name: Room(*(facts.known(fact, name) or (0, 0))) for name in names}


def room_on(site: Site, host: str) -> Room:
    return rooms_on(site, [host])[host]


# --- Data directory placeholders ---


def vacate(site: Site, host: str) -> None:
    """Replace the data of the replica `host` with a placeholder. Raises `Refused`, `HostError`."""
    watch, remote = ReplicaQuestions(site.context, host), site.hosts[host]
    seen = allowed(site, watch, host)
    if not any(each.state == "streaming" for each in candidates(site, seen.leader) if each.name != host):
        raise Refused(
            f"refusing to remove the data on {host}: no other replica is streaming", hint="kbpg status"
        )
    allow_away(site, watch, seen)
    site.say(f"{host}: removing the replica's data to free disk space for the copy")
    while_stopped(site, host, "hold-place", "--vacate")
    # This waits until the local Patroni knows the primary, which the removal requires
    call(remote, "holds-lock", timeout=30)
    allowed(site, watch, host)
    call(remote, "remove", "vacated", timeout=LONGEST)


def hold_where_full(site: Site, host: str, like: str) -> bool:
    """Add a placeholder on `host`, whose data was set aside, if it has no space for a clone of `like`.

    Return whether it has a placeholder.
    """
    rooms = rooms_on(site, [host, like])
    if rooms[host].data + rooms[host].free < needed(rooms[like].data):
        while_stopped(site, host, "hold-place")
    return holds(site, host)


def while_stopped(site: Site, host: str, *words: str) -> None:
    """Run a backup agent command while Patroni is stopped. It completes even if kbpg dies. Raises `HostError`."""
    command = " ".join(argv(*words))
    script = (
        f"trap '' HUP PIPE; docker stop --time {PATRONI_STOP} {PATRONI} >/dev/null && {command}; status=$?; "
        f"docker start {PATRONI} >/dev/null && exit $status"
    )
    site.hosts[host].run(["sh", "-c", script], timeout=LONGEST)


def holds(site: Site, host: str) -> bool:
    """Return whether `host` has a placeholder instead of data. Raises `HostError`."""
    return host in _held_on(site, [host])


def held(site: Site) -> list[str]:
    """Return the connected db hosts that have a placeholder. Raises `HostError`."""
    return _held_on(site, [name for name in site.context.db_names if name in site.hosts])


def _held_on(site: Site, names: Sequence[str]) -> list[str]:
    fact = DataFact(layout(site.context).data)
    facts, found = site.look(dict.fromkeys(names, (fact,))), list[str]()
    for name in names:
        try:
            found += [name] if facts.get(fact, name).held else []
        except NotKnown as silence:
            raise HostError(name, silence.reason) from None
    return found


def give_place(site: Site, host: str) -> None:
    """Remove the placeholder, so that Patroni clones the primary. Raises `HostError`."""
    site.hosts[host].run(["docker", "start", PATRONI])
    call(site.hosts[host], "holds-lock", timeout=30)
    call(site.hosts[host], "give-place", timeout=LONGEST)
    site.say(f"{host}: cloning the primary to become a replica again")
