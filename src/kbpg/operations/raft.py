"""A consensus that lost its quorum for good is built anew from the most advanced node; data is never touched.

Everything stops, the Raft directories are moved aside, the node whose data reaches farthest starts without
partners and leads, and the others join it one by one. A note on every host says that this is going on: a run that
is killed is taken up by the next one, which looks at what there is and not at what was done.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

import yaml

from kbpg.cluster.patroni_change import change_by_rest
from kbpg.cluster.raft_members import look
from kbpg.cluster.replicas import ReplicaQuestions, why_not_away
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.gather import site_of
from kbpg.engine.model import INTERVAL, Site
from kbpg.engine.options import Options
from kbpg.errors import HostError, NotConverged, Refused
from kbpg.hosts.controller import LocalHost
from kbpg.hosts.host import Writer
from kbpg.hosts.trust import OLD_SUFFIX
from kbpg.local import at_once, poll
from kbpg.operations.position import NO_DATA, Position, most_advanced, read_position, unread
from kbpg.operations.reinit import CLONE_START, by_hand, now, stopped
from kbpg.resources.container import log_lines
from kbpg.services.data_directory import DataFact, read_record, record_path
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.files import FileFact, make_directory
from kbpg.services.haproxy import HaproxyFact
from kbpg.services.layout import OWNER, PATRONI, PATRONI_STOP, layout
from kbpg.services.patroni import NodeFact, NodeStatus, streaming_of
from kbpg.services.raft import Consensus, addresses, rebuild_note, started_in, tell
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.node import SECRETS, secrets_of, settings_of
from kbpg.unfinished import Opening, Unfinished

# --- A member whose Raft log cannot be read starts with an empty one ---


MEMBER_DEADLINE = 60.0
"""Seconds for a member to be one again after its start: Patroni starts in a few, and members dial each other every
second (ADR 0022)."""


def renew(site: Site, host: str) -> str:
    """Give the member on `host` an empty Raft log in place of one that it cannot read, and return what was done.

    The old directory stays beside the new one. The data directory is not touched. Raises `Refused` where the member
    answers, where it leads, where nobody does, or where the others have no quorum (`why_not_away`), before and again
    once Patroni is stopped; `HostError`; `NotConverged` when it is no member again at the deadline.
    """
    watch = ReplicaQuestions(site.context, host)
    _allowed(site, watch, host)
    with stopped(site, host):
        _allowed(site, watch, host)
        aside = move_aside(site.hosts[host], layout(site.context).raft, now())
    site.say(f"{host}: the damaged Raft log is kept in {aside}")
    _await_member(site, host)
    gone = by_hand(site, host, f"rm -rf {aside}")
    return f"{host} is a member of Raft again, with a log of its partners; once the old one is not needed: {gone}"


def move_aside(host: Writer, raft: str, when: str) -> str:
    """Move the Raft directory aside, once for each `when`, put an empty one in its place, and return where it is."""
    aside = f"{raft}.before-{when}"

    def there(path: str) -> bool:
        return host.run(["test", "-d", path], check=False).ok

    # There is none where an earlier run was killed between the move and the making
    if there(raft) and not there(aside):
        host.run(["mv", "-T", raft, aside])
    make_directory(host, raft, OWNER, 0o700)
    return aside


def _allowed(site: Site, watch: ReplicaQuestions, host: str) -> None:
    """Look. Raises `Refused` where the log of `host` must not be taken away."""
    seen = watch.look(site)
    statuses = watch.statuses(site)
    if host in statuses:
        raise Refused(f"the Raft log on {host} is left alone: its member answers", hint="kbpg raft status")
    if why := why_not_away(host, addresses(site.context)[host], seen.leaders, statuses):
        raise Refused(f"the Raft log on {host} is left alone: {why}", hint="kbpg raft status")


def _await_member(site: Site, host: str) -> None:
    """Raises `NotConverged` with the container's log, `HostError` where the connection to `host` has ended."""
    for _ in site.poll(MEMBER_DEADLINE, each=(host,)):
        if _is_member(look(site), host):
            return
    raise NotConverged(
        f"{host} is no member of Raft again within {MEMBER_DEADLINE:g} s",
        detail=log_lines(site, PATRONI, host),
        hint="kbpg raft status",
    )


def _is_member(seen: Consensus, host: str) -> bool:
    """Return whether the member sees a quorum, and all others that answer are connected to it."""
    others = [status for name, status in seen.answering.items() if name != host]
    return host in seen.with_quorum and all(status.partners.get(seen.members[host]) for status in others)


