"""`kbpg upgrade`: split the db hosts into a cluster of each major version, cut over, and unite them again.

Both clusters share the DCS, in different namespaces. Each follows the other by logical replication, and one of them
is fenced, so a cutover is the same in both directions. See docs/adr/0031-major-upgrades.md.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime

from kbpg.capabilities.backup.operations import backups
from kbpg.capabilities.cdc.slot_operations import create_slot, drop_slot, read_slots, register_slot
from kbpg.capabilities.cdc.slots import NOT_CREATED_YET, PermanentSlot, is_upgrade_slot
from kbpg.capabilities.migration.operations import cutover, nodes, recovery, routes, settings
from kbpg.capabilities.migration.operations import standby as standby_site
from kbpg.capabilities.migration.operations.cutover import Waits
from kbpg.capabilities.migration.operations.settings import new_side, present_side
from kbpg.capabilities.migration.operations.sides import (
    Sides,
    apply_stages,
    await_configuration,
    await_primary,
)
from kbpg.capabilities.migration.operations.standby_state import Standby
from kbpg.capabilities.migration.services import agent
from kbpg.capabilities.migration.services.protection import replica_only_hosts
from kbpg.capabilities.migration.services.state import (
    AWAITING_STANDBY,
    FINISHING,
    PREPARING,
    SOURCE,
    UNDOING,
    Side,
    Upgrade,
    UpgradePhase,
)
from kbpg.cluster.clone_size import read_data_size
from kbpg.cluster.replica_drain import draining_replica
from kbpg.cluster.replicas import find_primary, list_switchover_candidates
from kbpg.cluster.session_rule import await_or_cut_transactions, require_short_transactions
from kbpg.cluster.single_copy import allow_single_copy
from kbpg.cluster.switchover import is_standby_leader
from kbpg.common.errors import HostError, KbpgError, LongTransactions, NotConverged, Refused, UsageError
from kbpg.common.meter import Meter, StallTimer
from kbpg.engine.model import STOPS_PRIMARY, Runtime
from kbpg.on_host.migration.messages import (
    Analyze,
    CleanUp,
    CloseCluster,
    IsOpen,
    OpenCluster,
    Publish,
    ReadSystemIdentifier,
    Resync,
    StopFollowing,
)
from kbpg.operations.consensus import store_operations
from kbpg.services.patroni import ConfigFact
from kbpg.services.sql_facts import RowsFact

REPLAY_STALL_TIMEOUT = 600.0


def plan_upgrade(runtime: Runtime, standby: Standby | None, major: int, *, in_place: bool) -> Upgrade:
    """Return the first state of an upgrade to this version. Raises `UsageError`, `Refused`."""
    old = present_side(runtime.context)
    if major <= old.major:
        raise UsageError(f"--to: expected a version after {old.major}, which the inventory has, got {major}")
    if in_place or not runtime.context.inventory.has_failover:
        _require_one_site_of_voters(runtime)
    if not in_place and not runtime.context.inventory.has_failover:
        raise Refused(
            "a live upgrade needs a replica that can become the primary, but there is only one voter",
            hint="add --in-place",
        )
    stamp = f"{datetime.now(UTC):%Y%m%d%H%M%S}"
    new = new_side(old, major, stamp)
    size = read_data_size(runtime, find_primary(runtime))
    state = Upgrade(stamp, in_place, old, new, old.major, size=size, role=SOURCE if standby else None)
    _require_valid_settings(runtime, new)
    if standby:
        _require_valid_settings(standby.runtime, standby.first_state(state).new)
    return state


def _require_one_site_of_voters(runtime: Runtime) -> None:
    if runtime.context.inventory.site:
        raise Refused(
            "cannot upgrade in place with a second site, and a live upgrade needs three voters at the source",
            hint="remove the standby (docs/sites.md#remove-the-standby), and add it again afterwards",
        )
    runtime.context.topology.require_only_voters("upgrade in place")


def _require_valid_settings(runtime: Runtime, new: Side) -> None:
    store_operations(runtime).require_namespace_access(str(new.namespace))
    settings.inventory_edit(runtime.context, new)


def choose_first_host(runtime: Runtime, *, in_place: bool) -> str:
    """Return the host whose data is converted. Commits would wait for a replica that is the only synchronous one."""
    primary = find_primary(runtime)
    if in_place:
        return primary
    return min(
        list_switchover_candidates(runtime, primary), key=lambda each: (each.sync == "sync", each.name)
    ).name


# --- Start ---


def _create_slot(runtime: Runtime, database: str, name: str) -> None:
    slot = PermanentSlot(name, database, "pgoutput", None)
    register_slot(runtime, read_slots(runtime), slot, NOT_CREATED_YET)
    create_slot(runtime, slot)


def _create_slots(sides: Sides, major: int) -> None:
    for database, name in sides.state.slots(major).items():
        _create_slot(sides.runtime(major), database, name)


def _await_replay(runtime: Runtime, replica: str) -> None:
    """Wait until the replica has everything that was committed before the slots were created."""
    primary = find_primary(runtime)
    login = runtime.context.superuser_login()
    written = RowsFact(login, "flushed", "select (pg_current_wal_flush_lsn() - '0/0')::bigint", live=True)
    replayed = RowsFact(login, "replayed", "select (pg_last_wal_replay_lsn() - '0/0')::bigint", live=True)
    rows = runtime.read(written, primary)
    if not rows:
        raise NotConverged(f"could not read the WAL position of {primary}", hint="kbpg diagnose")
    target_lsn = rows[0][0]
    stall = StallTimer(REPLAY_STALL_TIMEOUT)
    meter = Meter(f"{replica} is catching up", runtime.report)
    for _ in runtime.poll(each=[replica], over=stall.expired):
        if rows := runtime.read(replayed, replica):
            replayed_lsn = rows[0][0] or 0
            if replayed_lsn >= target_lsn:
                return
            stall.observe(replayed_lsn)
            meter.update(target_lsn - replayed_lsn)
    raise NotConverged(f"{replica} has replayed no WAL for {stall.seconds:.0f} s", hint="kbpg status")


def _update_monitoring(sides: Sides) -> None:
    """Let Prometheus scrape only the nodes that serve clients, so that it does not report two primaries."""
    if sides.serving.context.inventory.monitoring:
        apply_stages(sides.serving, 8)


def _build_follower(sides: Sides, first: str) -> None:
    old = sides.state.old.major
    new = sides.state.new.major
    await_or_cut_transactions(sides.serving)  # a new slot waits for all of them
    sides.begin(UpgradePhase.PUBLISH)
    sides.record(databases=tuple(sides.call(old, Publish(sides.server))))
    sides.begin(UpgradePhase.CREATE_SLOTS)
    _create_slots(sides, old)
    runtime = sides.serving
    config = ConfigFact(sides.serving.context.inventory.ports.patroni)
    settings = runtime.refresh_facts({first: (config,)}).require(config, first)
    _await_replay(runtime, first)
    nodes.require_quorum_without(runtime, first)
    if find_primary(runtime) == first:
        raise Refused(f"{first} has become the primary", hint="run the same command again")
    sides.record(sides.state.with_host(first, new))
    _update_monitoring(sides)
    sides.begin(UpgradePhase.CONVERT_REPLICA, host=first)
    convert = nodes.prepare_conversion(runtime, sides.other, first, settings, replica=True)
    with draining_replica(runtime, first):
        position = convert()
    nodes.end_conversion(sides.other, first)
    nodes.start_node(sides.other, first)
    await_configuration(sides.other)
    sides.begin(UpgradePhase.SUBSCRIBE)
    sides.subscribe(new, position)
    _create_slots(sides, new)
    sides.subscribe(old)
    sides.begin(UpgradePhase.ANALYZE, host=first)
    sides.call(new, Analyze(sides.server))
    _add_hosts_to_new_cluster(sides, leave=(len(sides.inventory.topology.voters) + 1) // 2)


def _add_hosts_to_new_cluster(sides: Sides, *, leave: int) -> None:
    """Move replicas of the old cluster until it has `leave` voters."""
    state = sides.state
    for name in state.new.hosts[1:]:  # its clone may have been interrupted
        nodes.move_host(sides, name, state.new.major)
    while len(sides.state.old.voters(sides.inventory)) > leave:
        old = sides.runtime(state.old.major)
        voters = old.context.topology.voters
        kept = voters[-1] if state.in_place else await_primary(old)
        if len(voters) == 2:
            allow_single_copy(old, kept)
        nodes.move_host(sides, next(name for name in voters if name != kept), state.new.major)


@contextmanager
def _rolled_back_on_error(sides: Sides) -> Iterator[None]:
    try:
        yield
    except KbpgError as error:
        if sides.state.phase == PREPARING:
            sides.report(f"rolling back: {error.message}")
            try:
                undo(sides)
            except KbpgError as problem:
                sides.report(
                    f"could not roll back: {problem.message}; once that is fixed, run kbpg upgrade undo"
                )
            else:
                sides.report("the upgrade was rolled back")
        raise


def start(sides: Sides, first: str) -> Waits:
    """Create the new cluster. In place, this includes the cutover. Raises `KbpgError`."""
    with _rolled_back_on_error(sides):
        sides.begin(UpgradePhase.PREPARE)
        runtime = sides.serving
        sides.record(old_identifier=sides.call(sides.state.old.major, ReadSystemIdentifier(sides.server)))
        apply_stages(runtime, 3)
        if sides.standby:
            standby_site.prepare(sides, sides.standby)
        keepers = [host.name] if (host := runtime.context.inventory.repository_host) else []
        nodes.install_image(sides.other, list(dict.fromkeys([*runtime.context.db_names, *keepers])))
        if sides.state.in_place:
            return cutover.upgrade_in_place(sides)
        content = agent.password_file(runtime.context.credentials.superuser_password)
        agent.write_private_file(
            runtime.context,
            [runtime.hosts[name] for name in runtime.context.db_names],
            agent.UPGRADE_PASSWORD_FILE,
            content,
        )
        _build_follower(sides, first)
        sides.begin(UpgradePhase.FOLLOW)
    _update_monitoring(sides)
    return {}


def complete_cutover(sides: Sides) -> None:
    """Give the new primary its replicas, and move the services that follow the primary to it. Safe to repeat."""
    if sides.state.in_place:  # clients are already running queries without them
        sides.report("collecting statistics")
        sides.call(sides.state.new.major, Analyze(sides.server))
        await_configuration(sides.serving)
    _update_monitoring(sides)
    _add_hosts_to_new_cluster(sides, leave=1)
    for host in replica_only_hosts(sides.inventory):
        if host.name in sides.state.old.hosts:
            nodes.move_host(sides, host.name, sides.state.new.major)
    sides.begin(UpgradePhase.UPDATE_SERVICES)
    for step in (2, 3, 7, 8, 9):
        apply_stages(sides.serving, step)
    if sides.standby:
        standby_site.confirm_cutover(sides, sides.standby)


def _replace_lost_slots(sides: Sides) -> None:
    runtime = sides.serving
    found = read_slots(runtime)
    for database, name in sides.state.slots(sides.state.serving).items():
        if not found.on_primary.has_valid(name):
            if name in found.permanent or name in found.on_primary.slots:
                drop_slot(runtime, name, disconnect=True)
            _create_slot(runtime, database, name)


def resync(sides: Sides) -> None:
    """Make the other cluster equal to the serving one, and let it follow again. Safe to repeat."""
    sides.begin(UpgradePhase.STOP_FOLLOWING)
    recovery.ensure_other_primary(sides)
    sides.update_subscriptions()
    sides.call_for_both(StopFollowing(sides.link))
    _replace_lost_slots(sides)
    sides.begin(UpgradePhase.RESYNC, major=sides.state.other_side.major)
    sides.call_for_both(Resync(sides.link))
    cutover.verify(sides)


# --- End ---


def _require_backup(runtime: Runtime) -> None:
    """Take a backup of the new version, unless it has a usable one. Raises `Refused` if its data is corrupt."""
    if not runtime.context.inventory.backup:
        return
    if any(each.usable for each in backups.read_repository_contents(runtime).own.backups):
        return
    runtime.report("taking a full backup of the new version")
    backup, corrupt = backups.back_up(runtime, lambda phase, percent: None, full=True)
    if not backup.usable:
        raise Refused(
            "cannot finish the upgrade: the backup of the new version found corrupt pages",
            detail=corrupt,
            hint="repair them first: docs/emergencies.md#checksum-failure",
        )


def finish(sides: Sides) -> None:
    """Convert the remaining hosts, which removes the old cluster's data. Safe to repeat. Raises `KbpgError`."""
    state = sides.state
    if state.serving != state.new.major:
        raise Refused(
            f"PostgreSQL {state.new.major} does not serve clients",
            hint=f"run kbpg upgrade --to {state.new.major} first, or kbpg upgrade undo",
        )
    if state.phase == AWAITING_STANDBY:
        _update_services(sides)
        return
    _require_backup(sides.serving)
    if state.phase != FINISHING and not state.in_place:
        with suppress(KbpgError):  # the new cluster has these commits too
            backups.check_wal_archiving(sides.other)
    edit = settings.inventory_edit(sides.serving.context, state.new)
    sides.begin(UpgradePhase.FINISH)
    edit.write()
    if state.old_identifier and sides.serving.context.inventory.backup:
        try:
            backups.record_predecessor(sides.serving, state.old_identifier)
        except HostError as error:
            sides.report(f"warning: the old version's backups will not expire: {error.message}")
    if not sides.inventory.has_failover:
        nodes.remove_previous_data(sides.serving, state.new.hosts[0])
    _unite(sides)


