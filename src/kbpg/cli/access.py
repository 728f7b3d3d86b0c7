"""`kbpg access`: explain the access rules; issue, list and revoke client certificates."""

from __future__ import annotations

import os
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.options import command_group
from kbpg.cli.output import format_table
from kbpg.cli.session_setup import open_session_with_spinner, site_for_session
from kbpg.credentials import client_certificates
from kbpg.credentials.client_certificates import ClientCertificate, ClientCertificates
from kbpg.engine.options import Options
from kbpg.errors import Exit, UsageError, describe_os_error
from kbpg.inventory.access_rules import certificate_roles, default_database
from kbpg.inventory.load import load
from kbpg.inventory.types import RESERVED_ROLES
from kbpg.operations import access
from kbpg.operations.client_certificates import publish, read_known
from kbpg.session import READ_REACHABLE_HOSTS, REPAIR

app = command_group("Explain the access rules; issue and revoke client certificates.")

RoleName = Annotated[str, typer.Argument(metavar="ROLE", help="The role that logs in.")]


@app.command()
def explain(
    ctx: typer.Context,
    role: RoleName,
    address: Annotated[str, typer.Argument(metavar="ADDRESS", help="The client's IPv4 address.")],
    database: Annotated[
        str | None,
        typer.Option("--database", metavar="NAME", help="Default: the application's, or the role's first."),
    ] = None,
) -> None:
    """Show for each port whether a role may connect from an address, and by which rule.

    It reads only the inventory. Exits with 1 if every port rejects the login.
    """
    options: Options = ctx.obj
    try:
        IPv4Address(address)
    except ValueError:
        raise UsageError(f"expected an IPv4 address such as 10.20.0.7, got {address}") from None
    inventory = load(options.inventory_path)
    database = database or default_database(inventory, role)
    found = access.explain(inventory, role, database, address)
    allowed, cluster = any(each.decision.method for each in found), inventory.cluster
    verdict = f"{role} {'may' if allowed else 'may not'} connect to {database} from {address}"
    lines = [Line(verdict, Style.GOOD if allowed else Style.WARNING)]
    for each in found:
        some = f" of {', '.join(each.hosts)}" if sum(other.route == each.route for other in found) > 1 else ""
        result = f"allowed with {each.decision.method}" if each.decision.method else "rejected"
        lines.append(Line(f"  {each.route}, port {each.port}{some}: {result} (rule: {each.decision.rule})"))
        lines.append(Line(f"    {each.decision.reason}", Style.QUIET))
    routes = [{"route": r.route, "port": r.port, "hosts": list(r.hosts), **asdict(r.decision)} for r in found]
    document = {"role": role, "database": database, "address": address, "allowed": allowed, "routes": routes}
    with Console.from_options(options) as console:
        if role not in (
            cluster.superuser,
            cluster.app_user,
            *RESERVED_ROLES,
            *(r.name for r in inventory.roles),
        ):
            note = f"{role} is not in the inventory: assuming that it exists, and is a member of no group"
            console.log([Line(note, Style.WARNING)])
        console.report(document, lines)
    raise typer.Exit(int(Exit.OK if allowed else Exit.FAILED))


@app.command()
def issue(
    ctx: typer.Context,
    role: RoleName,
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="Where to write ROLE.crt and ROLE.key.")
    ],
    days: Annotated[
        int, typer.Option("--days", metavar="N", min=1, max=3650, help="Days until it expires.")
    ] = 365,
) -> None:
    """Issue a client certificate for a role with method cert. kbpg keeps no copy of its key."""
    options: Options = ctx.obj
    if role not in certificate_roles(load(options.inventory_path)):
        raise UsageError(
            f"{role} does not log in with a certificate",
            hint="give it access: cert under roles in the inventory, then run kbpg apply-all",
        )
    file, key_file = (directory.absolute() / f"{role}{suffix}" for suffix in (".crt", ".key"))
    for path in filter(os.path.lexists, (file, key_file)):
        raise UsageError(f"{path} already exists", hint="choose another directory")
    with Console.from_options(options) as console:
        with open_session_with_spinner(options, console, "access issue", REPAIR) as session:
            site = site_for_session(session, console)
            new, key = client_certificates.issue(role, datetime.now(UTC), timedelta(days=days))
            session.learn([key])
            known = read_known(site) | ClientCertificates(frozenset({new}))
            _write_private_file(key_file, key.reveal().encode())
            _write_private_file(file, new.pem)
            publish(site, known, f"issued {new} as {file}")
        console.report(
            {**_describe(new, known), "sslcert": str(file), "sslkey": str(key_file)},
            [
                Line(f"issued {new}, valid until {new.expires:%Y-%m-%d}", Style.GOOD),
                Line(f"  sslcert={file}"),
                Line(f"  sslkey={key_file}"),
            ],
        )


@app.command("certificates")
def list_certificates(ctx: typer.Context) -> None:
    """List the client certificates that were issued, here or from another checkout."""
    options: Options = ctx.obj
    with Console.from_options(options) as console:
        with open_session_with_spinner(
            options, console, "access certificates", READ_REACHABLE_HOSTS
        ) as session:
            known = read_known(site_for_session(session, console))
        for name in filter(session.context.inventory.is_proxy, session.unreachable):
            console.log([Line(f"{name} is unreachable, and may have another list", Style.WARNING)])
        found = [_describe(each, known) for each in sorted(known.issued | known.revoked)]
        rows = [(each["id"], each["role"], each["expires"][:10], each["state"]) for each in found]
        table = format_table([("id", "role", "expires", "state"), *rows])
        console.report({"certificates": found}, table if found else [Line("no client certificates")])


@app.command()
def revoke(
    ctx: typer.Context,
    certificate: Annotated[str, typer.Argument(metavar="ID", help="As access certificates shows it.")],
    disconnect: Annotated[
        bool, typer.Option("--disconnect", help="Also close all client connections of its role.")
    ] = False,
) -> None:
    """Revoke a client certificate. This cannot be undone."""
    options: Options = ctx.obj
    with Console.from_options(options) as console:
        with open_session_with_spinner(options, console, "access revoke", REPAIR) as session:
            site = site_for_session(session, console)
            known = read_known(site)
            found = next((each for each in known.issued | known.revoked if each.id == certificate), None)
            if found is None:
                raise UsageError(f"no certificate {certificate}", hint="kbpg access certificates")
            console.stop_spinner()
            require_confirmation(options, console, f"revoke {found}?")
            known |= ClientCertificates(revoked=frozenset({found}))
            publish(site, known, f"revoked {found}", disconnect=found.role if disconnect else "")
        rest = (
            "closed the role's connections"
            if disconnect
            else "open connections stay, unless you add --disconnect"
        )
        console.report(_describe(found, known), [Line(f"revoked {found}; {rest}", Style.GOOD)])


def _describe(each: ClientCertificate, known: ClientCertificates) -> dict[str, Any]:
    state = "revoked" if each in known.revoked else "valid" if each.expires > datetime.now(UTC) else "expired"
    return {"id": each.id, "role": each.role, "expires": each.expires.isoformat(), "state": state}


def _write_private_file(path: Path, content: bytes) -> None:
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as stream:
            stream.write(content)
    except OSError as error:
        raise UsageError(f"{path}: cannot be written: {describe_os_error(error)}") from error
