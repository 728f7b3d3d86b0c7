"""Patroni's dynamic configuration, pending restarts, and the cluster states that must be resolved before a run."""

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

# --- Parameters that must be at least as high on a replica as on the primary ---
# PostgreSQL manual, "Hot Standby: Administrator's Overview": increase them on the replicas first, decrease them on
# the primary first. Patroni follows that: on a replica it starts PostgreSQL with the larger of its configuration and
# pg_controldata (`effective_configuration`, patroni/postgresql/config.py), and a replica's pg_controldata value
# decreases only when the primary is restarted as the primary.


BOUNDS = {
    "max_connections": (25, 100),
    "max_wal_senders": (3, 10),
    "max_prepared_transactions": (0, 0),
    "max_locks_per_transaction": (32, 64),
    "max_worker_processes": (2, 8),
}
"""Name → (Patroni's minimum, Patroni's default), from CMDLINE_OPTIONS in the same module."""


@dataclass(frozen=True)
class Shift:
    """The names of the `HOT_STANDBY_LIMITS` that will increase, and of those that will decrease."""

    grows: frozenset[str] = frozenset()
    shrinks: frozenset[str] = frozenset()


def shift(in_force: Mapping[str, object], wanted: Mapping[str, object]) -> Shift:
    """Compare the `HOT_STANDBY_LIMITS` in a node's current settings with Patroni's `postgresql.parameters`."""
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
    """Return the value that Patroni uses: its default if the configured one is invalid."""
    least, default = BOUNDS[name]
    number = _number(value)
    return default if number is None or number < least else number


def _number(value: object) -> int | None:
    try:
        return int(str(value))
    except ValueError:
        return None


class LeaderSettings:
    """The primary's current values of the parameters that need a restart; `facts` are read on every db host."""

    def __init__(self, context: Context) -> None:
        ports = context.inventory.ports
        self._hosts = context.db_names
        self._node, self._config = NodeFact(ports.patroni), ConfigFact(ports.patroni)
        query = "select name, setting from pg_catalog.pg_settings where context = 'postmaster'"
        self.settings = RowsFact(context.superuser(), "postmaster settings", query, live=True)
        self.facts: tuple[Fact[object], ...] = (self._node, self._config, self.settings)

    def in_force(self, facts: Facts) -> dict[str, Any]:
        """Return the primary's settings by name; empty if they cannot be read."""
        try:
            return dict(facts.get(self.settings, leader_of(facts, self._node, self._hosts)))
        except NotKnown:
            return {}

    def shift(self, facts: Facts) -> Shift:
        """Return the limits that a restart of the primary would change; none if that is unknown."""
        try:
            config = facts.get(self._config, leader_of(facts, self._node, self._hosts))
        except NotKnown:
            return Shift()
        wanted = (config.get("postgresql") or {}).get("parameters") or {}
        return shift(self.in_force(facts), wanted)


# --- Raft requirements ---


class NoRebuildLeft(Resource):
    """This host has no state file of an unfinished `kbpg raft rebuild`. Nothing else may start or stop nodes then.

    Some nodes then have an empty Raft directory, one may have no partners, and others still have the old Raft state:
    starting them as they are could split the cluster in two.
    """

    id = "raft:rebuild"

    def __init__(self, context: Context) -> None:
        self._fact = rebuild_note(context)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {"unfinished since": "never"}

    def have(self, facts: Facts) -> Want:
        found = facts.get(self._fact)
        return {"unfinished since": "never" if found is None else started_in(found) or "an unknown time"}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return [
            f"a Raft rebuild has not finished: {'; '.join(change.lines())}",
            "hint: run kbpg raft rebuild to finish it",
        ]

    def fix(self, site: Site, change: Change) -> None:
        raise Refused("a Raft rebuild has not finished", hint="kbpg raft rebuild")


class SameRaftPassword(Resource):
    """The credentials file has the Raft password that the members are running with.

    With a different one, from an old copy of the file or a manual edit, every restarted Patroni would be cut off from
    Raft, and this run would overwrite the password in use.
    """

    id = "raft:password"

    def __init__(self, context: Context) -> None:
        self._path = context.inventory.credentials_path
        self._known = [each.raft_password for each in (context.credentials, context.former) if each]
        self._written = WrittenSecretsFact(f"{layout(context).patroni}/secrets.yml")
        self.facts = (self._written, DB_CONTAINERS)

    def want(self, facts: Facts) -> Want:
        return {"Raft password": "matches"}

    def have(self, facts: Facts) -> Want:
        """No password is in use on a host where Patroni has never been started."""
        used = facts.get(self._written)
        started = PATRONI in (facts.known(DB_CONTAINERS) or {})
        same = used is None or not started or used.raft in self._known
        return {"Raft password": "matches" if same else "differs"}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return [
            f"RAFT_PASS in {self._path} is not the password that Patroni is using on this host: nodes with "
            "different passwords cannot communicate",
            "hint: remove the RAFT_PASS=… line from the file, and kbpg reads the password from the db hosts; "
            "to change it, run kbpg credentials rotate raft",
        ]

    def fix(self, site: Site, change: Change) -> None:
        raise Refused("cannot replace the Raft password while Patroni is using it")


