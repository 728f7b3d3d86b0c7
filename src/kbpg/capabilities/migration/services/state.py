"""The state files of an upgrade and of an import, and the context of each of an upgrade's two clusters."""

import json
import re
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, field, replace

from kbpg.common.errors import Refused
from kbpg.common.phases import Begins, Phase, RecordedProgress
from kbpg.engine.context import Context, SiblingCluster
from kbpg.engine.facts import Facts
from kbpg.engine.model import Runtime
from kbpg.inventory.model import Inventory
from kbpg.on_host.migration import FENCED, UPGRADE
from kbpg.services.hooks import ServiceHooks
from kbpg.services.sql_facts import RowsFact
from kbpg.services.state_file import IMPORT_STATE, UPGRADE_STATE, StateFile, is_plain_name, newest_of

PREPARING, RUNNING, CUTTING_OVER, FINISHING, UNDOING = (
    "preparing",
    "running",
    "cutting over",
    "finishing",
    "undoing",
)
"""The phases of an upgrade. While it is `RUNNING`, either cluster may be the one that serves clients."""
AWAITING_STANDBY = "waiting for the standby site"
"""The last phase at the source, whose hosts are one cluster again."""
SOURCE, STANDBY = "source", "standby"
"""The roles that two sites had when the upgrade began."""
COPYING, FOLLOWING, ABORTING = "copying", "following", "aborting"
"""The phases of an import, with `CUTTING_OVER` and `FINISHING`."""


class UpgradePhase(Phase):
    """An upgrade that is interrupted while `PREPARING` is rolled back, and starts over."""

    PREPARE = Begins(recorded=PREPARING)
    PUBLISH = Begins("blocking DDL, and publishing all tables")
    CREATE_SLOTS = Begins()
    CONVERT_REPLICA = Begins("{host}: converting its data with pg_upgrade")
    SUBSCRIBE = Begins()
    ANALYZE = Begins("{host}: collecting statistics")
    FOLLOW = Begins(recorded=RUNNING)
    STOP_FOLLOWING = Begins()  # only with kbpg upgrade resync, like the next
    RESYNC = Begins("copying the rows that differ to PostgreSQL {major}")
    VERIFY = Begins("waiting for the other cluster to catch up, and comparing both")
    CUT_OVER = Begins(recorded=CUTTING_OVER)
    CLOSE_SOURCE = Begins()
    DRAIN = Begins()
    CONVERT_PRIMARY = Begins()  # only in place, like the next
    START_PRIMARY = Begins("pg_upgrade finished {seconds:.1f} s after the pause began")
    SERVE = Begins(recorded=RUNNING)
    REMOVE_DATA = Begins("{host}: cloning the PostgreSQL {major} cluster")
    CLONE = Begins()
    UPDATE_SERVICES = Begins()
    FINISH = Begins(recorded=FINISHING)
    ABANDON = Begins(recorded=UNDOING)
    UNDO = Begins(recorded=UNDOING)
    AWAIT_STANDBY = Begins(recorded=AWAITING_STANDBY)  # only with a standby site, like the last two
    UNITE = Begins()
    EMPTY_STANDBY = Begins("{host}: removing the data of PostgreSQL {major}")
    CLONE_STANDBY = Begins("site {name}: cloning the PostgreSQL {major} cluster")


class ImportPhase(Phase):
    """An import can be aborted before `REPLACE_TARGET`."""

    STORE_CREDENTIALS = Begins()
    COPY = Begins()
    FOLLOW = Begins(recorded=FOLLOWING)
    VERIFY = Begins()
    CLOSE_SOURCE = Begins(recorded=CUTTING_OVER)
    COMMIT = Begins()
    REPLACE_TARGET = Begins(recorded=FINISHING)
    GRANT = Begins()
    ABORT = Begins(recorded=ABORTING)
    CLEAN_SOURCE = Begins()
    REMOVE_CREDENTIALS = Begins()


@dataclass(frozen=True)
class Side:
    """The cluster of one major version. `namespace` and `base_image` are its values for those inventory keys."""

    major: int
    namespace: str | None
    base_image: str | None
    hosts: tuple[str, ...]

    def voters(self, inventory: Inventory) -> list[str]:
        return [name for name in self.hosts if not inventory.topology.is_replica_only(name)]


