"""`kbpg import`: move a database from another PostgreSQL server into this cluster."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.options import command_group
from kbpg.cli.session_setup import open_session_with_spinner, site_for_session
from kbpg.credentials.certificate_store import normalize_pem
from kbpg.engine.model import Site
from kbpg.engine.options import Options
from kbpg.errors import Refused, UsageError
from kbpg.local import EncodingError, expand_tilde
from kbpg.migration.cli.checksums import SkipChecksums, skipped_checksums_warning
from kbpg.migration.cli.obstacles import report_check, require_no_obstacles
from kbpg.migration.operations.importing import Importer, Source, check_import
from kbpg.migration.services.agent import password_file
from kbpg.migration.services.state import COPYING, FOLLOWING, Import, find_import, read_state_files
from kbpg.secret import Secret
from kbpg.session import CHANGE_ALL_HOSTS, CHANGE_REACHABLE_HOSTS, READ_REACHABLE_HOSTS

app = command_group()

PASSWORD_VARIABLE = "KBPG_SOURCE_PASSWORD"  # noqa: S105 (its name)
PARAMETERS = ("host", "port", "user", "dbname", "sslmode", "sslrootcert", "channel_binding")
URI_EXAMPLE = "postgresql://USER@HOST:5432/DATABASE?sslmode=require"


@app.command("import")
def import_database(
    ctx: typer.Context,
    uri: Annotated[
        str | None, typer.Argument(metavar="[URI]", help=f"The source, without its password: {URI_EXAMPLE}")
    ] = None,
    database: Annotated[
        str | None,
        typer.Option(
            "--database", metavar="NAME", help="The empty database to fill; default: the application's."
        ),
    ] = None,
    check_only: Annotated[
        bool, typer.Option("--check", help="Only list the obstacles, each with its fix.")
    ] = False,
    offline: Annotated[
        bool, typer.Option("--offline", help="Copy once, without following. Stop the source's writers first.")
    ] = False,
    jobs: Annotated[
        int, typer.Option("--jobs", min=1, max=16, metavar="N", help="Tables and indexes to work on at once.")
    ] = 2,
    cutover: Annotated[
        bool,
        typer.Option("--cutover", help="Make the source read-only, copy the sequences, and open the copy."),
    ] = False,
    abort: Annotated[
        bool, typer.Option("--abort", help="Drop the copy, and the slot and publication on the source.")
    ] = False,
    source_gone: Annotated[
        bool, typer.Option("--source-gone", help="End the import even if the source cannot be cleaned up.")
    ] = False,
    keep_roles: Annotated[
        bool, typer.Option("--keep-roles", help="Keep the source's roles, owners, grants and policies.")
    ] = False,
    skip_checksums: SkipChecksums = False,
) -> None:
    """Import a database from another server with PostgreSQL 13 or newer.

    The database is copied, follows the source by logical replication, and is compared with it. The password is read
    from KBPG_SOURCE_PASSWORD, or prompted for. The db hosts connect to the source.
    """
    options: Options = ctx.obj
    if [uri is not None, cutover, abort].count(True) != 1:
        raise UsageError("expected one of URI, --cutover and --abort", hint=f"kbpg import {URI_EXAMPLE}")
    if uri is None and (database or check_only or offline):
        raise UsageError("--database, --check and --offline require the source's URI")
    if uri is None and keep_roles:
        raise UsageError("--keep-roles requires the source's URI")
    if uri is not None and source_gone:
        raise UsageError("--source-gone requires --cutover or --abort")
    needs = READ_REACHABLE_HOSTS if check_only else CHANGE_ALL_HOSTS if uri else CHANGE_REACHABLE_HOSTS
    with Console.from_options(options) as console:
        parameters = parse_source(uri) if uri is not None else {}
        password = _read_password(console) if parameters else None
        source = Source(*_with_files(parameters, password))
        with open_session_with_spinner(
            options, console, "import", replace(needs, during_upgrade=False)
        ) as session:
            session.learn([password] if password else [])
            site = site_for_session(session, console)
            state = find_import(site.context, read_state_files(site))
            if uri is None:
                if state is None:
                    raise Refused("no import is in progress")
                _end_import(
                    options,
                    console,
                    Importer(site, state, source_gone=source_gone, skip_checksums=skip_checksums),
                    abort=abort,
                )
                return
            name = database or site.context.inventory.cluster.database
            _require_same_import(
                site, state, source, name, offline=offline, keep_roles=keep_roles, check_only=check_only
            )
            if state is None:
                state, obstacles = check_import(site, source, name, offline=offline, keep_roles=keep_roles)
                if check_only:
                    raise typer.Exit(report_check(options, console, obstacles, "the import"))
                require_no_obstacles(console, obstacles)
                if not offline:
                    question = f"create a publication and a replication slot on {state.source_name}?"
                    require_confirmation(options, console, question)
            _copy(options, console, Importer(site, state, skip_checksums=skip_checksums), source, jobs)


def parse_source(uri: str) -> dict[str, str]:
    """Return libpq's parameters. Raises `UsageError`, which never repeats the URI, as it may hold a password."""
    import psycopg
    from psycopg.conninfo import conninfo_to_dict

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


