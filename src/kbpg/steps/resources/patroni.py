"""Patroni's dynamic configuration, pending restarts, and the cluster states that must be resolved before a run."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from kbpg.cluster.outage.reader import OutageReader, outage_facts
from kbpg.cluster.patroni_change import await_config_refresh, patch_dynamic_config
from kbpg.cluster.pooler_pause import LeftoverPause, clear_leftover_pause, parse_pause_state_file
from kbpg.cluster.restart import restart_postgresql
from kbpg.cluster.startup import require_startable
from kbpg.common.errors import NotConverged
from kbpg.common.local import format_kbpg_command
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import (
    Change,
    Impact,
    Interruption,
    Requirement,
    Resource,
    Runtime,
    Stage,
    Undo,
    Want,
    on_each,
)
from kbpg.inventory.patches import SHORT_TTL, timer_patches
from kbpg.inventory.prediction import Fault, predict_recovery_time
from kbpg.inventory.services import UNPATCHED_MIN_TTL
from kbpg.inventory.site import SITE_KEY, SITE_SLOT
from kbpg.services import patroni, postgres
from kbpg.services.docker import DB_CONTAINERS, LABEL_OMITTED_PATCHES, LABEL_SMALLEST_TTL
from kbpg.services.hooks import ServiceHooks
from kbpg.services.layout import PATRONI, host_paths
from kbpg.services.machine import DiskSizeFact, Hardware, HardwareFact, minimum_hardware, smallest_disk_size
from kbpg.services.patroni import (
    HOT_STANDBY_LIMITS,
    STRICT_KEY,
    STRICT_SUSPENDED,
    SUSPENDED_KEY,
    UNCONFIRMED_PAUSE_KEY,
    ConfigFact,
    NodeFact,
    parameters_of,
    primary_from_facts,
)
from kbpg.services.prepared_transactions import PREPARED_ADVICE, PREPARED_QUERY, Prepared, rollback_command
from kbpg.services.raft import rebuild_start_time
from kbpg.services.running_config import WrittenSecretsFact
from kbpg.services.sql_facts import RowsFact
from kbpg.services.standby_site import site_slots
from kbpg.services.state_file import PAUSE_STATE, RAFT_REBUILD_STATE
from kbpg.services.temp_files import InitialTempFileLimitFact, initial_temp_file_limit
from kbpg.services.templates import sql_literal
from kbpg.steps.resources.extensions import preloaded_libraries, require_safe_preload_change

# --- Parameters that must be at least as high on a replica as on the primary ---
# PostgreSQL manual, "Hot Standby: Administrator's Overview": increase them on the replicas first, decrease them on
# the primary first. Patroni follows that: on a replica it starts PostgreSQL with the larger of its configuration and
# pg_controldata (`effective_configuration`, patroni/postgresql/config.py), and a replica's pg_controldata value
# decreases only when the primary is restarted as the primary.

LISTED_TRANSACTIONS = 10


@dataclass(frozen=True)
class LimitChanges:
    """The names of the `HOT_STANDBY_LIMITS` that will increase, and of those that will decrease."""

    grows: frozenset[str] = frozenset()
    shrinks: frozenset[str] = frozenset()


def compare_standby_limits(in_force: Mapping[str, object], desired: Mapping[str, object]) -> LimitChanges:
    """Compare the `HOT_STANDBY_LIMITS` in a node's current settings with Patroni's `postgresql.parameters`."""
    grows: set[str] = set()
    shrinks: set[str] = set()
    for name in HOT_STANDBY_LIMITS:
        if (have := _parse_int(in_force.get(name))) is None:
            continue
        want = _effective_limit(name, desired.get(name))
        if want != have:
            (grows if want > have else shrinks).add(name)
    return LimitChanges(frozenset(grows), frozenset(shrinks))


def _effective_limit(name: str, value: object) -> int:
    """Return the value that Patroni uses: its default if the configured one is invalid."""
    least, default = HOT_STANDBY_LIMITS[name]
    number = _parse_int(value)
    return default if number is None or number < least else number


def _parse_int(value: object) -> int | None:
    try:
        return int(str(value))
    except ValueError:
        return None


class PrimarySettings:
    """The primary's current values of the parameters that need a restart; `facts` are read on every db host."""

    def __init__(self, context: Context) -> None:
        ports = context.inventory.ports
        self._hosts = context.db_names
        self._node = NodeFact(ports.patroni)
        self._config = ConfigFact(ports.patroni)
        query = "select name, setting from pg_catalog.pg_settings where context = 'postmaster'"
        self.settings = RowsFact(context.superuser_login(), "postmaster settings", query, live=True)
        self.facts: tuple[Fact[object], ...] = (self._node, self._config, self.settings)

    def current_values(self, facts: Facts) -> dict[str, Any]:
        """Return the primary's settings by name; empty if they cannot be read."""
        try:
            return dict(facts.get(self.settings, primary_from_facts(facts, self._node, self._hosts)))
        except NotKnown:
            return {}

    def pending_limit_changes(self, facts: Facts) -> LimitChanges:
        """Return the limits that a restart of the primary would change; none if that is unknown."""
        try:
            config = facts.get(self._config, primary_from_facts(facts, self._node, self._hosts))
        except NotKnown:
            return LimitChanges()
        return compare_standby_limits(self.current_values(facts), parameters_of(config))

    def excess_prepared_transactions(self, runtime: Runtime) -> list[str]:
        """Return the obstacle, if the primary would not start with the inventory's max_prepared_transactions."""
        name = "max_prepared_transactions"
        inventory = runtime.context.inventory
        parameters = inventory.postgresql.parameters
        shrinks = compare_standby_limits(self.current_values(runtime.facts), parameters).shrinks
        if inventory.site or name not in shrinks:  # with two sites, no limit is lowered
            return []
        primary = primary_from_facts(runtime.facts, self._node, self._hosts)
        fact = RowsFact(runtime.context.superuser_login(), "prepared transactions", PREPARED_QUERY, live=True)
        found = [Prepared(*row) for row in runtime.read(fact, primary) or ()]
        limit = _effective_limit(name, parameters.get(name))
        if len(found) <= limit:
            return []
        kbpg = format_kbpg_command(inventory.path)
        return [
            f"PostgreSQL would not start with {name} = {limit}, because {primary} has {len(found)}:",
            *(
                f"{each}; to roll it back: {rollback_command(each).replace('{kbpg}', kbpg, 1)}"
                for each in found[:LISTED_TRANSACTIONS]
            ),
            f"hint: keep the setting, or finish each transaction first; {PREPARED_ADVICE}",
        ]