@dataclass(frozen=True)
class Upgrade:
    """`serving` is the major version that accepts writes; during a cutover, the one that did before it.

    `verified` is the seal of the last verification, and `rows_compared` whether it included checksums. `lossy` is
    set once the other cluster may have commits that the serving one lacks. `old_identifier` is the old cluster's
    system identifier, and `size` its size in bytes. The file with the highest `serial` is the current one.

    `role` is None without a second site. A `STANDBY` has a copy of the source's `serving` and `phase`, with its own
    settings and no hosts in the sides: all of them keep the old version until the end.
    """

    stamp: str
    in_place: bool
    old: Side
    new: Side
    serving: int
    phase: str = PREPARING
    databases: tuple[str, ...] = ()
    verified: str = ""
    lossy: bool = False
    serial: int = 0
    rows_compared: bool | None = None
    old_identifier: str = ""
    size: int = 0
    role: str | None = None

    @property
    def may_have_cut_over(self) -> bool:
        """Whether the new version may have accepted writes, so that a copy of the old one is outdated."""
        return self.serving == self.new.major or self.phase == CUTTING_OVER

    @property
    def ending_subcommand(self) -> str:
        """The subcommand that ends the upgrade on the version that serves clients."""
        return "finish" if self.serving == self.new.major else "undo"

    @property
    def serving_side(self) -> Side:
        return self.side(self.serving)

    @property
    def other_side(self) -> Side:
        return self.new if self.serving == self.old.major else self.old

    def describe_takeover(self) -> str:
        """Return the risk of opening the serving version without a cutover."""
        return (
            f"possible data loss: PostgreSQL {self.serving} lacks the commits that it had not received from "
            f"{self.other_side.major} and all changes to roles there, and sequences that belong to no column may "
            f"repeat values; the hosts of {self.other_side.major} must stay off"
        )

    def side(self, major: int) -> Side:
        return self.old if major == self.old.major else self.new

    def slots(self, major: int) -> dict[str, str]:
        """Return the slot for each database on the cluster of this version."""
        return {
            name: f"{UPGRADE}_{self.stamp}_{major}_{number}" for number, name in enumerate(self.databases)
        }

    def with_host(self, host: str, major: int) -> Upgrade:
        def assign(side: Side) -> Side:
            others = tuple(name for name in side.hosts if name != host)
            return replace(side, hosts=(*others, host) if side.major == major else others)

        return replace(self, old=assign(self.old), new=assign(self.new))


@dataclass(frozen=True)
class Import:
    """An import into `database`. `source` has libpq's parameters, without the password.

    `size` is the source's in bytes, and `read_only` its default_transaction_read_only before the import. `reopen`
    is whether an abort must restore that.
    """

    stamp: str
    database: str
    offline: bool
    size: int
    read_only: str | None
    source: dict[str, str] = field(default_factory=dict)
    phase: str = COPYING
    verified: str = ""
    reopen: bool = False
    serial: int = 0
    rows_compared: bool | None = None
    keep_roles: bool = False

    @property
    def source_name(self) -> str:
        return f"{self.source['host']}:{self.source.get('port', '5432')}/{self.source['dbname']}"


def _newest[State: Upgrade | Import](
    file: StateFile, parse: Callable[[str], State], context: Context, facts: Facts
) -> State | None:
    names = [host.name for host in context.inventory.db]
    return newest_of(file.copies(context, facts, names, parse).values())


def _validate(names: Iterable[object], numbers: Iterable[object]) -> None:
    if not all(map(is_plain_name, names)) or not all(isinstance(each, int) for each in numbers):
        raise ValueError("invalid name or number")


def _parse_upgrade(text: str) -> Upgrade:
    found = json.loads(text)
    sides = {key: Side(**{**found[key], "hosts": tuple(found[key]["hosts"])}) for key in ("old", "new")}
    state = Upgrade(**{**found, **sides, "databases": tuple(found["databases"])})
    _validate([state.stamp], [state.serial, state.serving])
    for side in sides.values():
        _validate(filter(None, (side.namespace, *side.hosts)), [side.major])
    return state


def _parse_import(text: str) -> Import:
    state = Import(**json.loads(text))
    _validate([state.stamp], [state.serial])
    return state


def _with_declared_images(state: Upgrade, declared: str | None) -> Upgrade:
    """The controller builds from the base images, so they follow from the inventory, whatever a host records."""

    def with_image(side: Side) -> Side:
        version = rf"(?<=pg)({state.old.major}|{state.new.major})(?!\d)"
        image, count = re.subn(version, str(side.major), declared or "")
        return replace(side, base_image=image if count and "@" not in image else None)

    return replace(state, old=with_image(state.old), new=with_image(state.new))


def find_upgrade(context: Context, facts: Facts) -> Upgrade | None:
    """Return the upgrade in progress, from facts that include `UPGRADE_STATE`."""
    found = _newest(UPGRADE_STATE, _parse_upgrade, context, facts)
    if found is None:
        return None
    concerns_only_the_other_site = found.role == STANDBY or found.phase == AWAITING_STANDBY
    if concerns_only_the_other_site and not context.inventory.site:
        return None
    return _with_declared_images(found, context.declared.build.images.pgvector)


def find_import(context: Context, facts: Facts) -> Import | None:
    return _newest(IMPORT_STATE, _parse_import, context, facts)


def read_state_files(runtime: Runtime) -> Facts:
    files = (UPGRADE_STATE.fact(runtime.context), IMPORT_STATE.fact(runtime.context))
    return runtime.refresh_facts(
        {host.name: files for host in runtime.context.inventory.db if host.name in runtime.hosts}
    )


