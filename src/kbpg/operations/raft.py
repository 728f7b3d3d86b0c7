"""Rebuild a Raft cluster that permanently lost its quorum, from the most advanced node. Data is never modified.

All nodes stop, and the Raft directories are moved aside. The most advanced node starts without partners and becomes
the primary, and the others join one by one. A state file on every host marks the rebuild as in progress, so that the
next run can finish an interrupted one, based on the observed state and not on a record of completed steps.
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

# --- Resetting an unreadable Raft log ---


MEMBER_DEADLINE = 60.0
"""Seconds for a member to rejoin after its start: Patroni starts in a few seconds, and members try to connect to each
other every second (ADR 0022)."""


def renew(site: Site, host: str) -> str:
    """Replace the unreadable Raft log on `host` with an empty one, and return a summary.

    The old directory is kept, and the data directory is not touched. Raises `Refused` if the member responds, the
    host is the primary, there is no primary, or the others have no quorum (`why_not_stop_patroni`); this is checked
    before and after stopping Patroni. Also raises `HostError`, and `NotConverged` if it does not rejoin in time.
    """
    watch = ReplicaQuestions(site.context, host)
    _allowed(site, watch, host)
    with stopped(site, host):
        _allowed(site, watch, host)
        aside = move_aside(site.hosts[host], layout(site.context).raft, now())
    site.say(f"{host}: the damaged Raft log is kept in {aside}")
    _await_member(site, host)
    gone = by_hand(site, host, f"rm -rf {aside}")
    return f"{host} has rejoined Raft with a log from the other members; to remove the old log later: {gone}"


def move_aside(host: Writer, raft: str, when: str) -> str:
    """Move the Raft directory aside, once per `when`, and create an empty one. Return the old one's new path."""
    aside = f"{raft}.before-{when}"

    def there(path: str) -> bool:
        return host.run(["test", "-d", path], check=False).ok

    # The directory is missing if an earlier run was killed between moving it and creating the new one
    if there(raft) and not there(aside):
        host.run(["mv", "-T", raft, aside])
    make_directory(host, raft, OWNER, 0o700)
    return aside


def _allowed(site: Site, watch: ReplicaQuestions, host: str) -> None:
    """Raise `Refused` if the Raft log of `host` must not be reset."""
    seen = watch.look(site)
    statuses = watch.statuses(site)
    if host in statuses:
        raise Refused(
            f"refusing to reset the Raft log on {host}: the member is responding", hint="kbpg raft status"
        )
    if why := why_not_away(host, addresses(site.context)[host], seen.leaders, statuses):
        raise Refused(f"refusing to reset the Raft log on {host}: {why}", hint="kbpg raft status")


def _await_member(site: Site, host: str) -> None:
    """Raises `NotConverged` with the container's log, or `HostError` if the connection to `host` is lost."""
    for _ in site.poll(MEMBER_DEADLINE, each=(host,)):
        if _is_member(look(site), host):
            return
    raise NotConverged(
        f"timed out after {MEMBER_DEADLINE:g} s waiting for {host} to rejoin Raft",
        detail=log_lines(site, PATRONI, host),
        hint="kbpg raft status",
    )


def _is_member(seen: Consensus, host: str) -> bool:
    """Return whether the member has a quorum, and all other responding members are connected to it."""
    others = [status for name, status in seen.answering.items() if name != host]
    return host in seen.with_quorum and all(status.partners.get(seen.members[host]) for status in others)


# --- Safety checks before a rebuild (pure functions) ---


RECEIVER_TIMEOUT = "wal_receiver_timeout"
"""The PostgreSQL setting, 60 s by default, for how long a replica takes to notice that its primary is gone."""
UNKNOWN = "unknown"
"""The state of a container when Docker does not respond."""


