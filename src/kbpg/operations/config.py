"""Change PostgreSQL parameters and Patroni timers in the inventory and in the running cluster.

The order lets `kbpg apply-all` finish the work after an interruption at any point:

1. Validate: against the inventory's rules without a connection, then against the running PostgreSQL, then that the
   cluster is healthy. Nothing has changed yet.
2. Write the inventory. From here on, the next `apply-all` finishes a killed run.
3. Apply the stages of step 02 that settings need (and steps 03 and 04 for a failover preset). Nodes restart one at a
   time, in the order of `steps/resources/rolling.py`.
4. On failure, restore the old inventory and roll the cluster back with the same stages.
5. Read the effective values from every node, and compare them with PostgreSQL's interpretation from step 1.
"""

import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any

from kbpg.cluster.patroni_change import require_quorum
from kbpg.common.errors import HostError, KbpgError, NotConverged
from kbpg.common.units import KB, MB
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.facts import Facts, LoginRejected, NotKnown, ShellFact, SqlFact
from kbpg.engine.model import Runtime, Status, Step
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.sql import Login
from kbpg.inventory.edit import Edit, SettingChange, raise_if_problems, suggest_similar_name
from kbpg.services.alter_system import Override, overrides_fact, parse_overrides
from kbpg.services.files import content_digest
from kbpg.services.layout import CONTAINER_DATA_PATH, OWNER, PATRONI
from kbpg.services.machine import HardwareFact, minimum_hardware
from kbpg.services.node_roles import node_parameters
from kbpg.services.patroni import HOT_STANDBY_LIMITS, ConfigFact, NodeFact, primary_from_facts
from kbpg.services.postgres import BLOCK_SIZE, MIN_WAL_KEEP_SIZE, PRELOAD_SETTING
from kbpg.services.sql_facts import RowsFact
from kbpg.steps import CORE_STEPS, s02_patroni
from kbpg.steps.partial_run import access_check_steps
from kbpg.steps.resources.parameter_recovery import StartupParameters
from kbpg.steps.resources.patroni import UNMANAGED_KEYS, desired_configuration, flatten_config, sizing_facts

# --- Facts about PostgreSQL settings ---


DATA = f"{CONTAINER_DATA_PATH}/pgdata"
"""The data directory in the container: templates/patroni/patroni.yml.j2."""
DOCKER_EXEC = ("docker", "exec", "-u", OWNER, PATRONI)
DIGEST_DIGITS = 16
"""Hexadecimal digits of the digest that distinguishes values in a fact key."""
_SETTINGS_QUERY = """
select s.name, s.setting, coalesce(f.setting, current_setting(s.name)), context, pending_restart, source,
       coalesce(f.sourcefile, s.sourcefile, '')
  from pg_catalog.pg_settings s
  left join (select distinct on (1) lower(name) as name, setting, sourcefile
               from pg_catalog.pg_file_settings order by 1, seqno desc) f
         on s.source = 'client' and f.name = lower(s.name)
 order by s.name
"""
"""If kbpg's session has its own value, it shows the one in the configuration files."""
_FILE_ERRORS_QUERY = (
    "select coalesce(name, sourcefile), error from pg_catalog.pg_file_settings where error is not null"
)
_LIBRARY_DIRECTORY_QUERY = "select setting from pg_catalog.pg_config where name = 'PKGLIBDIR'"
"""Where PostgreSQL looks for libraries without a path."""


@dataclass(frozen=True)
class ServerSetting:
    """A row of pg_settings: the value in its base unit and as SHOW prints it, and its source."""

    name: str
    text: str
    shown: str
    context: str
    pending_restart: bool
    source: str
    file: str


@dataclass(frozen=True)
class SettingsFact(SqlFact[Mapping[str, ServerSetting]]):
    """All settings of a node, by lowercase name."""

    login: Login
    live = True
    query = _SETTINGS_QUERY

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> Mapping[str, ServerSetting]:
        return {row[0].lower(): ServerSetting(*row) for row in rows}


@dataclass(frozen=True)
class ValueValidation:
    """PostgreSQL's interpretation of a value, in the unit of pg_settings, or why it rejects the value."""

    text: str = ""
    refused: str = ""