def read_upgrade(runtime: Runtime) -> Upgrade | None:
    return find_upgrade(runtime.context, read_state_files(runtime))


def read_import(runtime: Runtime) -> Import | None:
    return find_import(runtime.context, read_state_files(runtime))


class MigrationProgress[State: Upgrade | Import](RecordedProgress[State]):
    """Recording raises `HostError` unless a majority of the voters has the new state."""

    def __init__(self, runtime: Runtime, file: StateFile, state: State) -> None:
        super().__init__(state, self._save_on_majority, runtime.report)
        self.report = runtime.report
        self._runtime = runtime
        self._file = file
        self._names = [host.name for host in runtime.context.inventory.db]

    def _save_on_majority(self, state: State) -> State:
        state = replace(state, serial=self.state.serial + 1)
        errors = self._file.save(self._runtime, self._names, asdict(state), optional=self._names)
        voters = self._runtime.context.inventory.topology.voters
        missed = [error for error in errors if error.host in voters]
        if 2 * len(missed) >= len(voters):
            raise missed[0]
        return state

    def remove_state(self) -> None:
        self._file.clear(self._runtime, self._names)


def side_inventory(context: Context, side: Side) -> Inventory:
    """Return the inventory as it would be for this cluster alone."""
    inventory = context.declared
    images = inventory.build.images.model_copy(update={"pgvector": side.base_image})
    return inventory.model_copy(
        update={
            "consensus": context.inventory.consensus,
            "versions": inventory.versions.model_copy(update={"postgresql": side.major}),
            "cluster": inventory.cluster.model_copy(update={"namespace": side.namespace}),
            "build": inventory.build.model_copy(update={"images": images}),
        }
    )


def side_context(context: Context, upgrade: Upgrade, major: int) -> Context:
    """Return the context in which only the cluster of this version is visible. Raises `Refused`."""
    side = upgrade.side(major)
    other = upgrade.new if major == upgrade.old.major else upgrade.old
    names = {host.name for host in context.inventory.db}
    if names != (begun := {*upgrade.old.hosts, *upgrade.new.hosts}):
        raise Refused(
            "the db hosts in the inventory have changed during an upgrade",
            hint=f"list {', '.join(sorted(begun))} again, until kbpg upgrade finish or kbpg upgrade undo",
        )
    inventory = side_inventory(context, side)
    sibling = SiblingCluster(frozenset(names - set(side.hosts)), other.major, upgrade.serving == other.major)
    return replace(context.with_effective_inventory(inventory), sibling=sibling)


def standby_context(context: Context, upgrade: Upgrade) -> Context:
    """Return the context of a standby site, whose proxies route to the version that serves clients at the source."""
    sibling = SiblingCluster(frozenset(), upgrade.new.major, upgrade.serving == upgrade.new.major)
    return replace(context.with_effective_inventory(side_inventory(context, upgrade.old)), sibling=sibling)


def united_context(context: Context, side: Side) -> Context:
    """Return the context in which all db hosts belong to this cluster."""
    return replace(context, inventory=side_inventory(context, side), sibling=None)


def open_version_fact(context: Context) -> RowsFact:
    """Return the fact that has a row with the node's major version if it is a primary that admits clients."""
    query = f"""
select current_setting('server_version_num')::int / 10000 where not pg_is_in_recovery() and not exists (
  select from pg_catalog.pg_db_role_setting, unnest(setconfig) entry where starts_with(entry, '{FENCED}='))
"""  # noqa: S608 (a constant)
    return RowsFact(context.superuser_login(), "open version", query, live=True)


def _with_outcome_of_cutover(context: Context, upgrade: Upgrade, facts: Facts) -> Upgrade:
    """A cutover completes without kbpg, and then nothing has recorded that."""
    target = upgrade.other_side
    fact = open_version_fact(context)
    versions = [row[0] for name in target.hosts for row in facts.get_or_none(fact, name) or ()]
    return replace(upgrade, serving=target.major) if target.major in versions else upgrade


def serving_context(context: Context, facts: Facts) -> Context:
    """Return the context of the cluster that serves clients, if the facts show an upgrade in progress.

    During a cutover that is the one from before it, unless the facts include `open_version_fact`.
    """
    upgrade = find_upgrade(context, facts)
    if upgrade is None or upgrade.phase == AWAITING_STANDBY:
        return context
    if upgrade.role == STANDBY:
        return standby_context(context, upgrade)
    if upgrade.phase == CUTTING_OVER:
        upgrade = _with_outcome_of_cutover(context, upgrade, facts)
    return side_context(context, upgrade, upgrade.serving)


def observed_upgrade(context: Context, facts: Facts) -> Upgrade | None:
    """Return the upgrade in progress, with the version that `serving_context` has found to serve clients."""
    upgrade = find_upgrade(context, facts)
    return replace(upgrade, serving=context.serving_major) if upgrade and context.sibling else upgrade


HOOKS = ServiceHooks(serving_context=serving_context)