@dataclass(frozen=True)
class BeforeRebuild:
    """The state of the cluster before a rebuild.

    `started` is the id of an interrupted rebuild, or "". `states` has Patroni's container state by host: "missing"
    if there is none, or `UNKNOWN`. `recorded` has the system identifiers from the ownership records. `lost` are
    the unreachable db hosts, and `without` those that the user excluded. `has_up` has, by responding proxy, the db
    hosts that HAProxy reports as up. `streams_from` has each streaming node's upstream, or "" if that is unknown.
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
        """Return whether an earlier run already produced a primary, so that only the other nodes have to join."""
        return bool(self.started and len(self.leaders) == 1 and self.consensus.with_quorum)

    @property
    def bare(self) -> tuple[str, ...]:
        """Return the connected, excluded hosts whose container is missing or cannot be stopped."""
        return tuple(
            n for n, state in self.states.items() if state in ("missing", UNKNOWN) and n in self.without
        )

    @property
    def silent(self) -> tuple[str, ...]:
        """Return the connected hosts whose Docker does not respond."""
        return tuple(n for n, state in self.states.items() if state == UNKNOWN)

    @property
    def at_large(self) -> tuple[str, ...]:
        """Return the excluded hosts on which kbpg cannot stop anything."""
        return tuple(n for n in self.without if n in self.lost or n in self.bare)

    @property
    def left_out(self) -> tuple[str, ...]:
        """Return the connected, excluded nodes whose position is unknown. They stay stopped."""
        return tuple(n for n in self.without if isinstance(self.positions.get(n), str))


def why_not_rebuild(seen: BeforeRebuild) -> str | None:
    """Return why Raft must not be rebuilt, or None."""
    if seen.consensus.with_quorum and not seen.started:
        return f"Raft has a quorum on {', '.join(seen.consensus.with_quorum)}: there is nothing to rebuild"
    if seen.leaders and not seen.started:
        return f"{', '.join(seen.leaders)} is running as the primary"
    if len(seen.leaders) > 1:
        return (
            f"{' and '.join(seen.leaders)} are both primaries; stop the {PATRONI} container on the wrong one"
        )
    if missing := [name for name in seen.lost if name not in seen.without]:
        return (
            f"{', '.join(missing)} is unreachable, and its data may be the most advanced; bring it back or, if it "
            "is permanently lost and powered off, proceed with --without " + " --without ".join(missing)
        )
    if why := _unstoppable(seen) or (None if seen.half_done else _alive(seen)):
        return why
    stopped = [
        name
        for name, state in seen.states.items()
        if state in ("exited", "created", "missing", "paused") and name not in seen.bare
    ]
    if stopped and not seen.started:
        return f"the {PATRONI} container is not running on {', '.join(stopped)}: start it first, which may be enough"
    return _strangers(seen) or (None if seen.half_done else unread(seen.positions, seen.without))


def _unstoppable(seen: BeforeRebuild) -> str | None:
    """Return a message about a node with unresponsive Docker that is not excluded, or is still alive; or None."""
    if missed := [name for name in seen.silent if name not in seen.without]:
        return (
            f"Docker on {', '.join(missed)} is not responding, so {PATRONI} cannot be stopped there; fix Docker, or "
            "proceed with --without " + " --without ".join(missed)
        )
    # It would bring the old Raft state into the new cluster. In a half-done rebuild it is already a new member
    if alive := [n for n in seen.silent if n in seen.consensus.answering and not seen.half_done]:
        return (
            f"Raft on {', '.join(alive)} is still running and cannot be stopped, because Docker is not responding; "
            "fix Docker there, or power the host off"
        )
    return None


def _alive(seen: BeforeRebuild) -> str | None:
    """Return a message if the proxies or replicas show that a host that cannot be stopped is alive, or None.

    It may be the primary, with a quorum among nodes that kbpg cannot reach. A rebuild would then cause split brain.
    """
    for name in seen.at_large:
        if proxies := [proxy for proxy, up in seen.has_up.items() if name in up]:
            return (
                f"HAProxy on {' and '.join(proxies)} reports {name} as up, so it is running and may be the primary, "
                "although kbpg cannot reach it; restore the connection to it, or power the host off"
            )
    stopped = [name for name in seen.states if name not in seen.bare]
    followers = [name for name, sender in seen.streams_from.items() if sender not in stopped]
    if seen.at_large and followers:
        return (
            f"{', '.join(followers)} is streaming from a primary that kbpg cannot reach; restore the connection to "
            f"it, or power its host off, after which streaming stops within a minute ({RECEIVER_TIMEOUT})"
        )
    return None


def _strangers(seen: BeforeRebuild) -> str | None:
    found = {name: p.identifier for name, p in seen.positions.items() if isinstance(p, Position)}
    if not found:
        return "could not read the data of any node: " + "; ".join(
            f"{n}: {p}" for n, p in seen.positions.items()
        )
    every = {*found.values(), *(identifier for identifier in seen.recorded.values() if identifier)}
    if len(every) > 1:
        return (
            f"the nodes have different system identifiers: {', '.join(f'{n}: {i}' for n, i in found.items())}"
        )
    return None


# --- Rebuild ---


LEAD_DEADLINE = 120.0
"""Seconds for the first node to become the primary; PostgreSQL replays its WAL first. Measured: 8 s."""
ASK_AGAIN = 5.0
"""Seconds for a partner to join by itself before it is added explicitly."""
WATCHED = 6.0
"""Seconds without a quorum before it counts as lost: an election takes under 2 s."""

_SENDER = "select coalesce(sender_host, '') from pg_stat_wal_receiver where status = 'streaming'"

Result = TypeVar("Result")


def alone(text: str) -> str:
    """Return the given Patroni configuration without Raft partners."""
    settings = yaml.safe_load(text)
    settings["raft"]["partner_addrs"] = []
    return "# Written by kbpg raft rebuild, for the time in which this node is alone.\n" + yaml.safe_dump(
        settings
    )


def whole(context: Context, host: str) -> str:
    """Return Patroni's full configuration, as step 02 writes it."""
    return settings_of(context, context.inventory.host(host))


