"""`kbpg restore`: point-in-time recovery, partial restores, disaster recovery and clones."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg.capabilities.backup.cli.backup import progress_callback
from kbpg.capabilities.backup.cli.put_back import format_transaction
from kbpg.capabilities.backup.cli.recovery_target import RepositoryTime, parse_repository_time, parse_target
from kbpg.capabilities.backup.operations import backups, delayed_replica, restore, restore_copy, restore_undo
from kbpg.capabilities.backup.operations.restore import CutoverResult
from kbpg.capabilities.backup.operations.restore_copy import CopyRequest, RestoredCopy
from kbpg.capabilities.backup.operations.restore_placement import CopyPlacement
from kbpg.capabilities.backup.operations.restore_rollback import COPY_KEPT, describe_kept_copy
from kbpg.capabilities.backup.resources.initial_restore import InitialData
from kbpg.capabilities.backup.services.agent import describe_recovery
from kbpg.capabilities.backup.steps.s07_backup import steps_with_initial_data
from kbpg.cli.applying.apply import apply_and_print
from kbpg.cli.applying.apply_run import ApplyRequest
from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_with_subcommands, defers_to_subcommand
from kbpg.cli.output import format_count
from kbpg.cli.session import read_context
from kbpg.cli.session_setup import open_command
from kbpg.cli.single_copy import format_single_copy_warning
from kbpg.common.errors import ConnectionLost, KbpgError, Refused, UsageError
from kbpg.common.local import format_kbpg_command
from kbpg.common.text import escape_unprintable
from kbpg.credentials.model import all_secrets
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.engine.needs import Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.inventory.load import load
from kbpg.on_host.backup.planner import Target
from kbpg.services.compat_backup_agent import NO_LARGE_OBJECTS_WARNING, NO_TRANSACTION_WARNING
from kbpg.services.layout import repository_path
from kbpg.steps.resources.ownership import repair_service_file_owners

app = command_with_subcommands()

RESTORE_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={Situation.UNREACHABLE_HOST, Situation.UPGRADE},
    effects={Effect.PAUSES_CLIENTS, Effect.REWINDS_DATA},
)
NEW_CLUSTER_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={
        Situation.UPGRADE,
        Situation.SUPERSEDED_SECRETS,
        Situation.OUTDATED_INVENTORY,
        Situation.UNCONFIRMED_CHANGE,
    },
    effects={Effect.RENEWS_CERTIFICATES, Effect.REBUILDS_CLUSTER},
)
"""It requires empty db hosts, and outdated files may be the only ones left."""
CLONE_NEEDS = NEW_CLUSTER_NEEDS.also_despite(Situation.MISSING_CREDENTIALS)


@app.callback()
@declares(RESTORE_NEEDS)
@declares(NEW_CLUSTER_NEEDS, when="--from-nothing")
@declares(CLONE_NEEDS, when="--from INVENTORY")
def restore_cluster(
    ctx: typer.Context,
    to: Annotated[
        str | None,
        typer.Option(
            "--to",
            metavar="WHEN",
            help="Recovery target: '2026-12-24 08:30' (UTC), 10m (ago), latest, a backup's name, lsn:0/5A000060, "
            "xid:7421 or name:RESTORE_POINT.",
        ),
    ] = None,
    exclusive: Annotated[
        bool, typer.Option("--exclusive", help="Stop just before an lsn: or xid: target, not after it.")
    ] = False,
    show: Annotated[
        str | None, typer.Option("--show", metavar="SQL", help="Run this query on the restored copy first.")
    ] = None,
    table: Annotated[
        str | None,
        typer.Option("--table", metavar="SCHEMA.TABLE", help="Restore one table into a new schema."),
    ] = None,
    schema: Annotated[
        str | None, typer.Option("--schema", metavar="SCHEMA", help="Restore one schema under a new name.")
    ] = None,
    database: Annotated[
        str | None,
        typer.Option(
            "--database",
            metavar="NAME",
            help="Restore one database under a new name. With --table or --schema: the database they are in.",
        ),
    ] = None,
    replica: Annotated[
        str,
        typer.Option(
            "--from-replica",
            metavar="HOST",
            show_default=False,
            help="With --table, --schema or --database: start from this delayed replica instead of a backup.",
        ),
    ] = "",
    from_nothing: Annotated[
        bool,
        typer.Option("--from-nothing", help="Disaster recovery: rebuild this cluster on empty db hosts."),
    ] = False,
    source: Annotated[
        Path | None,
        typer.Option(
            "--from", metavar="INVENTORY", help="Clone another cluster from its backups onto empty db hosts."
        ),
    ] = None,
    cluster: Annotated[
        str | None,
        typer.Option(
            "--cluster",
            metavar="ID",
            help="With --from-nothing or --from: the system identifier to restore, if several have backups.",
        ),
    ] = None,
    make_room: Annotated[
        bool,
        typer.Option("--make-room", help="If no disk has space for a copy, remove one replica's data first."),
    ] = False,
    allow_damaged: Annotated[
        bool, typer.Option("--allow-damaged", help="Also use backups with corrupt pages or damaged files.")
    ] = False,
    repository_time: RepositoryTime = None,
) -> None:
    """Restore the cluster's data, or part of it, from a backup to a point in time.

    A copy is restored while the cluster keeps serving; clients wait 3 to 4 seconds at the cutover. The replaced
    data is kept until kbpg restore discard. With --table, --schema or --database there is no cutover: that part is
    loaded into the live cluster under a new name.

    If the data is intact but the inventory and the credentials are lost, use kbpg recover.
    """
    if defers_to_subcommand(ctx):
        return
    options: Options = ctx.obj
    part = table or schema or ""
    new_cluster = from_nothing or source is not None
    if [bool(to) and not new_cluster, from_nothing, source is not None].count(True) != 1:
        raise UsageError(
            "expected one of --to WHEN, --from-nothing, --from INVENTORY, undo and discard",
            hint="kbpg backup list shows the recovery window",
        )
    if (part or database or show is not None or make_room) and new_cluster:
        raise UsageError(
            "--table, --schema, --database, --show and --make-room require --to WHEN on a live cluster"
        )
    if cluster and not new_cluster:
        raise UsageError("--cluster ID requires --from-nothing or --from")
    _validate_table_and_schema(table, schema)
    text = (to or "latest").strip()
    target = parse_target(text, exclusive=exclusive, allow_damaged=allow_damaged)
    target = replace(target, repository_time=parse_repository_time(repository_time))
    if repository_time and (replica or not (source or part or database)):
        # The restored cluster would continue an archive of which it has seen only an earlier state
        raise UsageError(
            "--repository-time requires --from, --table, --schema or --database, and excludes --from-replica",
            hint="to recover the whole cluster, restore it with a new repository: see docs/object-lock.md",
        )
    if replica:
        _validate_replica(options, replica, target, partial=bool(part or database))
    if new_cluster:
        raise typer.Exit(
            _build_cluster_from_backup(options, InitialData(text, target, cluster or ""), source)
        )
    with open_command(options, "restore", RESTORE_NEEDS) as (console, _, runtime):
        _prepare_live_cluster(runtime, cuts_over=not (part or database))
        where = database or (runtime.context.inventory.cluster.database if part else "")
        request = CopyRequest(text, target, where, part, replica)
        _restore_to_target(options, console, runtime, request, show, make_room=make_room)


@app.command("undo")
@declares(RESTORE_NEEDS)
def undo_restore(ctx: typer.Context) -> None:
    """Return to the data that the last restore replaced."""
    options: Options = ctx.obj
    with open_command(options, "restore", RESTORE_NEEDS) as (console, _, runtime):
        _prepare_live_cluster(runtime, cuts_over=True)
        console.log(format_single_copy_warning(runtime.context.inventory, "one host"))
        require_confirmation(options, console, "return to the data that the last restore replaced?")
        done = restore.cut_over(runtime, restore_undo.prepare_undo(runtime))
        _report_cutover(console, done, "the last restore is undone", {})


@app.command("discard")
@declares(RESTORE_NEEDS)
def discard_kept_data(ctx: typer.Context) -> None:
    """Remove the data kept for an undo, and any unused copy."""
    options: Options = ctx.obj
    with open_command(options, "restore", RESTORE_NEEDS) as (console, _, runtime):
        _prepare_live_cluster(runtime, cuts_over=False)
        if found := restore_undo.list_pre_restore_data(runtime):
            what = "; ".join(f"{len(stamps)} on {name}" for name, stamps in found.items())
            require_confirmation(
                options, console, f"remove the data that restores replaced ({what})? an undo needs it"
            )
        removed = restore_undo.discard_pre_restore_data(runtime)
        lines = [Line(f"{name}: removed {', '.join(each)}", Style.GOOD) for name, each in removed.items()]
        console.report({"removed": removed}, lines or [Line("no data is kept from a restore")])


def _prepare_live_cluster(runtime: Runtime, *, cuts_over: bool) -> None:
    """Raises `Refused` if the command `cuts_over` and a host is unreachable."""
    backups.require_backups(runtime)
    missing = [host.name for host in runtime.context.inventory.hosts if host.name not in runtime.hosts]
    if missing and cuts_over:
        raise Refused(f"cannot restore while {', '.join(missing)} is unreachable", hint="kbpg diagnose")
    repair_service_file_owners(runtime)


def _validate_replica(options: Options, replica: str, target: Target, *, partial: bool) -> None:
    if not partial:
        raise UsageError("--from-replica requires --table, --schema or --database")
    if target.kind == "backup":
        raise UsageError("--from-replica uses no backup: give --to a time, lsn:, xid: or name:")
    delayed_replica.require_delayed(load(options.inventory_path), replica)


def _validate_table_and_schema(table: str | None, schema: str | None) -> None:
    if table and schema:
        raise UsageError("--table and --schema cannot be combined")
    if table and "." not in table:
        raise UsageError(f"--table: expected SCHEMA.TABLE, got {table}", hint=f"such as public.{table}")
    if table and '"' not in table and table.count(".") > 1:
        database, _, inside = table.partition(".")
        raise UsageError(
            f"--table: expected SCHEMA.TABLE, got {table}", hint=f"--database {database} --table {inside}"
        )


def _build_cluster_from_backup(options: Options, initial: InitialData, source: Path | None) -> int:
    """Install the cluster on empty hosts with restored data, and return the exit code."""
    context, _ = read_context(options, credentials_exist=source is None)
    if context.inventory.backup is None:
        hint = "a clone needs a repository of its own" if source else "add the lost cluster's repository"
        raise UsageError("the inventory has no `backup:`", hint=hint)
    if source:
        other, _ = read_context(
            Options(chosen=source, capabilities=options.capabilities), credentials_exist=True
        )
        _validate_clone_inventory(context, other, source)
        initial = replace(initial, source=other)
    request = ApplyRequest(
        steps_with_initial_data(initial, options.capabilities),
        other_secrets=all_secrets(initial.source.credentials) if initial.source else (),
    )
    doing = "restore --from" if source else "restore --from-nothing"
    needs = CLONE_NEEDS if source else NEW_CLUSTER_NEEDS
    return apply_and_print(options, request, needs, doing=doing).exit_code


def _validate_clone_inventory(clone: Context, source: Context, path: Path) -> None:
    if source.inventory.backup is None:
        raise UsageError(f"{path} has no `backup:`, so there is nothing to clone from")
    if clone.credentials.superuser_password == source.credentials.superuser_password:
        raise UsageError(
            f"this inventory has the same passwords as {path}",
            hint="put the clone's inventory in a directory of its own; kbpg generates its credentials",
        )
    if _repository_locations(clone) & _repository_locations(source):
        raise UsageError(
            f"this inventory shares a backup repository with {path}",
            hint="give the clone another host, bucket or path",
        )


def _repository_locations(context: Context) -> set[tuple[object, ...]]:
    inventory = context.inventory
    server = context.inventory.repository_host
    return {
        (server.address, repository_path(context))
        if server and each.type == "host"
        else (
            each.type,
            each.address,
            each.user,
            each.account,
            each.bucket,
            each.path or f"/{inventory.cluster.name}",
        )
        for each in (inventory.backup.repositories if inventory.backup else ())
    }


@contextmanager
def _mention_kept_copy_on_error(
    console: Console, *errors: type[KbpgError], describe: Callable[[], Iterable[str]] = lambda: [COPY_KEPT]
) -> Iterator[None]:
    """Tell the user that the copy is kept after these errors, and after Ctrl-C."""
    try:
        yield
    except errors as error:
        error.detail = (*error.detail, *describe())
        raise
    except KeyboardInterrupt:
        console.log([Line(text, Style.HINT) for text in describe()])
        raise


def _restore_to_target(
    options: Options,
    console: Console,
    runtime: Runtime,
    request: CopyRequest,
    show: str | None,
    *,
    make_room: bool,
) -> None:
    def confirm_placement(placement: CopyPlacement) -> None:
        if not make_room:
            _confirm_fewer_replicas(options, console, placement)

    with _mention_kept_copy_on_error(console, ConnectionLost):
        copy = restore_copy.restore_or_reuse_copy(
            runtime, request, confirm_placement, progress_callback(console, runtime, "restore")
        )
    console.stop_spinner()
    ready = f"a copy as of {copy.target} is ready on {copy.change.to}"
    console.log([Line(ready, Style.GOOD), *map(Line, describe_recovery(copy.recovered))])
    with _mention_kept_copy_on_error(console, KbpgError):
        if show and not (copy.earlier and copy.earlier.selection):
            database = request.database or runtime.context.inventory.cluster.database
            console.log(
                [Line(line) for line in restore_copy.query_copy(runtime, copy, show, database).splitlines()]
            )
        if request.database:
            _load_partial_restore(options, console, runtime, copy, request)
            return
        for name in runtime.context.topology.delayed:
            console.log([Line(f"the delayed replica {name} will be cloned again", Style.WARNING)])
        console.log(format_single_copy_warning(runtime.context.inventory, copy.change.to))
        require_confirmation(
            options, console, "cut over to this copy? later writes are kept for an undo, but not served"
        )
    with _mention_kept_copy_on_error(console, KbpgError, describe=lambda: describe_kept_copy(runtime)):
        done = restore.cut_over(runtime, copy.change)
    _report_cutover(console, done, f"the cluster is restored to {copy.target}", _restored_copy_to_json(copy))


def _restored_copy_to_json(copy: RestoredCopy) -> dict[str, Any]:
    return {"reused": bool(copy.earlier), "recovered": asdict(copy.recovered)}


def _confirm_fewer_replicas(options: Options, console: Console, placement: CopyPlacement) -> None:
    """Raise `Refused` unless the user agrees; --yes alone is not enough."""
    lines = ["no disk has space for a second copy of the data"]
    if placement.vacated:
        lines.append(f"the replica's data on {placement.host} would be removed first")
    if placement.full:
        lines.append(
            f"{placement.full} would keep the replaced data, and not be a replica until kbpg restore discard"
        )
    console.stop_spinner()
    if not options.yes and sys.stdin.isatty():
        console.log([Line(line, Style.WARNING) for line in lines])
        if console.confirm("continue with one replica fewer?"):
            return
    raise Refused(lines[0], detail=lines[1:], hint="use --make-room to allow this")


def _load_partial_restore(
    options: Options, console: Console, runtime: Runtime, copy: RestoredCopy, request: CopyRequest
) -> None:
    part, database = request.part, request.database
    console.show_spinner(f"loading {part or database} into the primary")
    loaded = restore_copy.load_partial_restore(runtime, copy, request)
    restore_copy.discard_copy(runtime, copy.change.to)
    delayed_replica.resume_replay(runtime)
    console.stop_spinner()
    target = loaded.target
    rows = loaded.rows
    if part and loaded.large_objects is None:
        console.log_line(NO_LARGE_OBJECTS_WARNING, Style.WARNING)
    if part and loaded.put_back is None:
        console.log_line(NO_TRANSACTION_WARNING, Style.WARNING)
    transaction = format_transaction(loaded.put_back, options.mask_secrets) if loaded.put_back else None
    if options.json:
        names = {"database": database if part else target, "schema": target if part else None}
        related = {
            "large_objects": loaded.large_objects,
            "dependencies": loaded.dependencies,
            "missing": loaded.missing,
            "transaction": transaction,
            "refreshed": loaded.refreshed,
        }
        console.print_json({**names, "rows": rows, **related, **_restored_copy_to_json(copy)})
        return
    place = f"schema {target} of {database}" if part else f"database {target}"
    counts = f"{format_count(loaded.tables, 'table')}, {format_count(rows, 'row')}"
    if loaded.large_objects:
        counts += f", {format_count(loaded.large_objects, 'large object')}"
    lines = [Line(f"restored {part or database} into {place}: {counts}", Style.GOOD)]
    lines += [
        Line(f"also restored there, because it was dropped or changed: {escape_unprintable(each)}")
        for each in loaded.dependencies
    ]
    if loaded.dependencies and not transaction:
        warning = "DROP SCHEMA with CASCADE also drops the columns that use these, even in a table moved back"
        lines.append(Line(warning, Style.WARNING))
    lines += [Line(f"not restored: {escape_unprintable(each)}", Style.WARNING) for each in loaded.missing]
    lines += [
        Line(f"the transaction refreshes {escape_unprintable(each)} from the live tables", Style.WARNING)
        for each in loaded.refreshed
    ]
    if transaction:
        psql = format_kbpg_command(options.inventory_path, "psql", "--", "-d", database)
        lines += [Line(f"to put it back, run this transaction in {psql}", Style.HINT), Line(transaction)]
    console.print_result(lines)


def _report_cutover(console: Console, done: CutoverResult, what: str, more: dict[str, Any]) -> None:
    waited = f", clients waited up to {max(done.waited.values()):.1f} s" if done.waited else ""
    lines = [
        Line(f"{what}; {done.leader} is the primary{waited}", Style.GOOD),
        *(Line(f"{name}: {text}", Style.WARNING) for name, text in done.problems.items()),
        Line("kbpg restore undo returns to the replaced data, kbpg restore discard removes it", Style.HINT),
    ]
    console.report({"leader": done.leader, "waited": done.waited, "problems": done.problems, **more}, lines)
