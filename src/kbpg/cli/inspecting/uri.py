"""`kbpg uri`: connection strings."""

import difflib
import json
from typing import Annotated

import typer

from kbpg.cli.console import print_unmasked
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.session import read_context
from kbpg.common.errors import UsageError
from kbpg.credentials.model import role_password_name
from kbpg.engine.needs import NO_SESSION
from kbpg.inventory.access_rules import access_of, default_database
from kbpg.services.connection_strings import FAST_DETECTION_FORMATS, FORMATS, Endpoint, UriKind
from kbpg.services.kubernetes_secret import format_secret

app = command_group()

METHOD_NOTES = {
    "cert": "needs no password: add the sslcert and sslkey that kbpg access issue has written",
    "ldap": "logs in with its password in the LDAP directory",
}
FormatOption = Annotated[
    str,
    typer.Option(
        "--format",
        metavar="NAME",
        help="For a driver or framework: libpq, jdbc, node, sqlalchemy, django, asyncpg, go, pq, php, "
        "rails, perl; as environment variables: env, docker.",
    ),
]
FastDetectionOption = Annotated[
    bool,
    typer.Option(
        "--fast-detection",
        help="Detect a dead proxy within seconds. This also disconnects on brief packet loss, or when a large "
        "statement or COPY has to wait.",
    ),
]


@app.command("uri")
@declares(NO_SESSION)
def uri(
    ctx: typer.Context,
    direct: Annotated[bool, typer.Option("--direct", help="To the primary, through HAProxy.")] = False,
    pooled: Annotated[
        bool, typer.Option("--pooled", help="To the primary, through PgBouncer (the default).")
    ] = False,
    read_only: Annotated[
        bool,
        typer.Option(
            "--read-only", help="To the replicas, through HAProxy; with --pooled also through PgBouncer."
        ),
    ] = False,
    show_password: Annotated[
        bool, typer.Option("--show-password", "--show-passwords", help="Print the password instead of ***.")
    ] = False,
    database: Annotated[
        str | None, typer.Option("--database", metavar="NAME", help="A database from the inventory.")
    ] = None,
    role: Annotated[
        str | None, typer.Option("--role", metavar="NAME", help="A role from the inventory.")
    ] = None,
    form: FormatOption = "libpq",
    fast_detection: FastDetectionOption = False,
    secret: Annotated[
        str | None,
        typer.Option("--secret", metavar="NAME", help="As a Kubernetes Secret, with its parts and the CA."),
    ] = None,
) -> None:
    """Print a connection string.

    By default it is the application's, as a libpq URI.
    """
    if direct and (pooled or read_only):
        raise UsageError(f"--direct and --{'pooled' if pooled else 'read-only'} cannot be combined")
    if read_only:
        kind = UriKind.READ_ONLY_POOLED if pooled else UriKind.READ_ONLY
    else:
        kind = UriKind.DIRECT if direct else UriKind.POOLED
    require_format(form, fast_detection)
    context, _ = read_context(ctx.obj, secrets=frozenset())
    inventory, credentials = context.inventory, context.credentials
    require_one_of("database", database, inventory.database_names)
    users = {credentials.app_user: "app", credentials.superuser: "superuser"}
    require_one_of("role", role, (*users, *inventory.login_roles))
    name = role or credentials.app_user
    access = access_of(inventory, name)
    database = database or default_database(inventory, name)
    is_barred_superuser = name == credentials.superuser and not inventory.pgbouncer.superuser_access
    allows_pooled = access.method != "ldap" and not is_barred_superuser
    if kind is UriKind.POOLED and not pooled and not allows_pooled:
        kind = UriKind.DIRECT
    if kind.is_pooled and is_barred_superuser:
        raise UsageError(
            f"pgbouncer.superuser_access is false, so PgBouncer rejects {name}", hint="omit --pooled"
        )
    is_open = allows_pooled if kind.is_pooled else access.allows_unpooled
    if not is_open or database not in (access.databases or [database]):
        raise UsageError(
            f"the access rule of {name} rejects a {kind.value} connection to {database}",
            hint=f"kbpg access explain {name} ADDRESS --database {database}",
        )
    if form == "rails" and kind is UriKind.POOLED and not access.allows_unpooled:
        typer.echo(
            f"note: migrations connect directly, but the access rule of {name} rejects direct connections",
            err=True,
        )
    if note := METHOD_NOTES.get(access.method):
        typer.echo(f"note: {name} {note}", err=True)
        show_password = False
    if show_password:
        variables = {credentials.app_user: "POSTGRES_APP_PASS", credentials.superuser: "POSTGRES_SUPERPASS"}
        variable = variables.get(name) or role_password_name(name)
        context, _ = read_context(ctx.obj, credentials_exist=True, secrets=frozenset({variable}))
    endpoint = Endpoint.from_inventory(
        inventory,
        context.credentials,
        kind,
        user="superuser" if role == credentials.superuser else "app",
        role=None if role in users else role,
        database=database,
        show_password=show_password,
        fast_detection=fast_detection,
    )
    text = FORMATS[form].write(endpoint) if secret is None else format_secret(endpoint, secret, form)
    if ctx.obj.json:
        text = json.dumps({"kind": kind.value, "uri": text, "format": form})
    if show_password and context.credentials.previous:
        typer.echo("a password rotation is unfinished: this is the new password", err=True)
    for note in FORMATS[form].notes(endpoint):
        typer.echo(f"note: {note}", err=True)
    print_unmasked(text)


def require_format(form: str, fast_detection: bool) -> None:
    """Raise `UsageError` if the format is unknown, or cannot express the requested timeouts."""
    require_one_of("format", form, tuple(FORMATS))
    if fast_detection and form not in FAST_DETECTION_FORMATS:
        raise UsageError(
            f"--fast-detection needs libpq's TCP options, which the format {form} cannot set",
            hint=f"use --format with one of: {', '.join(FAST_DETECTION_FORMATS)}",
        )


def require_one_of(what: str, name: str | None, names: tuple[str, ...]) -> None:
    if name is not None and name not in names:
        close = difflib.get_close_matches(name, names, n=1)
        guess = f", did you mean {close[0]}?" if close else ""
        raise UsageError(f"unknown {what} {name}{guess}", hint=f"{what}s: {', '.join(names)}")