@dataclass(frozen=True)
class TrialFact(ShellFact[ValueValidation]):
    """Validates a value with PostgreSQL, without affecting the running server.

    `postgres -C NAME` prints a setting and exits. A value on its command line goes through the same parser, range
    check and check hook as one in the configuration file (src/backend/postmaster/postmaster.c, guc.c).
    """

    name: str
    value: str
    major: int

    @property
    def key(self) -> str:
        """Return a key with a digest of the value: keys go into the journal, and the value may hold a password."""
        return f"setting:{self.name}:{content_digest(self.value.encode(), secret=True)[:DIGEST_DIGITS]}"

    @property
    def script(self) -> str:
        base = f"/usr/lib/postgresql/{self.major}"
        given = f"{self.name}={self.value}"
        argv = [*DOCKER_EXEC, f"{base}/bin/postgres", "-D", DATA, "-C", self.name, "-c", given]
        return f"{shlex.join(argv)} 2>&1"

    def parse(self, output: Output) -> ValueValidation:
        """Raises `NotKnown` if postgres did not run."""
        lines = output.stdout.strip().splitlines()
        if output.ok:
            return ValueValidation(text=lines[-1] if lines else "")
        messages = [line.split(":  ", 1)[1] for line in lines if ":  " in line]
        if output.status != 1 or not messages:
            raise NotKnown(
                f"could not validate {self.name} with PostgreSQL: {' '.join(lines) or output.stderr}"
            )
        return ValueValidation(
            refused="; ".join(text[:1].lower() + text[1:].rstrip(".") for text in messages)
        )


@dataclass(frozen=True)
class LibrariesFact(ShellFact[tuple[str, ...]]):
    """The missing libraries in `names`, a value of shared_preload_libraries. PostgreSQL would not start with them."""

    names: str
    directory: str

    @property
    def key(self) -> str:
        return f"libraries:{self.names}"

    @property
    def script(self) -> str:
        """Return a script that prints each missing library on its own line."""
        found = []
        for name in self.names.translate({ord(quote): None for quote in "'\""}).replace(",", " ").split():
            plain = name.replace("$libdir", self.directory).removesuffix(".so")
            path = plain if "/" in plain else f"{self.directory}/{plain}"
            found.append(
                f"{shlex.join([*DOCKER_EXEC, 'test', '-e', f'{path}.so'])} || printf '%s\\n' {shlex.quote(name)}"
            )
        return "\n".join([f"{shlex.join([*DOCKER_EXEC, 'true'])} || exit 1", *found, "true"])

    def parse(self, output: Output) -> tuple[str, ...]:
        """Raises `NotKnown` if the check could not run."""
        if not output.ok:
            raise NotKnown(f"could not check whether the libraries exist: {output.stderr.strip()}")
        return tuple(output.stdout.split())


# --- Validating, applying and verifying new values ---


READ_ONLY = "cannot be changed: it is set when PostgreSQL is compiled or by initdb"

PRIMARY_TIMEOUT = 60.0
"""Seconds to wait for a primary after a failed change, before giving up the rollback. A failover after a crash takes
a few seconds (docs/inventory.md), and a restarting node somewhat longer."""


def steps_for_settings(assignments: Sequence[SettingChange]) -> tuple[Step, ...]:
    """Return the steps that apply these settings, with step 02 reduced to the stages that settings need."""
    # The limit on direct clients follows from max_connections and the reserved connections
    names = {"haproxy" for each in assignments if re.fullmatch("(max|.*reserved)_connections", each.name)}
    if any(each.name == "failover" for each in assignments):
        names = {"haproxy", "pgbouncer"}
    proxy_steps = [step for step in CORE_STEPS if step.name in names]
    return (*access_check_steps(proxy_steps), s02_patroni.SETTINGS_STEP, *proxy_steps)