def undo(sides: Sides, *, force: bool = False) -> tuple[Runtime, Waits]:
    """Return to the old version on all hosts; with `force`, even if that loses commits. Raises `KbpgError`.

    The result has the runtime of the whole cluster.
    """
    state = sides.state
    waits = Waits()
    if state.phase == FINISHING or (state.phase == AWAITING_STANDBY and state.serving == state.new.major):
        raise Refused("the old cluster is being removed", hint="run kbpg upgrade finish")
    if state.phase == AWAITING_STANDBY:
        return _update_services(sides), waits
    if state.phase not in (PREPARING, UNDOING) and (
        force or (state.in_place and state.serving == state.new.major)
    ):
        _abandon_new_cluster(sides)
    elif state.serving == state.new.major:
        require_short_transactions(sides.serving, STOPS_PRIMARY)
        with _suggesting_force():
            cutover.verify(sides)
            waits = cutover.cut_over(sides)
        sides.report(
            f"PostgreSQL {state.old.major} serves clients; if the rest fails, run kbpg upgrade undo again"
        )
    if sides.state.lossy:
        _open_old_cluster(sides)
    sides.begin(UpgradePhase.UNDO)
    return _unite(sides), waits


@contextmanager
def _suggesting_force() -> Iterator[None]:
    try:
        yield
    except LongTransactions:
        raise
    except KbpgError as error:
        other = "kbpg upgrade undo --force returns without the changes that the old cluster lacks"
        error.hint = f"{error.hint}; {other}" if error.hint else other
        raise