# --- What is left of a consensus that lost its quorum, and whether it may be built anew: facts in, a reason out ---


RECEIVER_TIMEOUT = "wal_receiver_timeout"
"""PostgreSQL's setting, 60 s by default: how long a replica takes a leader that is gone for one that is there."""
UNKNOWN = "unknown"
"""The state of a container where Docker does not answer."""


@dataclass(frozen=True)
class BeforeRebuild:
    """What was found before a rebuild.

    `started` is the id of one that was left half-way, "" without one; `states` are the containers' by host, "missing"
    where there is none, `UNKNOWN` where nobody tells; `recorded` the system identifiers in the hosts' records. `lost`
    are the db hosts that are not connected, `without` those that the user goes on without. `has_up` are, by proxy
    that tells it, the db hosts that its HAProxy has up; `streams_from` the names of those from whom nodes receive
    WAL, by node, "" where that is not known.
    """

    consensus: Consensus
    leaders: tuple[str, ...]
    positions: Mapping[str, Position | str]
    states: Mapping[str, str]
    recorded: Mapping[str, str]
    started: str = ""
    lost: tuple[str, ...] = ()
    without: tuple[str, ...] = ()
    has_up: Mapping[str, frozenset[str]] = field(default_factory=dict)
    streams_from: Mapping[str, str] = field(default_factory=dict)

    @property
    def chosen(self) -> str | None:
        """Return the node to start from."""
        return most_advanced(self.positions)

    @property
    def half_done(self) -> bool:
        """Return whether an earlier run got as far as a node that leads, so that only the others have to join."""
        return bool(self.started and len(self.leaders) == 1 and self.consensus.with_quorum)

    @property
    def bare(self) -> tuple[str, ...]:
        """Return the connected hosts that the user goes on without, and where nothing is, or can be, stopped."""
        return tuple(
            n for n, state in self.states.items() if state in ("missing", UNKNOWN) and n in self.without
        )

    @property
    def silent(self) -> tuple[str, ...]:
        """Return the connected hosts whose Docker does not answer."""
        return tuple(n for n, state in self.states.items() if state == UNKNOWN)

    @property
    def at_large(self) -> tuple[str, ...]:
        """Return the hosts that the user goes on without, and where nothing can be stopped from here."""
        return tuple(n for n in self.without if n in self.lost or n in self.bare)

    @property
    def left_out(self) -> tuple[str, ...]:
        """Return the connected nodes that the user goes on without: no position is known, so they stay stopped."""
        return tuple(n for n in self.without if isinstance(self.positions.get(n), str))


def why_not_rebuild(seen: BeforeRebuild) -> str | None:
    """Return why the consensus must not be rebuilt, or None."""
    if seen.consensus.with_quorum and not seen.started:
        return f"{', '.join(seen.consensus.with_quorum)} sees a quorum: there is nothing to rebuild"
    if seen.leaders and not seen.started:
        return f"{', '.join(seen.leaders)} leads"
    if len(seen.leaders) > 1:
        return (
            f"{' and '.join(seen.leaders)} lead both; stop the container {PATRONI} of the one that must not"
        )
    if missing := [name for name in seen.lost if name not in seen.without]:
        return (
            f"{', '.join(missing)} cannot be reached, and its data may be the most advanced; bring it back, or, "
            "gone for good and switched off, go on with --without " + " --without ".join(missing)
        )
    if why := _unstoppable(seen) or (None if seen.half_done else _alive(seen)):
        return why
    stopped = [
        name
        for name, state in seen.states.items()
        if state in ("exited", "created", "missing", "paused") and name not in seen.bare
    ]
    if stopped and not seen.started:
        return (
            f"the container {PATRONI} does not run on {', '.join(stopped)}: start it first, that may be all"
        )
    return _strangers(seen) or (None if seen.half_done else unread(seen.positions, seen.without))


def _unstoppable(seen: BeforeRebuild) -> str | None:
    """Return which node cannot be stopped, as its Docker is silent, and is not left out, or is alive; or None."""
    if missed := [name for name in seen.silent if name not in seen.without]:
        return (
            f"Docker on {', '.join(missed)} does not answer, so {PATRONI} there cannot be stopped; mend that, or "
            "go on with --without " + " --without ".join(missed)
        )
    # It would bring the lost consensus to those who make a new one; of a half-done rebuild it is a member already
    if alive := [n for n in seen.silent if n in seen.consensus.answering and not seen.half_done]:
        return (
            f"Raft on {', '.join(alive)} still answers, and its Docker does not, so it cannot be stopped; mend "
            "Docker there, or switch the host off"
        )
    return None