# --- Dynamic configuration and pending restarts ---


PARAMETERS = "postgresql.parameters."
"""Prefix of PostgreSQL parameters in the flattened configuration."""
TIMERS = ("ttl", "loop_wait", "retry_timeout")
"""Patroni's timers that must be consistent with each other."""
RELOAD_MARGIN = 5.0
"""Seconds, on top of two Patroni loops, for a new configuration to take effect on every node."""


def wanted_configuration(
    context: Context, facts: Facts, present: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Return Patroni's dynamic configuration, sized for the smallest db host (`sizing_facts`). Raises `NotKnown`.

    `present` is the current configuration, if the cluster exists: a sufficient `max_connections` is kept. While a
    host that `--limit` excludes is unreachable, the smallest host is unknown, so settings derived from it are kept.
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
        # A parameter that must be off is turned off whatever the hardware (CVE-2026-3172, services/postgres.py)
        parameters |= {name: found[name] for name, value in parameters.items() if name in kept and value != 0}
    wanted = patroni.configuration(inventory, parameters)
    if present and _keeps_timers(context, present):
        wanted |= {name: present[name] for name in TIMERS if name in present}
    return wanted


def _keeps_timers(context: Context, present: Mapping[str, Any]) -> bool:
    """Return whether changing the timers must wait for a run without `--limit`.

    The excluded hosts may have an older image, whose Patroni raises a lower `ttl` to `SMALLEST_TTL`.
    """
    before = int(present.get("ttl") or 30)  # Patroni's own default
    return bool(context.left_out) and context.inventory.timers.ttl < SMALLEST_TTL <= before


def _memory(context: Context, hardware: Hardware) -> int:
    return min(hardware.memory, context.inventory.postgresql.memory or hardware.memory)


def not_as_written(context: Context, facts: Facts) -> list[str]:
    """Return which of the inventory's parameters get a different value, and why. Raises `NotKnown`."""
    asked = [name for name in context.db_names if facts.known(HardwareFact(), name) is not None]
    if not asked:
        return []
    found = postgres.adapted(_memory(context, smallest(facts, asked)), context.inventory)
    own = context.inventory.postgresql.parameters
    return [f"{name}: {own[name]} is changed to {value}: {why}" for name, (value, why) in found.items()]


def _not_asked(context: Context, facts: Facts) -> list[str]:
    """Return the db hosts that `--limit` excludes and whose hardware is unknown."""
    return [name for name in context.left_out if facts.known(HardwareFact(), name) is None]


def host_facts(context: Context) -> tuple[Fact[object], ...]:
    """Return the facts that `desired_configuration` needs from every db host."""
    return HardwareFact(), DiskSizeFact(context.inventory.cluster.base_dir)


def flatten(tree: Mapping[str, Any], prefix: str = "") -> State:
    """Return a nested mapping as `a.b.c` → text.

    Values are text because PATCH compares them as text (`patch_config` in patroni/utils.py): a "200" that someone
    set is never replaced by 200, and means the same to Patroni.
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
    """Return the body of the PATCH request that turns `have` into `want`: only differences; None removes a key."""
    found: dict[str, Any] = {key: None for key in have if key not in want}
    for key, value in want.items():
        if isinstance(value, Mapping) and isinstance(have.get(key), Mapping):
            if inner := patch(have[key], value):
                found[key] = inner
        elif key not in have or str(have[key]) != str(value):
            found[key] = value
    return found


OPERATORS = frozenset({"pause", "slots", "ignore_slots", "standby_cluster"})
"""Keys of the dynamic configuration that the administrator owns: kbpg neither sets nor removes them."""


class DynamicConfig(Resource):
    """Patroni's dynamic configuration matches the inventory, except for `UNMANAGED_KEYS`."""

    id = "patroni:config"

    def __init__(self, context: Context) -> None:
        ports = context.inventory.ports
        self._context = context
        self._node, self._config = NodeFact(ports.patroni), ConfigFact(ports.patroni)
        query = "select pg_conf_load_time()::text, exists (select from pg_settings where pending_restart)"
        self._load = RowsFact(context.superuser(), "configuration load", query, live=True)
        self._leader = LeaderSettings(context)
        self.facts = (self._node, self._config, self._leader.settings, *host_facts(context))
        # Extension parameters contain a dot: PostgreSQL accepts them before the extension is loaded
        self._own = [name for name in context.inventory.postgresql.parameters if "." not in name]
        names = ", ".join(sql_literal(name) for name in self._own)
        query = f"select lower(name) from pg_catalog.pg_settings where lower(name) in ({names})"  # noqa: S608
        self.present = RowsFact(context.superuser(), f"settings {names}", query)
        if self._own:
            self.facts = (*self.facts, self.present)

    def want(self, facts: Facts) -> Want:
        return flatten(self._wanted(facts))

    def have(self, facts: Facts) -> Want:
        return flatten(self._present(facts))

    def _wanted(self, facts: Facts) -> dict[str, Any]:
        try:
            present = self._present(facts)
        except NotKnown:
            if self._context.left_out:
                raise
            present = None  # no primary yet, but the desired configuration can still be computed
        return wanted_configuration(self._context, facts, present)

    def remarks(self, facts: Facts) -> list[str]:
        """Return what was not compared, and which inventory settings cannot be applied as written."""
        away = _not_asked(self._context, facts)
        kept = "settings derived from the smallest host's memory, cores and disk are left unchanged"
        missed = [f"{kept}: could not reach {', '.join(away)}"] if away else []
        if self._context.left_out and _keeps_timers(self._context, self._present(facts)):
            later = "Patroni's timers are left unchanged until a run without --limit"
            ttl = self._context.inventory.timers.ttl
            missed.append(f"{later}: a ttl of {ttl} s needs kbpg's image on every node")
        return [*missed, *self._not_had(facts)]

    def _not_had(self, facts: Facts) -> list[str]:
        """Return which of the inventory's parameters are adjusted or ignored, and why."""
        leader = next((name for name in self._context.db_names if _leads(facts, self._node, name)), "")
        there = facts.known(self.present, leader) if self._own else None
        unknown = [] if there is None else [name for name in self._own if (name,) not in there]
        return [
            *not_as_written(self._context, facts),
            *(f"{name}: unknown to this PostgreSQL version, so Patroni ignores it" for name in unknown),
        ]

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return [*change.lines(), *self._not_had(facts)]

    def _present(self, facts: Facts) -> dict[str, Any]:
        found = facts.get(self._config, leader_of(facts, self._node, self._context.db_names))
        theirs = OPERATORS | ({UNCONFIRMED_PAUSE} if found.get("pause") else set())
        return {key: value for key, value in found.items() if key not in theirs}

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return the overall impact, including restarts in a later stage; RELOAD if none is needed.

        SWITCHOVER for a parameter that needs a restart; RESTART if the primary is restarted in place.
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
        """PATCH the difference, then wait until every node has applied it."""
        names = self._context.db_names
        leader = leader_of(site.facts, self._node, names)
        body = patch(self._present(site.facts), self._wanted(site.facts))
        before = self._loaded(site)
        configure(site, leader, body)
        if any(name.startswith("postgresql.parameters") for name in change.names()):
            self._taken_over(site, before)

    def undo(self, site: Site, change: Change) -> Undo | None:
        """Return an action that reverts the PATCH, whether Raft has already committed it or does so later.

        Writes may have stopped because there is no primary, so it waits for one as long as a failover may take.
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
        """Wait until every node has reloaded, and Patroni has noticed any pending restart.

        Patroni acts in its next loop, and checks for pending restarts 1 s after the reload
        (patroni/postgresql/config.py, reload_config). A value that is only spelt differently (1GB, 1024MB) causes no
        reload, so a timeout is not an error: the next comparison finds any real difference. Raises `HostError` if
        the connection to a node is lost.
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
    """The node's Patroni supports a `ttl` below `SMALLEST_TTL`, according to a label of its image."""

    id = "patroni:ttl"
    facts = (DB_CONTAINERS,)

    def __init__(self, context: Context) -> None:
        self._ttl = context.inventory.timers.ttl

    def want(self, facts: Facts) -> Want:
        return {"supported": True}

    def have(self, facts: Facts) -> Want:
        """Read the container's label, which it inherits from its image. Raises `NotKnown`."""
        labels = (facts.get(DB_CONTAINERS).get(PATRONI) or {}).get("Config", {}).get("Labels") or {}
        return {"supported": int(labels.get(LABEL_SMALLEST_TTL, SMALLEST_TTL)) <= self._ttl}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return [
            f"the running Patroni image needs a ttl of at least {SMALLEST_TTL} s, but {self._ttl} s is configured",
            "hint: run kbpg apply-all to replace the image, then repeat this command",
        ]

    def fix(self, site: Site, change: Change) -> None:
        raise Refused(f"the Patroni image does not support a ttl below {SMALLEST_TTL} s")


class PendingRestart(Resource):
    """No parameter on this node is pending a restart of PostgreSQL."""

    id = "patroni:restart"

    def __init__(self, context: Context) -> None:
        self._context = context
        self._node = NodeFact(context.inventory.ports.patroni)
        self._leader = LeaderSettings(context)

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Also gather, from every db host, the facts that decide the order of restarts."""
        yield place, self._node
        yield from ((name, fact) for name in context.db_names for fact in self._leader.facts)

    def want(self, facts: Facts) -> Want:
        return {"pending restart": False}

    def have(self, facts: Facts) -> Want:
        return {"pending restart": facts.get(self._node).pending_restart}

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return SWITCHOVER on the primary; RESTART on a replica, or if the primary is restarted in place."""
        return Impact.RESTART if self._shrinking(facts) else node_impact(facts, self._node)

    def diff(self, change: Change, facts: Facts) -> list[str]:
        names = ", ".join(self._shrinking(facts))
        why = [
            f"lowering {names} restarts the primary without a switchover; PgBouncer clients wait meanwhile"
        ]
        return change.lines() + (why if names else [])

    def _shrinking(self, facts: Facts) -> list[str]:
        """Return the decreasing limits that force this node, if it is the primary, to restart in place."""
        status = facts.known(self._node)
        return sorted(self._leader.shift(facts).shrinks) if status and status.leads else []

    def advice(self, facts: Facts) -> str | None:
        """Explain a replica's remaining pending restart: `--limit` may have excluded the primary."""
        status, names = facts.known(self._node), ", ".join(sorted(self._leader.shift(facts).shrinks))
        if not names or (status and status.leads):
            return None
        return (
            f"a replica cannot lower {names} until the primary has been restarted: run again without --limit"
        )

    def fix(self, site: Site, change: Change) -> None:
        """Restart PostgreSQL through Patroni, unless a switchover has already restarted it."""
        status = site.look({site.place: [self._node]}).known(self._node)
        if status is None or status.pending_restart:
            restart_postgresql(site)


def node_impact(facts: Facts, node: NodeFact) -> Impact:
    """Return the impact on clients of restarting this node."""
    status = facts.known(node)
    return Impact.SWITCHOVER if status and status.leads else Impact.RESTART


# --- Maintenance mode ---


class NotPaused(Resource):
    """Patroni is not paused for manual maintenance. A node that is not responding counts as not paused."""

    id = "patroni:pause"

    def __init__(self, context: Context) -> None:
        port = context.inventory.ports.patroni
        self._node, self._config = NodeFact(port), ConfigFact(port)
        self.facts = (self._node, self._config)

    def want(self, facts: Facts) -> Want:
        return {"paused": False}

    def have(self, facts: Facts) -> Want:
        node = facts.known(self._node)
        return {"paused": bool(node and node.paused)}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        asked = (facts.known(self._config) or {}).get(UNCONFIRMED_PAUSE)
        if asked:
            return [
                f"Patroni is paused by a kbpg pause command that was never confirmed ({asked})",
                "hint: unless manual maintenance is in progress, run kbpg resume",
            ]
        return [
            "Patroni is paused: the cluster is in maintenance mode",
            "hint: when the maintenance is finished, run kbpg resume",
        ]

    def fix(self, site: Site, change: Change) -> None:
        raise Refused("Patroni is paused")


# --- PgBouncer pauses left by an interrupted run ---


class PauseEnded(Resource):
    """This proxy has no state file of a pause. A guard that had to resume PgBouncer leaves one, reported once."""

    id = "pgbouncer:pause"

    def __init__(self, context: Context) -> None:
        self._fact = note_fact(context)
        self.facts = (self._fact,)

    def left(self, facts: Facts) -> Left | None:
        found = facts.get(self._fact)
        return read_note(found.text) if found else None

    def want(self, facts: Facts) -> Want:
        return {"unfinished": False}

    def have(self, facts: Facts) -> Want:
        return {"unfinished": self.left(facts) is not None}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        left = self.left(facts)
        return ["an earlier kbpg run paused PgBouncer and did not resume it:", *(left.lines if left else ())]

    def fix(self, site: Site, change: Change) -> None:
        """Resume PgBouncer if the guard could not, and remove the state file."""
        left = self.left(site.facts)
        if why := end(site, site.place, resume=left is None or not left.ended):
            raise NotConverged(why, hint="fix Docker on that host, then run kbpg again")