def _abandon_new_cluster(sides: Sides) -> None:
    state = sides.state
    with suppress(Refused, HostError):  # no proxy will route to it when it comes back
        sides.call(state.new.major, CloseCluster(sides.server))
    if not state.old.voters(sides.inventory):
        state = state.with_host(state.new.hosts[0], state.old.major)
    sides.begin(UpgradePhase.ABANDON, replace(state, serving=state.old.major, lossy=True, rows_compared=None))


def _open_old_cluster(sides: Sides) -> None:
    if not sides.inventory.has_failover:
        nodes.return_to_previous_data(sides.serving, sides.inventory.first_db.name, sides.state.stamp)
    if sides.state.in_place:
        cutover.resume_old_cluster(sides)
    elif not sides.call(sides.state.serving, IsOpen(sides.server)):
        sides.call(sides.state.serving, OpenCluster(sides.server, skip_sequence_values=True))
    routes.route_to(sides, sides.state.serving, await_primary(sides.serving))


def _drop_slots(runtime: Runtime) -> None:
    found = read_slots(runtime)
    for name in {*found.permanent, *found.on_primary.slots}:
        if is_upgrade_slot(name):
            drop_slot(runtime, name, disconnect=True)


def _unite(sides: Sides) -> Runtime:
    """Make every host a node of the serving cluster, and remove all traces of the upgrade."""
    state, runtime = sides.state, sides.serving
    if not state.in_place:
        if sides.standby and is_standby_leader(runtime, await_primary(runtime)):
            standby_site.clean_up_after_promotion(runtime, sides.standby)
        else:
            sides.call(state.serving, CleanUp(sides.server))
        _drop_slots(runtime)
    # Without a primary, any of them may have the latest data. That of the only voter has been kept already
    newest = state.other_side.hosts if sides.inventory.has_failover else ()
    with suppress(Refused):
        newest = (find_primary(sides.other),)
    moved = sorted(
        state.other_side.hosts,
        key=lambda each: (sides.inventory.topology.is_replica_only(each), each in newest),
    )
    names = [*state.serving_side.hosts, *moved]
    with suppress(
        Refused
    ):  # a container from an earlier kbpg is replaced, which needs a replica to take over
        primary = find_primary(runtime)
        names.sort(key=lambda each: each == primary)
    for name in names:
        nodes.move_host(sides, name, state.serving, keep_data=state.lossy and name in newest)
    agent.remove_private_files(
        runtime.context,
        [runtime.hosts[host.name] for host in runtime.context.inventory.db],
        agent.UPGRADE_PASSWORD_FILE,
    )
    if sides.standby:
        sides.begin(UpgradePhase.AWAIT_STANDBY)
    else:
        sides.remove_state()
    return _update_services(sides)


def _update_services(sides: Sides) -> Runtime:
    """Apply the steps to the whole cluster, and then let a standby site follow it."""
    sides.begin(UpgradePhase.UNITE)
    for step in (2, 3, 5, 7, 8, 9):
        apply_stages(sides.united, step)
    if sides.standby:
        standby_site.end(sides, sides.standby)
        sides.remove_state()
    return sides.united