def validate_settings(runtime: Runtime, assignments: Sequence[SettingChange]) -> dict[str, ValueValidation]:
    """Return the primary's interpretation of each new PostgreSQL parameter value.

    Raises `UsageError` with all problems found, and `NotConverged` if there is no primary or no quorum.
    """
    require_quorum(runtime)
    context = runtime.context
    values = [
        (each, each.value) for each in assignments if each.is_postgresql_setting and each.value is not None
    ]
    node = NodeFact(context.inventory.ports.patroni)
    server = SettingsFact(context.superuser_login())
    facts = runtime.refresh_facts(dict.fromkeys(context.db_names, (node, server, HardwareFact())))
    try:
        leader = primary_from_facts(facts, node, context.db_names)
        known = facts.get(server, leader)
        unknown = [each for each, _ in values if each.name not in known]
        raise_if_problems([f"{e.name}: {_describe_unknown_setting(e.name, list(known))}" for e in unknown])
        raise_if_problems(
            [f"{e.name}: {READ_ONLY}" for e, _ in values if known[e.name].context == "internal"]
        )
        major = context.inventory.versions.postgresql
        trials = {each.name: TrialFact(each.name, value, major) for each, value in values}
        facts = runtime.refresh_facts({leader: tuple(trials.values())})
        found = {name: facts.get(fact, leader) for name, fact in trials.items()}
        raise_if_problems([f"{name}: {trial.refused}" for name, trial in found.items() if trial.refused])
        raise_if_problems(
            _check_preload_libraries(
                runtime, leader, next((v for e, v in values if e.name == PRELOAD_SETTING), "")
            )
        )
        raise_if_problems(
            _check_memory_settings(found, minimum_hardware(facts, context.topology.with_shared_sizing).memory)
        )
        raise_if_problems(_check_wal_keep_size(found))
    except NotKnown as silence:
        raise NotConverged(
            f"nothing was changed: {silence.reason}", hint="repair the cluster first: kbpg diagnose"
        ) from silence
    return found


def _describe_unknown_setting(name: str, known: Sequence[str]) -> str:
    if "." in name:
        return (
            "the running PostgreSQL does not recognize it, so it cannot be validated: load its library first "
            "(shared_preload_libraries)"
        )
    return f"neither PostgreSQL nor Patroni has a setting of this name{suggest_similar_name(name, known)}"


def _check_preload_libraries(runtime: Runtime, leader: str, names: str) -> list[str]:
    """Return a message for each library to preload that does not exist. Raises `NotKnown`."""
    if not names:
        return []
    directory = RowsFact(runtime.context.superuser_login(), "library directory", _LIBRARY_DIRECTORY_QUERY)
    ((where,),) = runtime.refresh_facts({leader: (directory,)}).get(directory, leader)
    fact = LibrariesFact(names, where)
    found = runtime.refresh_facts({leader: (fact,)}).get(fact, leader)
    return [f"{PRELOAD_SETTING}: there is no library {name} in {where}" for name in found]


def _check_memory_settings(found: Mapping[str, ValueValidation], memory: int) -> list[str]:
    """Return the values above the `memory` of the smallest db host: PostgreSQL would not start, or be killed."""
    units = {"shared_buffers": BLOCK_SIZE, "maintenance_work_mem": KB}
    sizes = {name: int(found[name].text) * unit for name, unit in units.items() if name in found}
    return [
        f"{name}: {size // MB} MB exceeds the {memory // MB} MB of memory of the smallest db host"
        for name, size in sizes.items()
        if size > memory
    ]


def _check_wal_keep_size(found: Mapping[str, ValueValidation]) -> list[str]:
    """Return a message if wal_keep_size is below Patroni's minimum, as Patroni would substitute another value."""
    kept = found.get("wal_keep_size")
    if kept is None or int(kept.text) * MB >= MIN_WAL_KEEP_SIZE:
        return []
    return [
        f"wal_keep_size: must be at least {MIN_WAL_KEEP_SIZE // MB}MB; Patroni replaces a smaller value with 128MB"
    ]


def correct_startup_parameters(runtime: Runtime, edit: Edit) -> bool:
    """In an unhealthy cluster, apply the edit if it removes a value that may be the cause. Return whether it did.

    The inventory then keeps the edit whatever follows: a rollback would bring the cause back.
    """
    corrected = StartupParameters(runtime.context).correct(runtime)
    if corrected:
        edit.write()
    return corrected


def blocking_outcomes(report: Report) -> list[ResourceOutcome]:
    """Return the outcomes that block the planned steps: the cluster is paused, unhealthy, or its state unknown."""
    apart = [outcome for outcome in report.outcomes_with_status(Status.DIFFERS) if outcome.is_probe]
    return [*report.outcomes_with_status(Status.FAILED, Status.UNKNOWN), *apart]


@dataclass(frozen=True)
class ApplyResult:
    """The result of a change: the engine's report and, after a failure, that of the rollback (None if not tried)."""

    report: Report
    back: Report | None = None
    not_restored: KbpgError | None = None


