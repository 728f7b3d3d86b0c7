"""Patroni's dynamic configuration, pending restarts, and the order in which nodes may be taken away."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from kbpg.cluster.patroni_change import configure
from kbpg.cluster.pooler_pause import Left, end, note_fact, read_note
from kbpg.cluster.restart import restart_postgresql
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import Change, Impact, Resource, Site, State, Undo, Value, Want
from kbpg.errors import NotConverged, Refused
from kbpg.inventory.prediction import Fault, recovery_time
from kbpg.inventory.services import SMALLEST_TTL
from kbpg.services import patroni, postgres
from kbpg.services.docker import DB_CONTAINERS, LABEL_SMALLEST_TTL
from kbpg.services.layout import PATRONI, layout
from kbpg.services.machine import DiskSizeFact, Hardware, HardwareFact, smallest, smallest_disk
from kbpg.services.patroni import UNCONFIRMED_PAUSE, ConfigFact, NodeFact, leader_of
from kbpg.services.raft import rebuild_note, started_in
from kbpg.services.running_config import WrittenSecretsFact
from kbpg.services.sql_facts import RowsFact
from kbpg.services.templates import sql_literal

# --- Parameters of which a replica must have at least as much as its leader, and which way they are to go ---
# PostgreSQL's documentation, "Hot Standby: Administrator's Overview": to grow them, replicas come first; to shrink
# them, the leader. Patroni keeps to it: on any node but the leader it starts PostgreSQL with the larger of its
# configuration and pg_controldata (`effective_configuration`, patroni/postgresql/config.py), and what
# pg_controldata of a replica says shrinks only with a restart of the leader as leader.


BOUNDS = {
    "max_connections": (25, 100),
    "max_wal_senders": (3, 10),
    "max_prepared_transactions": (0, 0),
    "max_locks_per_transaction": (32, 64),
    "max_worker_processes": (2, 8),
}
"""Name → (least value that Patroni accepts, what it takes without one): CMDLINE_OPTIONS of the same module."""


@dataclass(frozen=True)
class Shift:
    """The names of the bounds that are to grow, and of those that are to shrink."""

    grows: frozenset[str] = frozenset()
    shrinks: frozenset[str] = frozenset()


def shift(in_force: Mapping[str, object], wanted: Mapping[str, object]) -> Shift:
    """Return which bounds differ between a node's settings and Patroni's `postgresql.parameters`."""
    grows: set[str] = set()
    shrinks: set[str] = set()
    for name in BOUNDS:
        if (have := _number(in_force.get(name))) is None:
            continue
        want = _effective(name, wanted.get(name))
        if want != have:
            (grows if want > have else shrinks).add(name)
    return Shift(frozenset(grows), frozenset(shrinks))


def _effective(name: str, value: object) -> int:
    """Return what Patroni makes of a configured value: its own default for one that it does not accept."""
    least, default = BOUNDS[name]
    number = _number(value)
    return default if number is None or number < least else number


def _number(value: object) -> int | None:
    try:
        return int(str(value))
    except ValueError:
        return None


class LeaderSettings:
    """What only a restart changes, as it is in force on the leader; `facts` are read on every db host."""

    def __init__(self, context: Context) -> None:
        ports = context.inventory.ports
        self._hosts = context.db_names
        self._node, self._config = NodeFact(ports.patroni), ConfigFact(ports.patroni)
        query = "select name, setting from pg_catalog.pg_settings where context = 'postmaster'"
        self.settings = RowsFact(context.superuser(), "postmaster settings", query, live=True)
        self.facts: tuple[Fact[object], ...] = (self._node, self._config, self.settings)

    def in_force(self, facts: Facts) -> dict[str, Any]:
        """Return the leader's settings by name; empty where they cannot be read."""
        try:
            return dict(facts.get(self.settings, leader_of(facts, self._node, self._hosts)))
        except NotKnown:
            return {}

    def shift(self, facts: Facts) -> Shift:
        """Return which way the leader's bounds go when it is restarted; no way where that cannot be read."""
        try:
            config = facts.get(self._config, leader_of(facts, self._node, self._hosts))
        except NotKnown:
            return Shift()
        wanted = (config.get("postgresql") or {}).get("parameters") or {}
        return shift(self.in_force(facts), wanted)