def _state(containers: Mapping[str, Mapping[str, Any]] | None) -> str:
    """Return the state of the Patroni container: "missing" if there is none, `UNKNOWN` if Docker did not respond."""
    if containers is None:
        return UNKNOWN
    found = containers.get(PATRONI)
    return str(found["State"]["Status"]) if found else "missing"


class Rebuild:
    """Rebuilds the Raft cluster on the connected hosts."""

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
        self._sender = RowsFact(site.context.superuser(), "WAL sender host", _SENDER, live=True)

    # --- Inspection ---

    def look(self) -> BeforeRebuild:
        """Read the current state, waiting a few seconds for a quorum that is about to form. Changes nothing."""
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
        """Return, by responding proxy, the db hosts that HAProxy reports as up for writes or reads."""
        proxies = [name for name in self._context.proxy_names if name in self.site.hosts]
        facts = self.site.look(dict.fromkeys(proxies, (self._haproxy,)))
        said = {name: facts.known(self._haproxy, name) for name in proxies}
        return {
            name: frozenset(server.name.removesuffix(OLD_SUFFIX) for server in servers if server.up)
            for name, servers in said.items()
            if servers is not None
        }

    def _streams_from(self, nodes: Mapping[str, NodeStatus]) -> dict[str, str]:
        """Return each connected node's upstream according to PostgreSQL, with Patroni as a fallback."""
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
        """Return each node's WAL position, or why it is unknown. Reading it needs Docker."""
        facts = self.site.look(dict.fromkeys(self.names, (self._data,)))

        def reach(name: str) -> Position | str:
            found = facts.known(self._data, name)
            if found is not None and not found.present:
                return NO_DATA
            if states.get(name) == UNKNOWN:
                return "could not read its WAL position: Docker is not responding"
            return read_position(self._context, self.site.hosts[name])

        return self._each(reach)

    def _each(self, work: Callable[[str], Result]) -> dict[str, Result]:
        return dict(zip(self.names, at_once(work, self.names), strict=True))

    # --- Execution ---

    def run(self, before: BeforeRebuild) -> str:
        """Rebuild, or finish an interrupted rebuild, and return the primary.

        Raises `Refused` if the state after stopping the nodes does not allow it, `NotConverged` and `HostError`.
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
        site.say(f"starting {chosen} as the only Raft member")
        self._await(chosen, "become the primary", LEAD_DEADLINE, [chosen], lambda: self._leads(chosen))
        return chosen

    def _given_up(self, positions: dict[str, Position | str], before: BeforeRebuild) -> Refused:
        """Restart what was running, remove the state file unless an earlier run wrote it, and return the error."""
        again = [name for name in self.names if before.states.get(name) in ("running", "restarting")]
        left = [f"{name}: {position}" for name, position in positions.items()]
        for name in self.names:
            try:
                if name in again:
                    self.site.hosts[name].run(["docker", "start", PATRONI])
                if not before.started:
                    self.site.hosts[name].run(["rm", "-f", self._note])
            except HostError as error:
                left.append(f"could not return {name} to its previous state: {error.reason}")
        left.append(f"no Raft directory was moved; started again: {', '.join(again) or 'none'}")
        why = unread(positions, self._without) or "could not read the data of any node"
        return Refused(f"cannot rebuild Raft: {why}", detail=left)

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
            # After an interrupted rotation, members would start with different passwords and never connect
            secrets = secrets_of(context, context.inventory.host(name))
            host.write(self._secrets, secrets.encode(), owner=OWNER, mode=0o600)
        host.write(self._config, text.encode(), owner=OWNER, mode=0o600)

    def _leads(self, name: str) -> bool:
        node, status = self._nodes().get(name), look(self.site).answering.get(name)
        return bool(node and node.leads and status and status.has_quorum)

    def _restore(self, leader: str) -> None:
        """Write every node's full configuration again. The primary reloads it and stays the primary."""
        for name in self.names:
            self._configure(name, whole(self._context, name))
        change_by_rest(self._context, self.site.hosts[leader], "POST", "/reload", {})

    def _join(self, name: str, leader: str, started: str) -> None:
        """Start a partner and wait until it is a Raft member and is streaming."""
        site = self.site
        state = _state(site.look({name: (DB_CONTAINERS,)}).known(DB_CONTAINERS, name))
        if state == UNKNOWN:
            raise HostError(name, "Docker is not responding", hint="run the same command again to resume")
        if state == "missing":
            raise HostError(name, f"there is no container {PATRONI}", hint="kbpg step 02 creates it")
        if state != "running":
            move_aside(site.hosts[name], self._raft, started)
            site.hosts[name].run(["docker", "start", PATRONI])
        site.say(f"{name} is joining {leader}")
        asked = time.monotonic() + ASK_AGAIN
        self._await(
            name,
            "start streaming",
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
            self.site.say(f"could not add {address} to Raft yet: {silence.reason}")

    def _await(
        self, name: str, what: str, seconds: float, needed: Sequence[str], so: Callable[[], bool]
    ) -> None:
        for _ in self.site.poll(seconds, each=needed):
            if so():
                return
        raise NotConverged(
            f"timed out after {seconds:g} s waiting for {name} to {what}",
            detail=log_lines(self.site, PATRONI, name),
            hint="run the same command again to resume",
        )


# --- Interrupted rebuild ---


class LeftRebuild(Unfinished):
    """A rebuild whose state file is still on a db host. Only `kbpg raft rebuild` finishes it."""

    def end(self, opening: Opening) -> None:
        """Only report it: operations that are unsafe during a rebuild check for it themselves."""
        context, note = opening.context, rebuild_note(opening.context)
        names = [name for name in context.db_names if name in opening.hosts]
        site = site_of(context, opening.hosts, LocalHost(opening.journal))
        facts = site.look(dict.fromkeys(names, (note,)))
        if left := [name for name in names if facts.known(note, name)]:
            where = ", ".join(left)
            opening.say(
                f"a Raft rebuild was interrupted (state file on {where}); finish it with kbpg raft rebuild"
            )


def unfinished(context: Context, options: Options) -> Unfinished:
    """Return the handler that reports an interrupted rebuild."""
    return LeftRebuild()