def apply_with_rollback(
    runtime: Runtime,
    edit: Edit,
    steps: Sequence[Step],
    forth: Callable[[], Run],
    back: Callable[[], Run],
    *,
    written: bool = False,
) -> ApplyResult:
    """Write the inventory and apply `steps`; roll both back on failure, unless a long transaction is its cause.

    `forth` creates the run for the new inventory, and `back` for the old one. Raises `UsageError` if the file cannot
    be written, in which case nothing has changed. `written`: the other site's turn has written it.
    """
    if not written:
        edit.write()
    report = forth().apply(steps)
    if not report.has_failures or not edit.has_changes or report.long_transactions:
        return ApplyResult(report)
    try:
        edit.restore()
    except KbpgError as error:
        return ApplyResult(report, not_restored=error)
    _await_primary(runtime)
    return ApplyResult(report, back=back().apply(steps))


def _await_primary(runtime: Runtime) -> None:
    """Wait for a primary, which the rollback needs. If there is none, the rollback itself reports that.

    A quorum is required too: by then Raft has either applied an unconfirmed change or dropped it for good.
    """
    names = runtime.context.db_names
    node = NodeFact(runtime.context.inventory.ports.patroni)
    with suppress(HostError):
        for _ in runtime.poll(PRIMARY_TIMEOUT, some=names):
            with suppress(NotKnown, NotConverged):
                require_quorum(runtime)
                primary_from_facts(runtime.refresh_facts(dict.fromkeys(names, (node,))), node, names)
                return


@dataclass(frozen=True)
class VerificationResult:
    """The effective and pending settings of every node after a change, and any problems."""

    in_force: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    pending: Mapping[str, Sequence[str]] = field(default_factory=dict)
    problems: Sequence[str] = ()


def verify_effective_settings(runtime: Runtime, trials: Mapping[str, ValueValidation]) -> VerificationResult:
    """Read the settings of every node and compare them with PostgreSQL's interpretation of the new values."""
    context = runtime.context
    names = context.db_names
    server = SettingsFact(context.superuser_login())
    errors = RowsFact(context.superuser_login(), "file errors", _FILE_ERRORS_QUERY, live=True)
    facts = runtime.refresh_facts(dict.fromkeys(names, (server, errors)))
    problems: list[str] = []
    in_force: dict[str, dict[str, str]] = {}
    pending: dict[str, list[str]] = {}
    for name in names:
        try:
            found = facts.get(server, name)
        except NotKnown as error:
            if context.inventory.topology.delay_of(name) and isinstance(error, LoginRejected):
                continue  # it gets kbpg's password late
            found = {}
            problems.append(f"{name}: {error.reason}")
        own = {*node_parameters(context.inventory, name)}
        own.update(HOT_STANDBY_LIMITS if context.inventory.topology.delay_of(name) else ())
        in_force[name] = {key: s.shown for key in trials if (s := found.get(key))}
        pending[name] = [s.name for s in found.values() if s.pending_restart and s.name not in own]
        problems += [f"{name}: {key} is pending a restart" for key in pending[name]]
        rejected = facts.get_or_none(errors, name) or ()
        problems += [f"{name}: {key}: {why}" for key, why in rejected if key not in own]
        problems += [
            f"{name}: {key} is {s.shown}: {_describe_setting_source(s)}"
            for key, trial in trials.items()
            if key not in own and (s := found.get(key)) and _differs_from_expected(s, trial)
        ]
    return VerificationResult(in_force, pending, problems)


def _differs_from_expected(setting: ServerSetting, trial: ValueValidation) -> bool:
    """Return whether a node runs with a different value. -1 often means that PostgreSQL computes the value."""
    if setting.source == "client":
        return setting.file.endswith("postgresql.auto.conf")
    return setting.text != trial.text and trial.text != "-1" and not setting.pending_restart


def _describe_setting_source(setting: ServerSetting) -> str:
    if setting.file.endswith("postgresql.auto.conf"):
        return f"it was set with ALTER SYSTEM; undo that with ALTER SYSTEM RESET {setting.name}"
    return f"it comes from {setting.file or setting.source}"


# --- Comparing the dynamic configuration with the inventory ---


@dataclass(frozen=True)
class SettingRow:
    """The value of one setting in the cluster and in the inventory, None if unset.

    `left_alone` marks settings that kbpg does not manage, such as Patroni's pause.
    """

    key: str
    cluster: str | None
    inventory: str | None
    left_alone: bool = False

    @property
    def differs(self) -> bool:
        """Return whether `apply-all` would change it."""
        return not self.left_alone and self.cluster != self.inventory


