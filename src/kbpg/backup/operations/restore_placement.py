"""Where a restored copy lies: beside a replica's data, or in its place where no disk has room for both.

Such a replica's data is removed while a leader and another replica serve. And a leader that gives way keeps its data
until `kbpg restore --discard`: where its disk has no room for a clone besides, it is no replica until then. In both
cases the place of the data is held (`backup.agent.datadirs.add_placeholder`): Patroni goes on as a member of Raft,
and clones nothing.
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
    """Bytes that the data on a host takes, and that are free beside it."""

    data: int
    free: int


@dataclass(frozen=True)
class Ground:
    """Where a copy is made: on `host`, whose own data gives way to it where `vacated`.

    `full` is the leader where its host has no room for a clone beside its own data, "" where it has.
    """

    host: str
    vacated: bool = False
    full: str = ""

    @property
    def tight(self) -> bool:
        """Return whether there will be a replica less than without a restore."""
        return self.vacated or bool(self.full)


def choose(rooms: Mapping[str, Room], leading: str, wanted: int, *, clients: bool) -> Ground | None:
    """Return where a copy that takes `wanted` bytes is made, None without room; `rooms` are those of `leading` and of
    the replicas that stream.

    No replica gives way that is the only one. Where `clients` are to have the copy, the leader's data is kept.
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
    """Return what is free, a line for each host."""
    return [f"{name}: {room.free >> 20} MB free" for name, room in rooms.items()]


def rooms_on(site: Site, names: Sequence[str]) -> dict[str, Room]:
    """Look on all these hosts at once, and return what room there is on each."""
    paths = layout(site.context)
    fact = RoomFact(paths.data, paths.pgdata)
    facts = site.look(dict.fromkeys(names, (fact,)))
    return {name: Room(*(facts.known(fact, name) or (0, 0))) for name in names}


def room_on(site: Site, host: str) -> Room:
    """Look, and return what room there is."""
    return rooms_on(site, [host])[host]


# --- The place of the data is held, and given back ---


def vacate(site: Site, host: str) -> None:
    """Remove the data of the replica `host`, and hold its place. Raises `Refused`, `HostError`."""
    watch, remote = ReplicaQuestions(site.context, host), site.hosts[host]
    seen = allowed(site, watch, host)
    if not any(each.state == "streaming" for each in candidates(site, seen.leader) if each.name != host):
        raise Refused(f"the data on {host} is left alone: no other replica streams", hint="kbpg status")
    allow_away(site, watch, seen)
    site.say(f"{host}: the replica's data is removed, to make room for the copy")
    while_stopped(site, host, "hold-place", "--vacate")
    # It waits until Patroni here knows who leads, as the removal has to
    call(remote, "holds-lock", timeout=30)
    allowed(site, watch, host)
    call(remote, "remove", "vacated", timeout=LONGEST)


def hold_where_full(site: Site, host: str, like: str) -> bool:
    """Hold the place of the data of `host`, which was set aside, where there is no room for a clone of `like`.

    Return whether it is held.
    """
    rooms = rooms_on(site, [host, like])
    if rooms[host].data + rooms[host].free < needed(rooms[like].data):
        while_stopped(site, host, "hold-place")
    return holds(site, host)


def while_stopped(site: Site, host: str, *words: str) -> None:
    """Run a command of the backups' program while Patroni is stopped; it ends without kbpg too.

    Raises `HostError`.
    """
    command = " ".join(argv(*words))
    script = (
        f"trap '' HUP PIPE; docker stop --time {PATRONI_STOP} {PATRONI} >/dev/null && {command}; status=$?; "
        f"docker start {PATRONI} >/dev/null && exit $status"
    )
    site.hosts[host].run(["sh", "-c", script], timeout=LONGEST)


def holds(site: Site, host: str) -> bool:
    """Return whether `host` has no data, and its place is held. Raises `HostError`."""
    return host in _held_on(site, [host])


def held(site: Site) -> list[str]:
    """Return the db hosts whose data's place is held. Raises `HostError`."""
    return _held_on(site, [name for name in site.context.db_names if name in site.hosts])


def _held_on(site: Site, names: Sequence[str]) -> list[str]:
    """Look on all these hosts at once, and return those whose data's place is held. Raises `HostError`."""
    fact = DataFact(layout(site.context).data)
    facts, found = site.look(dict.fromkeys(names, (fact,))), list[str]()
    for name in names:
        try:
            found += [name] if facts.get(fact, name).held else []
        except NotKnown as silence:
            raise HostError(name, silence.reason) from None
    return found


def give_place(site: Site, host: str) -> None:
    """Let Patroni clone the data into its place again. Raises `HostError`."""
    site.hosts[host].run(["docker", "start", PATRONI])
    call(site.hosts[host], "holds-lock", timeout=30)
    call(site.hosts[host], "give-place", timeout=LONGEST)
    site.say(f"{host}: it becomes a replica again, by a clone of the leader's data")