# --- A rebuild of the consensus that was left half-way: nothing else may start or stop nodes until it is finished ---


class NoRebuildLeft(Resource):
    """No note of an unfinished `kbpg raft rebuild` is on this host.

    Some nodes then have an empty Raft directory, one may be without partners, and others still remember the old
    consensus: to start them as they are could make two of one cluster.
    """

    id = "raft:rebuild"

    def __init__(self, context: Context) -> None:
        self._fact = rebuild_note(context)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        """Return that there is none."""
        return {"unfinished since": "never"}

    def have(self, facts: Facts) -> Want:
        """Return since when there is one."""
        found = facts.get(self._fact)
        return {"unfinished since": "never" if found is None else started_in(found) or "an unknown time"}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what it is, and what to do."""
        return [
            f"a rebuild of the consensus is not finished: {'; '.join(change.lines())}",
            "hint: kbpg raft rebuild finishes it",
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("a rebuild of the consensus is not finished", hint="kbpg raft rebuild")


class SameRaftPassword(Resource):
    """The file has the password with which the members of Raft run.

    With another one, from an old copy of the file or written by hand, each Patroni that starts would be alone in
    Raft, and this run would overwrite the one that is in use.
    """

    id = "raft:password"

    def __init__(self, context: Context) -> None:
        self._path = context.inventory.credentials_path
        self._known = [each.raft_password for each in (context.credentials, context.former) if each]
        self._written = WrittenSecretsFact(f"{layout(context).patroni}/secrets.yml")
        self.facts = (self._written, DB_CONTAINERS)

    def want(self, facts: Facts) -> Want:
        """Return that both are the same."""
        return {"password of Raft": "the file's"}

    def have(self, facts: Facts) -> Want:
        """Return whether they are. Where no Patroni was started yet, none is in use."""
        used = facts.get(self._written)
        started = PATRONI in (facts.known(DB_CONTAINERS) or {})
        same = used is None or not started or used.raft in self._known
        return {"password of Raft": "the file's" if same else "another"}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what differs, and what to do."""
        return [
            f"RAFT_PASS in {self._path} is not the password with which Patroni runs on this host: nodes with "
            "different ones do not hear each other",
            "hint: remove the line RAFT_PASS=… from the file, and kbpg takes the password from the db hosts; "
            "kbpg credentials rotate raft gives it a new one",
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("the password of Raft is not replaced while Patroni runs with it")


# --- The dynamic configuration, and the restarts that it leaves to do ---


PARAMETERS = "postgresql.parameters."
"""How the flat names of PostgreSQL's parameters begin."""
TIMERS = ("ttl", "loop_wait", "retry_timeout")
"""Patroni's timers that have to fit each other."""
RELOAD_MARGIN = 5.0
"""Seconds beyond two of Patroni's loops for a new configuration to be in force on every node."""


def wanted_configuration(
    context: Context, facts: Facts, present: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Return Patroni's dynamic configuration for the smallest db host, by `host_facts`. Raises `NotKnown`.

    `present` is the one that the cluster has, if there is a cluster: a `max_connections` that is enough stays. While
    a host is away that `--limit` leaves out, nobody knows which is the smallest: what follows from that stays too.
    """
    inventory, away = context.inventory, _not_asked(context, facts) if present else []
    hardware = smallest(facts, [name for name in context.db_names if name not in away])
    memory = _memory(context, hardware)
    disk = smallest_disk(facts, context.db_names, inventory.cluster.base_dir)
    found = ((present or {}).get("postgresql") or {}).get("parameters") or {}
    connections = _number(found.get("max_connections"))
    parameters = postgres.parameters(memory, hardware.cores, inventory, disk, connections)
    if away:
        kept = postgres.FROM_HARDWARE & found.keys() - inventory.postgresql.parameters.keys()
        # A parameter that is wanted off is so whatever the hardware is (CVE-2026-3172, services/postgres.py)
        parameters |= {name: found[name] for name, value in parameters.items() if name in kept and value != 0}
    wanted = patroni.configuration(inventory, parameters)
    if present and _keeps_timers(context, present):
        wanted |= {name: present[name] for name in TIMERS if name in present}
    return wanted


def _keeps_timers(context: Context, present: Mapping[str, Any]) -> bool:
    """Return whether Patroni's timers wait for a run without `--limit`: the hosts left out may have an older image.

    Their Patroni takes a `ttl` below `SMALLEST_TTL` for that.
    """
    before = int(present.get("ttl") or 30)  # Patroni's own default
    return bool(context.left_out) and context.inventory.timers.ttl < SMALLEST_TTL <= before


def _memory(context: Context, hardware: Hardware) -> int:
    return min(hardware.memory, context.inventory.postgresql.memory or hardware.memory)


def not_as_written(context: Context, facts: Facts) -> list[str]:
    """Return which of the inventory's own parameters become something else, and why. Raises `NotKnown`."""
    asked = [name for name in context.db_names if facts.known(HardwareFact(), name) is not None]
    if not asked:
        return []
    found = postgres.adapted(_memory(context, smallest(facts, asked)), context.inventory)
    own = context.inventory.postgresql.parameters
    return [f"{name}: {own[name]} becomes {value}: {why}" for name, (value, why) in found.items()]


def _not_asked(context: Context, facts: Facts) -> list[str]:
    """Return the db hosts that `--limit` leaves out and that do not tell what hardware they have."""
    return [name for name in context.left_out if facts.known(HardwareFact(), name) is None]


def host_facts(context: Context) -> tuple[Fact[object], ...]:
    """Return what `wanted_configuration` needs to know of every db host."""
    return HardwareFact(), DiskSizeFact(context.inventory.cluster.base_dir)


def flatten(tree: Mapping[str, Any], prefix: str = "") -> State:
    """Return a nested mapping as `a.b.c` → text.

    Text, because a PATCH compares values by their text (`patch_config` in patroni/utils.py): a "200" that
    somebody set where 200 is wanted stays, whatever is sent, and means the same to Patroni.
    """
    flat: dict[str, Value] = {}
    for key, value in tree.items():
        name = f"{prefix}{key}"
        if isinstance(value, Mapping):
            flat |= flatten(value, f"{name}.")
        else:
            flat[name] = str(value)
    return flat


def patch(have: Mapping[str, Any], want: Mapping[str, Any]) -> dict[str, Any]:
    """Return what turns `have` into `want` by Patroni's PATCH: only differences, None removes a key."""
    found: dict[str, Any] = {key: None for key in have if key not in want}
    for key, value in want.items():
        if isinstance(value, Mapping) and isinstance(have.get(key), Mapping):
            if inner := patch(have[key], value):
                found[key] = inner
        elif key not in have or str(have[key]) != str(value):
            found[key] = value
    return found


OPERATORS = frozenset({"pause", "slots", "ignore_slots", "standby_cluster"})
"""Keys of the dynamic configuration that belong to whoever set them: kbpg neither wants nor removes them."""


class DynamicConfig(Resource):
    """Patroni's configuration in the consensus store is what the inventory says, but for OPERATORS' keys."""

    id = "patroni:config"

    def __init__(self, context: Context) -> None:
        ports = context.inventory.ports
        self._context = context
        self._node, self._config = NodeFact(ports.patroni), ConfigFact(ports.patroni)
        query = "select pg_conf_load_time()::text, exists (select from pg_settings where pending_restart)"
        self._load = RowsFact(context.superuser(), "configuration load", query, live=True)
        self._leader = LeaderSettings(context)
        self.facts = (self._node, self._config, self._leader.settings, *host_facts(context))
        # Those of extensions have a dot: PostgreSQL takes them before it knows them
        self._own = [name for name in context.inventory.postgresql.parameters if "." not in name]
        names = ", ".join(sql_literal(name) for name in self._own)
        query = f"select lower(name) from pg_catalog.pg_settings where lower(name) in ({names})"  # noqa: S608
        self.present = RowsFact(context.superuser(), f"settings {names}", query)
        if self._own:
            self.facts = (*self.facts, self.present)

    def want(self, facts: Facts) -> Want:
        """Return the wanted configuration, flat."""
        return flatten(self._wanted(facts))

    def have(self, facts: Facts) -> Want:
        """Return the leader's view of it."""
        return flatten(self._present(facts))

    def _wanted(self, facts: Facts) -> dict[str, Any]:
        try:
            present = self._present(facts)
        except NotKnown:
            if self._context.left_out:
                raise
            present = None  # nobody leads yet: the configuration is wanted all the same
        return wanted_configuration(self._context, facts, present)

    def remarks(self, facts: Facts) -> list[str]:
        """Return what was not compared, and which wishes of the inventory cannot be had."""
        away = _not_asked(self._context, facts)
        kept = "what PostgreSQL's settings owe to the smallest host's memory, cores and disk stays as it is"
        missed = [f"{kept}: {', '.join(away)} cannot be asked"] if away else []
        if self._context.left_out and _keeps_timers(self._context, self._present(facts)):
            later = "Patroni's timers stay as they are until a run without --limit"
            ttl = self._context.inventory.timers.ttl
            missed.append(f"{later}: a ttl of {ttl} s needs kbpg's image on every node")
        return [*missed, *self._not_had(facts)]

    def _not_had(self, facts: Facts) -> list[str]:
        """Return which of the inventory's own parameters become something else, or nothing, and why."""
        leader = next((name for name in self._context.db_names if _leads(facts, self._node, name)), "")
        there = facts.known(self.present, leader) if self._own else None
        unknown = [] if there is None else [name for name in self._own if (name,) not in there]
        return [
            *not_as_written(self._context, facts),
            *(f"{name}: this PostgreSQL has no such setting, and Patroni leaves it out" for name in unknown),
        ]

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return the difference, and why some of it is not what the inventory has."""
        return [*change.lines(), *self._not_had(facts)]

    def _present(self, facts: Facts) -> dict[str, Any]:
        found = facts.get(self._config, leader_of(facts, self._node, self._context.db_names))
        theirs = OPERATORS | ({UNCONFIRMED_PAUSE} if found.get("pause") else set())
        return {key: value for key, value in found.items() if key not in theirs}

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return what the change comes to, the restarts of a later stage included; RELOAD where none is needed.

        SWITCHOVER for a parameter that only a restart changes; RESTART where the leader is restarted in place.
        """
        want = change.want if isinstance(change.want, Mapping) else {}
        differing = {name.removeprefix(PARAMETERS) for name in change.names() if name.startswith(PARAMETERS)}
        in_force = self._leader.in_force(facts)
        if not differing & in_force.keys():
            return Impact.RELOAD
        wanted = {name.removeprefix(PARAMETERS): value for name, value in want.items()}
        shrinks = shift(in_force, wanted).shrinks & differing
        return Impact.RESTART if shrinks else Impact.SWITCHOVER

    def fix(self, site: Site, change: Change) -> None:
        """PATCH the difference, then wait until every node has taken it over."""
        names = self._context.db_names
        leader = leader_of(site.facts, self._node, names)
        body = patch(self._present(site.facts), self._wanted(site.facts))
        before = self._loaded(site)
        configure(site, leader, body)
        if any(name.startswith("postgresql.parameters") for name in change.names()):
            self._taken_over(site, before)

    def undo(self, site: Site, change: Change) -> Undo | None:
        """Return the PATCH that takes back what `fix` sets, whether Raft has made that change yet or makes it later.

        Writes may be away because nobody leads. So it waits for a leader, as long as a failover may take.
        """
        body = patch(self._wanted(site.facts), self._present(site.facts))

        def patch_back(site: Site) -> None:
            names = self._context.db_names
            for _ in site.poll(recovery_time(self._context.inventory, Fault.POWER).high, some=names):
                facts = site.look(dict.fromkeys(names, (self._node,)))
                if any(_leads(facts, self._node, name) for name in names):
                    break
            configure(site, leader_of(facts, self._node, names), body)

        return patch_back

    def _loaded(self, site: Site) -> dict[str, object]:
        """Return when each node's PostgreSQL last read its configuration."""
        facts = site.look(dict.fromkeys(self._context.db_names, (self._load,)))
        return {name: (facts.known(self._load, name) or ((None,),))[0][0] for name in self._context.db_names}

    def _taken_over(self, site: Site, before: Mapping[str, object]) -> None:
        """Wait for every node's reload, and for Patroni to see whether a parameter waits for a restart.

        Patroni acts in its next loop, and looks for pending restarts 1 s after the reload
        (patroni/postgresql/config.py, reload_config). A value that only reads differently (1GB, 1024MB) causes
        no reload, so the end of the wait is not an error: what differs then is found by the comparison. Raises the
        `HostError` of a node whose connection has ended.
        """
        seconds = 2 * self._context.inventory.timers.loop_wait + RELOAD_MARGIN
        away = _not_asked(self._context, site.facts)
        names = [name for name in self._context.db_names if name not in away]
        wanted = dict.fromkeys(names, (self._load, self._node))
        for _ in site.poll(seconds, each=wanted):
            facts = site.look(wanted)
            if all(self._settled(facts, name, before[name]) for name in wanted):
                return

    def _settled(self, facts: Facts, name: str, before: object) -> bool:
        rows, status = facts.known(self._load, name), facts.known(self._node, name)
        if not rows or not status:
            return False
        loaded, pending = rows[0]
        return bool(loaded != before and pending == status.pending_restart)


def _leads(facts: Facts, node: NodeFact, host: str) -> bool:
    status = facts.known(node, host)
    return status is not None and status.leads


class ShortTtl(Resource):
    """The node's Patroni takes a `ttl` below `SMALLEST_TTL`, by a label of its image."""

    id = "patroni:ttl"
    facts = (DB_CONTAINERS,)

    def __init__(self, context: Context) -> None:
        self._ttl = context.inventory.timers.ttl

    def want(self, facts: Facts) -> Want:
        """Return that it does."""
        return {"taken": True}

    def have(self, facts: Facts) -> Want:
        """Return what the label of the container says, which is its image's. Raises `NotKnown`."""
        labels = (facts.get(DB_CONTAINERS).get(PATRONI) or {}).get("Config", {}).get("Labels") or {}
        return {"taken": int(labels.get(LABEL_SMALLEST_TTL, SMALLEST_TTL)) <= self._ttl}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what is in the way, and what to do."""
        return [
            f"the image that Patroni runs in takes no ttl below {SMALLEST_TTL} s, and {self._ttl} is wanted",
            "hint: kbpg apply-all replaces the image first; then this again",
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused(f"Patroni's image takes no ttl below {SMALLEST_TTL} s")


class PendingRestart(Resource):
    """No parameter of this node waits for a restart of PostgreSQL."""

    id = "patroni:restart"

    def __init__(self, context: Context) -> None:
        self._context = context
        self._node = NodeFact(context.inventory.ports.patroni)
        self._leader = LeaderSettings(context)

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Ask this node for itself, and every db host what decides the order of restarts."""
        yield place, self._node
        yield from ((name, fact) for name in context.db_names for fact in self._leader.facts)

    def want(self, facts: Facts) -> Want:
        """Return that nothing is pending."""
        return {"pending restart": False}

    def have(self, facts: Facts) -> Want:
        """Return what the node says."""
        return {"pending restart": facts.get(self._node).pending_restart}

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return SWITCHOVER on the leader, RESTART elsewhere, and where the leader is restarted in place."""
        return Impact.RESTART if self._shrinking(facts) else node_impact(facts, self._node)

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return the difference, and why clients of the leader wait."""
        names = ", ".join(self._shrinking(facts))
        why = [f"the leader is restarted in place, and clients of PgBouncer wait meanwhile: {names} shrinks"]
        return change.lines() + (why if names else [])

    def _shrinking(self, facts: Facts) -> list[str]:
        """Return the bounds because of which this node, the leader, has to be restarted in place."""
        status = facts.known(self._node)
        return sorted(self._leader.shift(facts).shrinks) if status and status.leads else []

    def advice(self, facts: Facts) -> str | None:
        """Return why a replica still waits: it keeps what its leader has, which `--limit` may have left out."""
        status, names = facts.known(self._node), ", ".join(sorted(self._leader.shift(facts).shrinks))
        if not names or (status and status.leads):
            return None
        return f"{names} shrinks, and a replica keeps the leader's until that was restarted: run it without --limit"

    def fix(self, site: Site, change: Change) -> None:
        """Restart PostgreSQL through Patroni, unless it was restarted since: a switchover does that."""
        status = site.look({site.place: [self._node]}).known(self._node)
        if status is None or status.pending_restart:
            restart_postgresql(site)


def node_impact(facts: Facts, node: NodeFact) -> Impact:
    """Return what a restart of this node means to clients."""
    status = facts.known(node)
    return Impact.SWITCHOVER if status and status.leads else Impact.RESTART


# --- Patroni's pause: somebody works by hand on the cluster, and kbpg keeps out of it ---


class NotPaused(Resource):
    """Patroni is not paused. A node that does not answer does not say that it is."""

    id = "patroni:pause"

    def __init__(self, context: Context) -> None:
        port = context.inventory.ports.patroni
        self._node, self._config = NodeFact(port), ConfigFact(port)
        self.facts = (self._node, self._config)

    def want(self, facts: Facts) -> Want:
        """Return that it is not."""
        return {"paused": False}

    def have(self, facts: Facts) -> Want:
        """Return what the node says."""
        node = facts.known(self._node)
        return {"paused": bool(node and node.paused)}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what it means, and what to do."""
        asked = (facts.known(self._config) or {}).get(UNCONFIRMED_PAUSE)
        if asked:
            return [
                f"Patroni is paused by a kbpg pause of {asked} that was not confirmed",
                "hint: if nobody works on this cluster by hand: kbpg resume",
            ]
        return [
            "Patroni is paused: somebody works on this cluster by hand",
            "hint: when that is done: kbpg resume",
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("Patroni is paused")


# --- No pause of PgBouncer's clients was left by a kbpg that could not end it itself ---


class PauseEnded(Resource):
    """No note of a pause is on this proxy: a guard that had to act leaves it, to be told of once."""

    id = "pgbouncer:pause"

    def __init__(self, context: Context) -> None:
        self._fact = note_fact(context)
        self.facts = (self._fact,)

    def left(self, facts: Facts) -> Left | None:
        """Return what was left; None where nothing was."""
        found = facts.get(self._fact)
        return read_note(found.text) if found else None

    def want(self, facts: Facts) -> Want:
        """Return that there is none."""
        return {"unfinished": False}

    def have(self, facts: Facts) -> Want:
        """Return whether there is one."""
        return {"unfinished": self.left(facts) is not None}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what the note says."""
        left = self.left(facts)
        return ["an earlier kbpg did not end a pause of PgBouncer:", *(left.lines if left else ())]

    def fix(self, site: Site, change: Change) -> None:
        """Let clients go on where the guard could not, and forget it."""
        left = self.left(site.facts)
        if why := end(site, site.place, resume=left is None or not left.ended):
            raise NotConverged(why, hint="see to Docker on that host, then again")
