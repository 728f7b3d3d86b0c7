"""`kbpg import`: move a database from another PostgreSQL server into this cluster."""

import os
from pathlib import Path
from typing import Annotated

import typer
lazy import psycopg
lazy from psycopg.conninfo import conninfo_to_dict

from kbpg.capabilities.migration.cli.checksums import SkipChecksums, skipped_checksums_warning
from kbpg.capabilities.migration.cli.obstacles import report_check, require_no_obstacles
from kbpg.capabilities.migration.operations.importing import Importer, Source, check_import
from kbpg.capabilities.migration.services.agent import password_file
from kbpg.capabilities.migration.services.state import COPYING, FOLLOWING, Import, read_import
from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.session_setup import open_command
from kbpg.common.errors import Refused, UsageError
from kbpg.common.local import EncodingError, expand_tilde
from kbpg.common.secret import Secret
from kbpg.credentials.certificate_store import normalize_pem
from kbpg.credentials.model import SERVICE_SECRETS
from kbpg.engine.model import Runtime
from kbpg.engine.needs import Access, Needs, Situation
from kbpg.engine.options import Options

app = command_group("Import a database from another server with PostgreSQL 13 or newer.")

PASSWORD_VARIABLE = "KBPG_SOURCE_PASSWORD"  # noqa: S105 (its name)
PARAMETERS = ("host", "port", "user", "dbname", "sslmode", "sslrootcert", "channel_binding")
URI_EXAMPLE = "postgresql://USER@HOST:5432/DATABASE?sslmode=require"

UriArgument = Annotated[
    str, typer.Argument(metavar="URI", help=f"The source, without its password: {URI_EXAMPLE}")
]
DatabaseOption = Annotated[
    str | None,
    typer.Option(
        "--database", metavar="NAME", help="The empty database to fill; default: the application's."
    ),
]
OfflineOption = Annotated[
    bool, typer.Option("--offline", help="Copy once, without following. Stop the source's writers first.")
]
KeepRolesOption = Annotated[
    bool, typer.Option("--keep-roles", help="Keep the source's roles, owners, grants and policies.")
]
SourceGoneOption = Annotated[
    bool, typer.Option("--source-gone", help="End the import even if the source cannot be cleaned up.")
]

CHECK_NEEDS = Needs(Access.READ, runs_despite={Situation.UNREACHABLE_HOST}, secrets=SERVICE_SECRETS)
START_NEEDS = Needs(Access.CONFIGURE)
END_NEEDS = Needs(Access.CONFIGURE, runs_despite={Situation.UNREACHABLE_HOST})


@app.command("check")
@declares(CHECK_NEEDS)
def check_source(
    ctx: typer.Context,
    uri: UriArgument,
    database: DatabaseOption = None,
    offline: OfflineOption = False,
    keep_roles: KeepRolesOption = False,
) -> None:
    """List the obstacles to an import, each with its fix.

    The password is read from KBPG_SOURCE_PASSWORD, or prompted for. The db hosts connect to the source.
    """
    options: Options = ctx.obj
    parameters = parse_source(uri)
    password = _read_password(options)
    source = _make_source(parameters, password)
    with open_command(options, "import", CHECK_NEEDS) as (console, session, runtime):
        session.learn([password] if password else [])
        name = _target_database(runtime, database)
        if state := read_import(runtime):
            raise _in_progress_error(state)
        _, obstacles = check_import(runtime, source, name, offline=offline, keep_roles=keep_roles)
        raise typer.Exit(report_check(console, obstacles, "the import"))


@app.command("start")
@declares(START_NEEDS)
def start_import(
    ctx: typer.Context,
    uri: UriArgument,
    database: DatabaseOption = None,
    offline: OfflineOption = False,
    keep_roles: KeepRolesOption = False,
    jobs: Annotated[
        int, typer.Option("--jobs", min=1, max=16, metavar="N", help="Tables and indexes to work on at once.")
    ] = 2,
    skip_checksums: SkipChecksums = False,
) -> None:
    """Copy a database, and follow its source.

    The copy follows the source by logical replication, and is compared with it. The password is read from
    KBPG_SOURCE_PASSWORD, or prompted for. The db hosts connect to the source. If interrupted, run it again.
    """
    options: Options = ctx.obj
    parameters = parse_source(uri)
    password = _read_password(options)
    source = _make_source(parameters, password)
    with open_command(options, "import", START_NEEDS) as (console, session, runtime):
        session.learn([password] if password else [])
        name = _target_database(runtime, database)
        state = read_import(runtime)
        if state is None:
            state, obstacles = check_import(runtime, source, name, offline=offline, keep_roles=keep_roles)
            require_no_obstacles(console, obstacles)
            if not offline:
                question = f"create a publication and a replication slot on {state.source_name}?"
                require_confirmation(options, console, question)
        elif not _can_resume(state, source, name, offline=offline, keep_roles=keep_roles):
            raise _in_progress_error(state)
        _copy(console, Importer(runtime, state, skip_checksums=skip_checksums), source, jobs)


@app.command("cutover")
@declares(END_NEEDS)
def cut_over_import(
    ctx: typer.Context, source_gone: SourceGoneOption = False, skip_checksums: SkipChecksums = False
) -> None:
    """Make the source read-only, copy the sequences, and open the copy."""
    options: Options = ctx.obj
    with open_command(options, "import", END_NEEDS) as (console, _, runtime):
        state = _require_import(runtime)
        importer = Importer(runtime, state, source_gone=source_gone, skip_checksums=skip_checksums)
        if not state.offline:
            require_confirmation(
                options, console, f"make {state.source_name} read-only, and disconnect its clients?"
            )
        console.show_spinner("import cutover")
        seconds = importer.cut_over()
        _report_cutover(console, importer.state, seconds)