# --- Raft requirements ---


class NoUnfinishedRaftRebuild(Requirement):
    """This host has no state file of an unfinished Raft rebuild. Nothing else may start or stop nodes then.

    Some nodes then have an empty Raft directory, one may have no partners, and others still have the old Raft state:
    starting them as they are could split the cluster in two.
    """

    id = "raft:rebuild"

    def __init__(self, context: Context) -> None:
        self._fact = RAFT_REBUILD_STATE.fact(context)
        self.facts = (self._fact,)

    def problem(self, facts: Facts) -> list[str]:
        found = facts.get(self._fact)
        if found is None:
            return []
        return [
            f"a Raft rebuild has not finished: it began at {rebuild_start_time(found) or 'an unknown time'}",
            "hint: run kbpg consensus rebuild to finish it",
        ]


class SameRaftPassword(Requirement):
    """The credentials file has the Raft password that the members are running with.

    With a different one, from an old copy of the file or a manual edit, every restarted Patroni would be cut off from
    Raft, and this run would overwrite the password in use. If a majority of the members has the file's password, a
    member with a different one is the faulty one, and may be repaired.
    """

    id = "raft:password"

    def __init__(self, context: Context) -> None:
        self._path = context.inventory.credentials_path
        self._known = [
            each.raft_password for each in (context.credentials, context.credentials.previous) if each
        ]
        self._written = WrittenSecretsFact(f"{host_paths(context).patroni_dir}/secrets.yml")
        self._members = context.topology.voters

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return [
            (place, DB_CONTAINERS),
            (place, self._written),
            *((name, self._written) for name in self._members),
        ]

    def problem(self, facts: Facts) -> list[str]:
        """No password is in use on a host where Patroni has never been started."""
        used = facts.get(self._written)
        started = PATRONI in (facts.get_or_none(DB_CONTAINERS) or {})
        if used is None or not started or used.raft in self._known or self._majority_matches(facts):
            return []
        return [
            f"RAFT_PASS in {self._path} is not the password that Patroni is using on this host: nodes with "
            "different passwords cannot communicate",
            "hint: remove the RAFT_PASS=… line from the file, and kbpg reads the password from the db hosts; "
            "to change it, run kbpg credentials rotate raft",
        ]

    def _majority_matches(self, facts: Facts) -> bool:
        written = [facts.get_or_none(self._written, name) for name in self._members]
        return sum(each is not None and each.raft in self._known for each in written) > len(written) / 2