def _read_password(console: Console) -> Secret | None:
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


def _with_files(parameters: dict[str, str], password: Secret | None) -> tuple[dict[str, str], dict[str, str]]:
    """Return the parameters that name no file on this machine, and the contents for those that do."""
    files = {"passfile": password_file(password)} if password else {}
    if (path := parameters.get("sslrootcert", "system")) != "system":
        try:
            files["sslrootcert"] = normalize_pem(expand_tilde(Path(path)).read_bytes(), ".crt")
        except (OSError, EncodingError) as error:
            raise UsageError(
                f"sslrootcert: cannot read {path}: {getattr(error, 'strerror', None) or error}"
            ) from error
    return {key: value for key, value in parameters.items() if key not in files}, files


def _require_same_import(
    site: Site,
    state: Import | None,
    source: Source,
    database: str,
    *,
    offline: bool,
    keep_roles: bool,
    check_only: bool,
) -> None:
    if database not in site.context.inventory.database_names:
        raise UsageError(
            f"database {database} is not in the inventory", hint=f"create it with kbpg app add {database}"
        )
    if state is None:
        return
    same = source.parameters.items() <= state.source.items() and (database, offline, keep_roles) == (
        state.database,
        state.offline,
        state.keep_roles,
    )
    if check_only or not same or state.phase not in (COPYING, FOLLOWING):
        raise Refused(
            f"an import of {state.source_name} is in progress",
            hint="end it with kbpg import --cutover or --abort",
        )


def _copy(options: Options, console: Console, importer: Importer, source: Source, jobs: int) -> None:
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
                "run no DDL on the source; kbpg import --cutover moves the database here, --abort gives up",
                Style.HINT,
            ),
        ]
    console.stop_spinner()
    if options.json:
        console.print_json(
            {
                "database": state.database,
                "following": not state.offline,
                "copy_seconds": round(seconds, 3),
                "tables": importer.tables,
                "rows_compared": importer.state.rows_compared,
            }
        )
    else:
        console.print_result(lines + skipped_checksums_warning(importer.state.rows_compared))


def _end_import(options: Options, console: Console, importer: Importer, *, abort: bool) -> None:
    state = importer.state
    result: dict[str, object]
    if abort:
        require_confirmation(options, console, f"drop the copy of {state.source_name}?")
        console.show_spinner("import --abort")
        importer.abort()
        result, lines = {"aborted": state.database}, [Line("the import was aborted", Style.GOOD)]
    else:
        require_confirmation(
            options, console, f"make {state.source_name} read-only, and disconnect its clients?"
        )
        console.show_spinner("import --cutover")
        seconds = importer.cut_over()
        compared = importer.state.rows_compared
        result = {"database": state.database, "rows_compared": compared}
        lines = [
            Line(
                f"database {state.database} {'has all data of' if compared else 'replaces'} {state.source_name}, "
                f"which is now read-only ({seconds:.1f} s)",
                Style.GOOD,
            ),
            *skipped_checksums_warning(compared),
            Line("point the applications to this cluster: kbpg uri", Style.HINT),
        ]
    console.stop_spinner()
    if options.json:
        console.print_json(result)
    else:
        console.print_result(lines)