@dataclass(frozen=True)
class ConfigComparison:
    """The cluster's configuration, and each node's pending restarts or why they are unknown.

    `unknown` is why the desired values cannot be computed, for example because a host's memory size is unknown.
    """

    leader: str
    rows: Sequence[SettingRow]
    unknown: str = ""
    pending: Mapping[str, Sequence[str]] = field(default_factory=dict)
    unresponsive: Mapping[str, str] = field(default_factory=dict)
    overrides: Sequence[Override] = ()
    """`apply-all` leaves these alone, so they do not count as differences."""

    @property
    def matches_inventory(self) -> bool:
        rows = any(row.differs for row in self.rows)
        return not (rows or self.unknown or self.unresponsive or any(self.pending.values()))

    def to_json(self) -> dict[str, Any]:
        return {
            "leader": self.leader,
            "agrees": self.matches_inventory,
            "settings": [{**asdict(row), "differs": row.differs} for row in self.rows],
            "inventory_unknown": self.unknown or None,
            "pending_restart": {host: list(names) for host, names in self.pending.items()},
            "silent": dict(self.unresponsive),
            "overrides": [
                {"host": each.host, "name": each.name, "value": each.shown_value} for each in self.overrides
            ],
        }


def compare_config_with_inventory(runtime: Runtime, unreachable: Sequence[str] = ()) -> ConfigComparison:
    """Read the configuration from the hosts. Raises `NotConverged` without a primary, whose view is authoritative."""
    context = runtime.context
    ports = context.inventory.ports
    names = context.db_names
    node = NodeFact(ports.patroni)
    config = ConfigFact(ports.patroni)
    server = SettingsFact(context.superuser_login())
    reachable = [name for name in names if name not in unreachable]
    overridden = overrides_fact(context)
    queries = (node, config, server, overridden, *sizing_facts(context))
    facts = runtime.refresh_facts(dict.fromkeys(reachable, queries))
    try:
        leader = primary_from_facts(facts, node, reachable)
        present = facts.get(config, leader)
    except NotKnown as silence:
        raise NotConverged(
            f"could not read the configuration: {silence.reason}", hint="kbpg diagnose"
        ) from silence
    unknown = ""
    desired: Mapping[str, Any] = {key: value for key, value in present.items() if key not in UNMANAGED_KEYS}
    try:
        desired = desired_configuration(context, facts, present)
    except NotKnown as silence:
        unknown = silence.reason
    pending, unresponsive = _pending_restart_parameters(facts, node, server, names)
    rows = build_setting_rows(present, desired)
    limit = (facts.get_or_none(server, leader) or {}).get("temp_file_limit")
    if limit and limit.file.endswith("postgresql.base.conf"):  # from initdb, see services/temp_files.py
        rows.append(SettingRow(limit.name, limit.shown, None, left_alone=True))
    overrides = [
        each for name in reachable for each in parse_overrides(name, facts.get_or_none(overridden, name))
    ]
    return ConfigComparison(leader, rows, unknown, pending, unresponsive, overrides)


def build_setting_rows(present: Mapping[str, Any], desired: Mapping[str, Any]) -> list[SettingRow]:
    """Return every actual or desired setting: timers and modes first, then PostgreSQL's, by name."""
    have = flatten_config({key: value for key, value in present.items() if key not in UNMANAGED_KEYS})
    want = flatten_config(desired)
    keys = sorted({*have, *want}, key=lambda key: (key.count("."), key))
    found = [SettingRow(key, have.get(key), want.get(key)) for key in keys]
    others = flatten_config({key: value for key, value in present.items() if key in UNMANAGED_KEYS})
    return found + [SettingRow(key, value, None, left_alone=True) for key, value in sorted(others.items())]


def _pending_restart_parameters(
    facts: Facts, node: NodeFact, server: SettingsFact, names: Sequence[str]
) -> tuple[dict[str, list[str]], dict[str, str]]:
    """Return the parameters pending a restart on each node, and the errors of nodes that could not be queried."""
    pending: dict[str, list[str]] = {}
    unresponsive: dict[str, str] = {}
    for name in names:
        try:
            settings = facts.get(server, name)
            found = [each.name for each in settings.values() if each.pending_restart]
            pending[name] = found or (
                ["reported by Patroni"] if facts.get(node, name).pending_restart else []
            )
        except NotKnown as silence:
            unresponsive[name] = silence.reason
    return pending, unresponsive