@app.command("abort")
@declares(END_NEEDS)
def abort_import(ctx: typer.Context, source_gone: SourceGoneOption = False) -> None:
    """Drop the copy, and the slot and publication on the source."""
    options: Options = ctx.obj
    with open_command(options, "import", END_NEEDS) as (console, _, runtime):
        state = _require_import(runtime)
        importer = Importer(runtime, state, source_gone=source_gone)
        require_confirmation(options, console, f"drop the copy of {state.source_name}?")
        console.show_spinner("import abort")
        importer.abort()
        console.report({"aborted": state.database}, [Line("the import was aborted", Style.GOOD)])


def parse_source(uri: str) -> dict[str, str]:
    """Return libpq's parameters. Raises `UsageError`, which never repeats the URI, as it may hold a password."""
    try:
        found = {key: str(value) for key, value in conninfo_to_dict(uri.strip()).items()}
    except psycopg.Error:
        raise UsageError("the source is not a valid connection URI", hint=f"expected {URI_EXAMPLE}") from None
    if "password" in found:
        raise UsageError(
            "the source's URI contains a password, which other users of this machine can see",
            hint=f"remove it, and set {PASSWORD_VARIABLE} or answer the prompt",
        )
    if unknown := sorted(found.keys() - set(PARAMETERS)):
        raise UsageError(
            f"unsupported parameter in the source's URI: {', '.join(unknown)}",
            hint=f"supported: {', '.join(PARAMETERS)}",
        )
    if missing := [key for key in ("user", "host", "dbname") if not found.get(key)]:
        raise UsageError(f"the source's URI lacks: {', '.join(missing)}", hint=f"expected {URI_EXAMPLE}")
    return found


def _read_password(options: Options) -> Secret | None:
    console = Console.from_options(options)
    if (given := os.environ.pop(PASSWORD_VARIABLE, None)) is not None:
        password = Secret(given.rstrip("\r\n")) or None
    elif console.prompter:
        password = console.prompt_secret("password of the source's user:")
    else:
        raise UsageError(
            f"{PASSWORD_VARIABLE} is not set", hint="set it to an empty value if the source needs no password"
        )
    if password and "\n" in password.reveal():
        raise UsageError(
            "the source's password contains a line break, which libpq's password file cannot hold"
        )
    return password


def _make_source(parameters: dict[str, str], password: Secret | None) -> Source:
    """Replace the parameters that name a file on this machine with its contents."""
    files = {"passfile": password_file(password)} if password else {}
    if (path := parameters.get("sslrootcert", "system")) != "system":
        try:
            files["sslrootcert"] = normalize_pem(expand_tilde(Path(path)).read_bytes(), ".crt")
        except (OSError, EncodingError) as error:
            raise UsageError(
                f"sslrootcert: cannot read {path}: {getattr(error, 'strerror', None) or error}"
            ) from error
    return Source({key: value for key, value in parameters.items() if key not in files}, files)


def _target_database(runtime: Runtime, given: str | None) -> str:
    inventory = runtime.context.inventory
    name = given or inventory.cluster.database
    if name not in inventory.database_names:
        raise UsageError(f"database {name} is not in the inventory", hint=f"create it with kbpg app {name}")
    return name


def _require_import(runtime: Runtime) -> Import:
    state = read_import(runtime)
    if state is None:
        raise Refused("no import is in progress")
    return state


def _can_resume(state: Import, source: Source, database: str, *, offline: bool, keep_roles: bool) -> bool:
    """Return whether the import in progress is the requested one, and has not begun to end."""
    return (
        state.phase in (COPYING, FOLLOWING)
        and source.parameters.items() <= state.source.items()
        and database == state.database
        and offline == state.offline
        and keep_roles == state.keep_roles
    )


def _in_progress_error(state: Import) -> Refused:
    return Refused(
        f"an import of {state.source_name} is in progress",
        hint="end it with kbpg import cutover or kbpg import abort",
    )


def _copy(console: Console, importer: Importer, source: Source, jobs: int) -> None:
    importer.store_credentials(source)
    seconds = importer.copy(jobs, console.show_spinner)
    state = importer.state
    if state.offline:
        importer.cut_over()
        lines = [Line(f"imported {state.source_name} into database {state.database}", Style.GOOD)]
    else:
        console.show_spinner("catching up, and comparing the rows")
        importer.verify()
        lines = [
            Line(f"the copy of {state.source_name} is following", Style.GOOD),
            Line(
                "run no DDL on the source; kbpg import cutover moves the database here, kbpg import abort gives up",
                Style.HINT,
            ),
        ]
    document = {
        "database": state.database,
        "following": not state.offline,
        "copy_seconds": round(seconds, 3),
        "tables": importer.tables,
        "rows_compared": importer.state.rows_compared,
    }
    console.report(document, lines + skipped_checksums_warning(importer.state.rows_compared))


def _report_cutover(console: Console, state: Import, seconds: float) -> None:
    relation = "has all data of" if state.rows_compared else "replaces"
    source = "as of the copy; it still accepts writes" if state.offline else "which is now read-only"
    done = f"database {state.database} {relation} {state.source_name}, {source} ({seconds:.1f} s)"
    lines = [
        Line(done, Style.GOOD),
        *skipped_checksums_warning(state.rows_compared),
        Line("point the applications to this cluster: kbpg uri", Style.HINT),
    ]
    console.report({"database": state.database, "rows_compared": state.rows_compared}, lines)