def _alive(seen: BeforeRebuild) -> str | None:
    """Return which host that cannot be stopped is alive, by its proxies or its replicas; or None.

    It may lead with others that cannot be seen from here: with a consensus built anew there would be two leaders.
    """
    for name in seen.at_large:
        if proxies := [proxy for proxy, up in seen.has_up.items() if name in up]:
            return (
                f"HAProxy on {' and '.join(proxies)} has {name} up, so it is alive and may lead, out of sight from "
                "here; mend the way to it, or switch the host off"
            )
    stopped = [name for name in seen.states if name not in seen.bare]
    followers = [name for name, sender in seen.streams_from.items() if sender not in stopped]
    if seen.at_large and followers:
        return (
            f"{', '.join(followers)} streams from a leader that cannot be seen from here; mend the way to it, or "
            f"switch its host off: within a minute ({RECEIVER_TIMEOUT}) nobody streams from it any more"
        )
    return None


def _strangers(seen: BeforeRebuild) -> str | None:
    found = {name: p.identifier for name, p in seen.positions.items() if isinstance(p, Position)}
    if not found:
        return "no node's data can be read: " + "; ".join(f"{n}: {p}" for n, p in seen.positions.items())
    every = {*found.values(), *(identifier for identifier in seen.recorded.values() if identifier)}
    if len(every) > 1:
        return f"the nodes hold data of different systems: {', '.join(f'{n}: {i}' for n, i in found.items())}"
    return None


# --- The rebuild: one node alone at first, then the others as its partners ---


LEAD_DEADLINE = 120.0
"""Seconds for the node alone to lead: PostgreSQL replays what it has first; measured: 8 s."""
ASK_AGAIN = 5.0
"""Seconds for a partner to become a member by itself; after that it is added."""
WATCHED = 6.0
"""Seconds without a quorum before it counts as lost: an election takes under 2 s."""

_SENDER = "select coalesce(sender_host, '') from pg_stat_wal_receiver where status = 'streaming'"

Result = TypeVar("Result")


def alone(text: str) -> str:
    """Return Patroni's configuration without partners, from its whole one."""
    settings = yaml.safe_load(text)
    settings["raft"]["partner_addrs"] = []
    return "# Written by kbpg raft rebuild, for the time in which this node is alone.\n" + yaml.safe_dump(
        settings
    )


def whole(context: Context, host: str) -> str:
    """Return Patroni's whole configuration, as step 02 writes it."""
    return settings_of(context, context.inventory.host(host))


def _state(containers: Mapping[str, Mapping[str, Any]] | None) -> str:
    """Return the state of Patroni's container: "missing" where there is none, `UNKNOWN` where Docker is silent."""
    if containers is None:
        return UNKNOWN
    found = containers.get(PATRONI)
    return str(found["State"]["Status"]) if found else "missing"