# --- Dynamic configuration and pending restarts ---


PARAMETER_PREFIX = "postgresql.parameters."
"""Prefix of PostgreSQL parameters in the flattened configuration."""
TIMERS = {"ttl": 30, "loop_wait": 10, "retry_timeout": 10}
"""Patroni's timers that must be consistent with each other, and its own defaults for them."""
RELOAD_MARGIN = 5.0
"""Seconds, on top of two Patroni loops, for a new configuration to take effect on every node."""


def desired_configuration(
    context: Context, facts: Facts, present: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Return Patroni's dynamic configuration, sized for the smallest db host (`sizing_facts`). Raises `NotKnown`.

    `present` is the current configuration, if the cluster exists: a sufficient `max_connections` is kept. While a
    host that `--host` excludes is unreachable, the smallest host is unknown, so settings derived from it are kept.
    """
    inventory = context.inventory
    unreachable = _unreachable_excluded_hosts(context, facts) if present else []
    hardware = minimum_hardware(
        facts, [name for name in context.topology.with_shared_sizing if name not in unreachable]
    )
    memory = _memory_for_postgresql(context, hardware)
    disk = smallest_disk_size(facts, context.db_names, host_paths(context).data_mount)
    found = parameters_of(present or {})
    connections = _parse_int(found.get("max_connections"))
    slot_names = [
        name for hooks in context.capabilities.hooks(ServiceHooks) for name in hooks.slot_names(present or {})
    ]
    parameters = postgres.compute_parameters(
        memory,
        hardware.cores,
        inventory,
        disk,
        connections,
        slot_names,
        _parse_int(found.get("max_wal_senders")),
    )
    if unreachable:
        kept = postgres.HARDWARE_PARAMETERS & found.keys() - inventory.postgresql.parameters.keys()
        # A parameter that must be off is turned off whatever the hardware (CVE-2026-3172, services/postgres.py)
        parameters |= {name: found[name] for name, value in parameters.items() if name in kept and value != 0}
    temp_file_limit = (
        found.get("temp_file_limit") if unreachable else _resized_temp_file_limit(context, facts, disk)
    )
    if present and temp_file_limit is not None:
        parameters.setdefault("temp_file_limit", temp_file_limit)
    desired = patroni.build_dynamic_config(inventory, parameters)
    if present and _must_defer_timer_change(context, present):
        desired |= {name: present[name] for name in TIMERS if name in present}
    if _is_strict_suspended(context, facts, present):
        desired |= STRICT_SUSPENDED
        if present and present.get(SUSPENDED_KEY):
            desired[SUSPENDED_KEY] = present[SUSPENDED_KEY]
    return desired


def _is_strict_suspended(context: Context, facts: Facts, present: Mapping[str, Any] | None) -> bool:
    """Turning strict mode on without a standby would stop writes, so that is left to the primary."""
    inventory = context.inventory
    if inventory.cluster.synchronous != "strict":
        return False
    if not inventory.has_failover:
        return True
    if not present or present.get(STRICT_KEY):
        return False
    if present.get(SUSPENDED_KEY):
        return True
    node = NodeFact(inventory.ports.patroni)
    primary = facts.get(node, primary_from_facts(facts, node, context.db_names))
    return not (primary.has_synchronous_standby or primary.is_standby_leader)


def _resized_temp_file_limit(context: Context, facts: Facts, disk: int | None) -> str | None:
    """Return the limit for this disk, if the cluster was created with the limit of another."""
    fact = InitialTempFileLimitFact(host_paths(context).pgdata)
    initial = {facts.get_or_none(fact, name) for name in context.db_names}
    limit = initial_temp_file_limit(disk) if disk else None
    return limit if initial - {None, limit} else None


def _must_defer_timer_change(context: Context, present: Mapping[str, Any]) -> bool:
    """Return whether changing the timers must wait for a run without `--host`.

    The excluded hosts may have an image without a patch that the new timers need.
    """
    inventory = context.inventory
    current = {name: int(present.get(name) or default) for name, default in TIMERS.items()}
    before = timer_patches(inventory, inventory.timers.model_copy(update=current))
    return bool(context.db_names_outside_limit and timer_patches(inventory, inventory.timers) - before)


def _memory_for_postgresql(context: Context, hardware: Hardware) -> int:
    return min(hardware.memory, context.inventory.postgresql.memory or hardware.memory)


def describe_adjusted_parameters(context: Context, facts: Facts) -> list[str]:
    """Return which of the inventory's parameters get a different value, and why. Raises `NotKnown`."""
    asked = [
        name
        for name in context.topology.with_shared_sizing
        if facts.get_or_none(HardwareFact(), name) is not None
    ]
    if not asked:
        return []
    found = postgres.adjusted_parameters(
        _memory_for_postgresql(context, minimum_hardware(facts, asked)), context.inventory
    )
    own = context.inventory.postgresql.parameters
    return [f"{name}: {own[name]} is changed to {value}: {why}" for name, (value, why) in found.items()]


def _unreachable_excluded_hosts(context: Context, facts: Facts) -> list[str]:
    """Return the db hosts that `--host` excludes and whose hardware is unknown."""
    return [
        name for name in context.db_names_outside_limit if facts.get_or_none(HardwareFact(), name) is None
    ]


def sizing_facts(context: Context) -> tuple[Fact[object], ...]:
    """Return the facts that `desired_configuration` needs from every db host."""
    paths = host_paths(context)
    return HardwareFact(), DiskSizeFact(paths.data_mount), InitialTempFileLimitFact(paths.pgdata)


def flatten_config(tree: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    """Return a nested mapping as `a.b.c` → text.

    Values are text because PATCH compares them as text (`patch_config` in patroni/utils.py): a "200" that someone
    set is never replaced by 200, and means the same to Patroni.
    """
    flat: dict[str, str] = {}
    for key, value in tree.items():
        name = f"{prefix}{key}"
        if isinstance(value, Mapping):
            flat |= flatten_config(value, f"{name}.")
        else:
            flat[name] = str(value)
    return flat


def build_config_patch(have: Mapping[str, Any], want: Mapping[str, Any]) -> dict[str, Any]:
    """Return the body of the PATCH request that turns `have` into `want`: only differences; None removes a key."""
    found: dict[str, Any] = {key: None for key in have if key not in want}
    for key, value in want.items():
        if isinstance(value, Mapping) and isinstance(have.get(key), Mapping):
            if inner := build_config_patch(have[key], value):
                found[key] = inner
        elif key not in have or str(have[key]) != str(value):
            found[key] = value
    return found


UNMANAGED_KEYS = frozenset({"pause", "slots", "ignore_slots", "standby_cluster", SITE_KEY})
"""Keys of the dynamic configuration that the inventory does not determine, except for the entries of its slots."""
STRICT_EFFECT = (
    "strict mode: with no replica left, commits wait (cluster.synchronous: quorum lets them finish)"
)


class DynamicConfig(Resource):
    """Patroni's dynamic configuration matches the inventory, except for `UNMANAGED_KEYS`."""

    id = "patroni:config"

    def __init__(self, context: Context) -> None:
        ports = context.inventory.ports
        self._context = context
        self._node = NodeFact(ports.patroni)
        self._config = ConfigFact(ports.patroni)
        query = "select pg_conf_load_time()::text, exists (select from pg_settings where pending_restart)"
        self._load = RowsFact(context.superuser_login(), "configuration load", query, live=True)
        self._leader = PrimarySettings(context)
        self.replaced: Mapping[str, Any] | None = None
        """The configuration that `fix` has replaced, if the primary was running with all of it."""
        self.facts = (self._node, self._config, self._leader.settings, *sizing_facts(context))
        # Extension parameters contain a dot: PostgreSQL accepts them before the extension is loaded
        self._own = [name for name in context.inventory.postgresql.parameters if "." not in name]
        names = ", ".join(sql_literal(name) for name in self._own)
        query = f"select lower(name) from pg_catalog.pg_settings where lower(name) in ({names})"  # noqa: S608
        self.present = RowsFact(context.superuser_login(), f"settings {names}", query)
        if self._own:
            self.facts = (*self.facts, self.present)

    def want(self, facts: Facts) -> Want:
        return flatten_config(self._desired_config(facts))

    def have(self, facts: Facts) -> Want:
        return flatten_config(self._current_config(facts))

    def _desired_config(self, facts: Facts) -> dict[str, Any]:
        try:
            present = self._complete_config(facts)
        except NotKnown:
            if self._context.db_names_outside_limit:
                raise
            present = None  # no primary yet, but the desired configuration can still be computed
        desired = desired_configuration(self._context, facts, present)
        inventory = self._context.inventory
        if (
            inventory.site
        ):  # either site may be the standby, which cannot run with lower limits than the source
            parameters = desired["postgresql"]["parameters"]
            in_force = self._leader.current_values(facts)
            parameters |= {
                name: int(in_force[name]) for name in compare_standby_limits(in_force, parameters).shrinks
            }
        return {**desired, "slots": site_slots(inventory)}

    def plan_notes(self, facts: Facts) -> list[str]:
        """Return what was not compared, and which inventory settings cannot be applied as written."""
        unreachable = _unreachable_excluded_hosts(self._context, facts)
        kept = "settings derived from the smallest host's memory, cores and disk are left unchanged"
        missed = [f"{kept}: could not reach {', '.join(unreachable)}"] if unreachable else []
        if self._context.db_names_outside_limit and _must_defer_timer_change(
            self._context, self._current_config(facts)
        ):
            later = "Patroni's timers are left unchanged until a run without --host"
            missed.append(f"{later}: they need a patched image on every node")
        return [*missed, *self._describe_new_release(facts), *self._describe_unapplied_parameters(facts)]

    def _describe_new_release(self, facts: Facts) -> list[str]:
        """The difference of the images shows only their hashes."""
        desired = self._context.inventory.versions.patroni
        nodes = (facts.get_or_none(self._node, name) for name in self._context.db_names)
        others = sorted({node.version for node in nodes if node} - {desired, "unknown"})
        return [f"Patroni {', '.join(others)} → {desired}, with the new image"] if others else []

    def _describe_unapplied_parameters(self, facts: Facts) -> list[str]:
        """Return which of the inventory's parameters are adjusted or ignored, and why."""
        leader = next((name for name in self._context.db_names if is_primary(facts, self._node, name)), "")
        there = facts.get_or_none(self.present, leader) if self._own else None
        unknown = [] if there is None else [name for name in self._own if (name,) not in there]
        return [
            *describe_adjusted_parameters(self._context, facts),
            *(f"{name}: unknown to this PostgreSQL version, so Patroni ignores it" for name in unknown),
        ]

    def diff(self, change: Change, facts: Facts) -> list[str]:
        is_strict = self._context.inventory.cluster.synchronous == "strict"
        turns_strict = (
            is_strict and self._context.inventory.has_failover and STRICT_KEY in change.changed_keys()
        )
        effects = [STRICT_EFFECT] if turns_strict else []
        notes = [*self._describe_new_release(facts), *self._describe_unapplied_parameters(facts)]
        return [*change.diff_lines(), *effects, *notes]

    def _complete_config(self, facts: Facts) -> Mapping[str, Any]:
        return facts.get(self._config, self._config_host(facts))

    def _config_host(self, facts: Facts) -> str:
        return primary_from_facts(facts, self._node, self._context.db_names)

    def _current_config(self, facts: Facts) -> dict[str, Any]:
        found = self._complete_config(facts)
        theirs = UNMANAGED_KEYS | ({UNCONFIRMED_PAUSE_KEY} if found.get("pause") else set())
        slots = {name: slot for name, slot in (found.get("slots") or {}).items() if name == SITE_SLOT}
        return {key: value for key, value in found.items() if key not in theirs} | {"slots": slots}

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return the overall impact, including restarts in a later stage; RELOAD if none is needed.

        SWITCHOVER for a parameter that needs a restart; RESTART if the primary is restarted in place.
        """
        want = change.want if isinstance(change.want, Mapping) else {}
        differing = {
            name.removeprefix(PARAMETER_PREFIX)
            for name in change.changed_keys()
            if name.startswith(PARAMETER_PREFIX)
        }
        in_force = self._leader.current_values(facts)
        if not differing & in_force.keys():
            return Impact.RELOAD
        desired = {name.removeprefix(PARAMETER_PREFIX): value for name, value in want.items()}
        shrinks = compare_standby_limits(in_force, desired).shrinks & differing
        return Impact.RESTART if shrinks else Impact.SWITCHOVER

    def interruption(self, change: Change, facts: Facts) -> Interruption:
        return Interruption(primary=self.impact(change, facts) >= Impact.RESTART)

    def obstacles(self, runtime: Runtime) -> list[str]:
        return self._leader.excess_prepared_transactions(runtime)

    def fix(self, runtime: Runtime, change: Change) -> None:
        """PATCH the difference, then wait until every node has applied it."""
        names = self._context.db_names
        leader = primary_from_facts(runtime.facts, self._node, names)
        current = self._current_config(runtime.facts)
        desired = self._desired_config(runtime.facts)
        require_safe_preload_change(
            runtime, leader, preloaded_libraries(current), preloaded_libraries(desired)
        )
        body = build_config_patch(current, desired)
        self._require_startable(runtime, parameters_of(body))
        if not runtime.facts.get(self._node, leader).pending_restart:
            self.replaced = current
        self._send_patch(runtime, body)

    def _require_startable(self, runtime: Runtime, changes: Mapping[str, Any]) -> None:
        """Patroni ignores unknown names, so those of the inventory count only if PostgreSQL has confirmed them."""
        known = (
            runtime.facts.get_or_none(self.present, self._config_host(runtime.facts)) if self._own else None
        )
        checked = {n: v if n not in self._own or (n,) in (known or ()) else None for n, v in changes.items()}
        if any(value is not None for value in checked.values()):
            require_startable(runtime, self._context.db_names, checked)

    def _send_patch(self, runtime: Runtime, body: Mapping[str, Any]) -> None:
        leader = self._config_host(runtime.facts)
        previous = runtime.facts.get(self._config, leader)
        before = self._read_config_load_times(runtime)
        patch_dynamic_config(runtime, leader, body)
        if "parameters" in body.get("postgresql", ()):
            self._wait_for_reload(runtime, before)
        else:
            await_config_refresh(runtime, leader, previous)

    def prepare_undo(self, runtime: Runtime, change: Change) -> Undo | None:
        """Return an action that reverts the PATCH, whether Raft has already committed it or does so later.

        Writes may have stopped because there is no primary, so it waits for one as long as a failover may take.
        """
        body = build_config_patch(self._desired_config(runtime.facts), self._current_config(runtime.facts))

        def revert_config(runtime: Runtime) -> None:
            names = self._context.db_names
            for _ in runtime.poll(
                predict_recovery_time(self._context.inventory, Fault.POWER).worst_case_seconds, some=names
            ):
                facts = runtime.refresh_facts(dict.fromkeys(names, (self._node,)))
                if any(is_primary(facts, self._node, name) for name in names):
                    break
            patch_dynamic_config(runtime, primary_from_facts(facts, self._node, names), body)

        return revert_config

    def _read_config_load_times(self, runtime: Runtime) -> dict[str, object]:
        """Return when each node's PostgreSQL last read its configuration."""
        facts = runtime.refresh_facts(dict.fromkeys(self._context.db_names, (self._load,)))
        return {
            name: (facts.get_or_none(self._load, name) or ((None,),))[0][0] for name in self._context.db_names
        }

    def _wait_for_reload(self, runtime: Runtime, before: Mapping[str, object]) -> None:
        """Wait until every node has reloaded, and Patroni has noticed any pending restart.

        Patroni acts in its next loop, and checks for pending restarts 1 s after the reload
        (patroni/postgresql/config.py, reload_config). A value that is only spelt differently (1GB, 1024MB) causes no
        reload, so a timeout is not an error: the next comparison finds any real difference. Raises `HostError` if
        the connection to a node is lost.
        """
        seconds = 2 * self._context.inventory.timers.loop_wait + RELOAD_MARGIN
        unreachable = _unreachable_excluded_hosts(self._context, runtime.facts)
        names = [name for name in self._context.db_names if name not in unreachable]
        queries = dict.fromkeys(names, (self._load, self._node))
        for _ in runtime.poll(seconds, each=queries):
            facts = runtime.refresh_facts(queries)
            if all(self._has_reloaded(facts, name, before[name]) for name in queries):
                return

    def _has_reloaded(self, facts: Facts, name: str, before: object) -> bool:
        rows, status = facts.get_or_none(self._load, name), facts.get_or_none(self._node, name)
        if not rows or not status:
            return False
        loaded, pending = rows[0]
        return bool(loaded != before and pending == status.pending_restart)


def is_primary(facts: Facts, node: NodeFact, host: str) -> bool:
    status = facts.get_or_none(node, host)
    return status is not None and status.is_primary


class TimersSupported(Requirement):
    """The node's Patroni has the patches that the timers need, according to the labels of its image."""

    id = "patroni:ttl"
    facts = (DB_CONTAINERS,)

    def __init__(self, context: Context) -> None:
        self._needed = timer_patches(context.inventory, context.inventory.timers)

    def problem(self, facts: Facts) -> list[str]:
        """Read the container's labels, which it inherits from its image."""
        labels = (facts.get(DB_CONTAINERS).get(PATRONI) or {}).get("Config", {}).get("Labels") or {}
        omitted = set(labels.get(LABEL_OMITTED_PATCHES, "").split())
        if int(labels.get(LABEL_SMALLEST_TTL, UNPATCHED_MIN_TTL)) >= UNPATCHED_MIN_TTL:
            omitted.add(SHORT_TTL)
        missing = sorted(self._needed & omitted)
        if not missing:
            return []
        return [
            f"these timers need {' and '.join(missing)}, which the running Patroni image lacks",
            "hint: edit the inventory, and run kbpg apply-all to replace the image",
        ]


class PendingRestart(Resource):
    id = "patroni:restart"

    def __init__(self, context: Context) -> None:
        self._node = NodeFact(context.inventory.ports.patroni)
        self._leader = PrimarySettings(context)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Also gather, from every db host, the facts that decide the order of restarts."""
        yield place, self._node
        yield from ((name, fact) for name in context.db_names for fact in self._leader.facts)

    def want(self, facts: Facts) -> Want:
        return {"pending restart": False}

    def have(self, facts: Facts) -> Want:
        return {"pending restart": facts.get(self._node).pending_restart}

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return SWITCHOVER on the primary; RESTART on a replica, or if the primary is restarted in place."""
        return Impact.RESTART if self._decreasing_limits(facts) else restart_impact(facts, self._node)

    def interruption(self, change: Change, facts: Facts) -> Interruption:
        return Interruption(primary=is_primary(facts, self._node, facts.here))

    def diff(self, change: Change, facts: Facts) -> list[str]:
        names = ", ".join(self._decreasing_limits(facts))
        why = [
            f"lowering {names} restarts the primary without a switchover; PgBouncer clients wait meanwhile"
        ]
        return change.diff_lines() + (why if names else [])

    def _decreasing_limits(self, facts: Facts) -> list[str]:
        """Return the decreasing limits that force this node, if it is the primary, to restart in place."""
        if not is_primary(facts, self._node, facts.here):
            return []
        return sorted(self._leader.pending_limit_changes(facts).shrinks)

    def obstacles(self, runtime: Runtime) -> list[str]:
        return self._leader.excess_prepared_transactions(runtime)

    def failure_hint(self, facts: Facts) -> str | None:
        """Explain a replica's remaining pending restart: `--host` may have excluded the primary."""
        names = ", ".join(sorted(self._leader.pending_limit_changes(facts).shrinks))
        if not names or is_primary(facts, self._node, facts.here):
            return None
        return (
            f"a replica cannot lower {names} until the primary has been restarted: run again without --host"
        )

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Restart PostgreSQL through Patroni, unless a switchover has already restarted it."""
        status = runtime.read(self._node, runtime.place)
        if status is None or status.pending_restart:
            restart_postgresql(runtime)


def restart_impact(facts: Facts, node: NodeFact) -> Impact:
    return Impact.SWITCHOVER if is_primary(facts, node, facts.here) else Impact.RESTART


# --- Maintenance mode ---


class NotPaused(Requirement):
    """Patroni is not paused for manual maintenance. A node that is not responding counts as not paused."""

    id = "patroni:pause"

    def __init__(self, context: Context) -> None:
        port = context.inventory.ports.patroni
        self._node = NodeFact(port)
        self._config = ConfigFact(port)
        self.facts = (self._node, self._config)

    def problem(self, facts: Facts) -> list[str]:
        node = facts.get_or_none(self._node)
        if not (node and node.paused):
            return []
        asked = (facts.get_or_none(self._config) or {}).get(UNCONFIRMED_PAUSE_KEY)
        if asked:
            return [
                f"Patroni is paused by a kbpg pause command that was never confirmed ({asked})",
                "hint: unless manual maintenance is in progress, run kbpg resume",
            ]
        return [
            "Patroni is paused: the cluster is in maintenance mode",
            "hint: when the maintenance is finished, run kbpg resume",
        ]


class NotPausedIfResumable(NotPaused):
    """Resuming needs a working consensus store, so a run may start or rebuild that during a pause."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._context = context

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        yield from super().required_facts(place, context)
        yield from ((name, fact) for name, facts in outage_facts(context).items() for fact in facts)

    def problem(self, facts: Facts) -> list[str]:
        lines = super().problem(facts)
        return lines if lines and OutageReader(self._context, facts, frozenset()).read().can_resume else []


def not_paused_stage(context: Context) -> Stage:
    return Stage("not paused", on_each(context.db_names, NotPaused(context)), requirement=True)


# --- PgBouncer pauses left by an interrupted run ---


class NoLeftoverPgBouncerPause(Resource):
    """This proxy has no state file of a pause. A guard that had to resume PgBouncer leaves one, reported once."""

    id = "pgbouncer:pause"

    def __init__(self, context: Context) -> None:
        self._fact = PAUSE_STATE.fact(context)
        self.facts = (self._fact,)

    def read_leftover_pause(self, facts: Facts) -> LeftoverPause | None:
        found = facts.get(self._fact)
        return parse_pause_state_file(found.text) if found else None

    def want(self, facts: Facts) -> Want:
        return {"unfinished": False}

    def have(self, facts: Facts) -> Want:
        return {"unfinished": self.read_leftover_pause(facts) is not None}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        left = self.read_leftover_pause(facts)
        return ["an earlier kbpg run paused PgBouncer and did not resume it:", *(left.lines if left else ())]

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Resume PgBouncer if the guard could not, and remove the state file."""
        left = self.read_leftover_pause(runtime.facts)
        if why := clear_leftover_pause(runtime, runtime.place, resume=left is None or not left.was_resumed):
            raise NotConverged(why, hint="fix Docker on that host, then run kbpg again")