class Rebuild:
    """The rebuild of one cluster, on the hosts that are connected; `say` gets a place and what goes on there."""

    def __init__(self, site: Site, without: tuple[str, ...] = ()) -> None:
        self.site, self._context, self._without = site, site.context, without
        self.names = [name for name in site.context.db_names if name in site.hosts]
        paths = layout(site.context)
        self._raft, self._config = paths.raft, f"{paths.patroni}/patroni.yml"
        self._secrets = f"{paths.patroni}/{SECRETS}"
        self._note = rebuild_note(site.context).path
        self._record = FileFact(record_path(paths.base))
        self._data = DataFact(paths.data)
        self._node = NodeFact(site.context.inventory.ports.patroni)
        self._haproxy = HaproxyFact(site.context.inventory.ports.stats)
        self._sender = RowsFact(site.context.superuser(), "from whom it streams", _SENDER, live=True)

    # --- looking -------------------------------------------------------------------------------------

    def look(self) -> BeforeRebuild:
        """Return what is so now. Changes nothing; waits some seconds for a quorum that is about to form."""
        site = self.site
        for _ in poll(WATCHED, INTERVAL):
            consensus = look(site)
            if consensus.with_quorum:
                break
        note = rebuild_note(site.context)
        facts = site.look(dict.fromkeys(self.names, (DB_CONTAINERS, note, self._record)))
        states, recorded, started = {}, {}, ""
        for name in self.names:
            states[name] = _state(facts.known(DB_CONTAINERS, name))
            record, left = facts.known(self._record, name), facts.known(note, name)
            recorded[name] = str(read_record(record.text if record else None).get("system_identifier") or "")
            started = started or started_in(left)
        lost = tuple(name for name in self._context.db_names if name not in self.names)
        nodes = self._nodes()
        leaders = tuple(name for name, node in nodes.items() if node.leads)
        return BeforeRebuild(
            consensus,
            leaders,
            self._positions(states),
            states,
            recorded,
            started,
            lost,
            self._without,
            self._has_up(),
            self._streams_from(nodes),
        )

    def _has_up(self) -> dict[str, frozenset[str]]:
        """Return which db hosts HAProxy has up, for writes or for reads, by proxy that tells it."""
        proxies = [name for name in self._context.proxy_names if name in self.site.hosts]
        facts = self.site.look(dict.fromkeys(proxies, (self._haproxy,)))
        said = {name: facts.known(self._haproxy, name) for name in proxies}
        return {
            name: frozenset(server.name.removesuffix(OLD_SUFFIX) for server in servers if server.up)
            for name, servers in said.items()
            if servers is not None
        }

    def _streams_from(self, nodes: Mapping[str, NodeStatus]) -> dict[str, str]:
        """Return from whom each connected node receives WAL; PostgreSQL says it, Patroni where it does not."""
        facts = self.site.look(dict.fromkeys(self.names, (self._sender,)))
        names = {str(host.address): host.name for host in self._context.inventory.db}
        found = {}
        for name in self.names:
            rows = facts.known(self._sender, name)
            if rows:
                found[name] = names.get(str(rows[0][0]), "")
            elif rows is None and name in nodes and nodes[name].receiving:
                found[name] = ""
        return found

    def _nodes(self) -> dict[str, NodeStatus]:
        facts = self.site.look(dict.fromkeys(self.names, (self._node,)))
        return {name: found for name in self.names if (found := facts.known(self._node, name))}

    def _positions(self, states: Mapping[str, str]) -> dict[str, Position | str]:
        """Return how far each node's data reaches, or why that is not known; Docker reads it, where it answers."""
        facts = self.site.look(dict.fromkeys(self.names, (self._data,)))

        def reach(name: str) -> Position | str:
            found = facts.known(self._data, name)
            if found is not None and not found.present:
                return NO_DATA
            if states.get(name) == UNKNOWN:
                return "the position of its data cannot be read: Docker does not answer"
            return read_position(self._context, self.site.hosts[name])

        return self._each(reach)

    def _each(self, work: Callable[[str], Result]) -> dict[str, Result]:
        return dict(zip(self.names, at_once(work, self.names), strict=True))

    # --- doing ---------------------------------------------------------------------------------------

    def run(self, before: BeforeRebuild) -> str:
        """Rebuild, or finish what an earlier run began, and return the host that leads.

        Raises `Refused` where what holds after the stop does not allow it, `NotConverged`, `HostError`.
        """
        self.names = [name for name in self.names if name not in before.bare]
        if before.half_done:
            leader, started = before.leaders[0], before.started
        else:
            started = now()
            leader = self._restart(started, before)
        self._restore(leader)
        for name in self.names:
            if name != leader and name not in before.left_out:
                self._join(name, leader, started)
        self._each(lambda name: self.site.hosts[name].run(["rm", "-f", self._note]))
        return leader

    def _restart(self, started: str, before: BeforeRebuild) -> str:
        """Stop everything, choose the most advanced node, start it alone and return it."""
        site = self.site
        self._each(lambda name: self._write_note(name, started))
        site.say(f"stopping Patroni and PostgreSQL on {', '.join(self.names)}")
        self._each(self._stop)
        positions = self._positions({})
        chosen = most_advanced(positions)
        if chosen is None or unread(positions, self._without):
            raise self._given_up(positions, before)
        for name, position in positions.items():
            site.say(f"{name}: {position}{', the most advanced' if name == chosen else ''}")
        self._each(lambda name: move_aside(site.hosts[name], self._raft, started))
        self._configure(chosen, alone(whole(self._context, chosen)))
        site.hosts[chosen].run(["docker", "start", PATRONI])
        site.say(f"{chosen} starts without partners")
        self._await(chosen, "lead", LEAD_DEADLINE, [chosen], lambda: self._leads(chosen))
        return chosen

    def _given_up(self, positions: dict[str, Position | str], before: BeforeRebuild) -> Refused:
        """Start what ran before, forget a rebuild that has not begun, and return what to raise."""
        again = [name for name in self.names if before.states.get(name) in ("running", "restarting")]
        left = [f"{name}: {position}" for name, position in positions.items()]
        for name in self.names:
            try:
                if name in again:
                    self.site.hosts[name].run(["docker", "start", PATRONI])
                if not before.started:
                    self.site.hosts[name].run(["rm", "-f", self._note])
            except HostError as error:
                left.append(f"{name} is not as it was: {error.reason}")
        left.append(f"no Raft directory was moved; started again: {', '.join(again) or 'none'}")
        why = unread(positions, self._without) or "no node's data can be read"
        return Refused(f"not rebuilt: {why}", detail=left)

    def _write_note(self, name: str, started: str) -> None:
        text = json.dumps({"id": started, "doing": "kbpg raft rebuild"}) + "\n"
        self.site.hosts[name].write(self._note, text.encode(), owner="0:0", mode=0o600)

    def _stop(self, name: str) -> None:
        command = ["docker", "stop", "--time", str(PATRONI_STOP), PATRONI]
        self.site.hosts[name].run(command, timeout=PATRONI_STOP + 60)

    def _configure(self, name: str, text: str) -> None:
        context, host = self._context, self.site.hosts[name]
        former = context.former
        if former and former.raft_password != context.credentials.raft_password:
            # A rotation of it was broken off: members would start with different ones, and never meet
            secrets = secrets_of(context, context.inventory.host(name))
            host.write(self._secrets, secrets.encode(), owner=OWNER, mode=0o600)
        host.write(self._config, text.encode(), owner=OWNER, mode=0o600)

    def _leads(self, name: str) -> bool:
        node, status = self._nodes().get(name), look(self.site).answering.get(name)
        return bool(node and node.leads and status and status.has_quorum)

    def _restore(self, leader: str) -> None:
        """Give every node its whole configuration again; the one that leads reads it, and stays a leader."""
        for name in self.names:
            self._configure(name, whole(self._context, name))
        change_by_rest(self._context, self.site.hosts[leader], "POST", "/reload", {})

    def _join(self, name: str, leader: str, started: str) -> None:
        """Start a partner and wait until it is a member of the consensus and streams."""
        site = self.site
        state = _state(site.look({name: (DB_CONTAINERS,)}).known(DB_CONTAINERS, name))
        if state == UNKNOWN:
            raise HostError(name, "Docker does not answer", hint="run the same command again to go on")
        if state == "missing":
            raise HostError(name, f"there is no container {PATRONI}", hint="kbpg step 02 makes it")
        if state != "running":
            move_aside(site.hosts[name], self._raft, started)
            site.hosts[name].run(["docker", "start", PATRONI])
        site.say(f"{name} joins {leader}")
        asked = time.monotonic() + ASK_AGAIN
        self._await(
            name,
            "stream",
            CLONE_START,
            [name, leader],
            lambda: self._joined(name, leader, add=time.monotonic() > asked),
        )

    def _joined(self, name: str, leader: str, *, add: bool) -> bool:
        address, status = addresses(self._context)[name], look(self.site).answering.get(leader)
        if status is None:
            return False
        if address not in status.partners and add:
            self._add(leader, address)
        try:
            facts = self.site.look({leader: (self._node,)})
            streams = name in streaming_of(facts, self._node, leader, self._context.db_names)
        except NotKnown:
            return False
        return streams and status.partners.get(address, False)

    def _add(self, leader: str, address: str) -> None:
        try:
            tell(self._context, self.site.hosts[leader], ["add", address])
        except NotKnown as silence:
            self.site.say(f"{address} is not added yet: {silence.reason}")

    def _await(
        self, name: str, what: str, seconds: float, needed: Sequence[str], so: Callable[[], bool]
    ) -> None:
        for _ in self.site.poll(seconds, each=needed):
            if so():
                return
        raise NotConverged(
            f"{name} does not {what} within {seconds:g} s",
            detail=log_lines(self.site, PATRONI, name),
            hint="run the same command again to go on",
        )


# --- A rebuild that was left half-way: the db hosts know of it, and only `kbpg raft rebuild` finishes it ---


class LeftRebuild(Unfinished):
    """A rebuild whose note is still on a db host."""

    def end(self, opening: Opening) -> None:
        """Say where it is noted: what must not be done before it is finished refuses by itself."""
        context, note = opening.context, rebuild_note(opening.context)
        names = [name for name in context.db_names if name in opening.hosts]
        site = site_of(context, opening.hosts, LocalHost(opening.journal))
        facts = site.look(dict.fromkeys(names, (note,)))
        if left := [name for name in names if facts.known(note, name)]:
            where = ", ".join(left)
            opening.say(f"a rebuild of the consensus is not finished (noted on {where}): kbpg raft rebuild")


def unfinished(context: Context, options: Options) -> Unfinished:
    """Return what tells of a rebuild that is not finished, if there is one."""
    return LeftRebuild()
