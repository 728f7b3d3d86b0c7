"""`kbpg access`: explain the access rules; issue, list and revoke client certificates."""

import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg.cli.applying.all_sites import AllSites, open_all_sites
from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.output import format_table
from kbpg.cli.session import Session
from kbpg.cli.session_setup import open_session_with_spinner, runtime_for_session
from kbpg.cluster.records.outdated import guarded_parts, parts_in_effect
from kbpg.common.errors import Exit, NotConverged, UsageError, describe_os_error
from kbpg.credentials import client_certificates
from kbpg.credentials.client_certificates import ClientCertificate, ClientCertificates
from kbpg.credentials.gitignore import ignore_secret
from kbpg.engine.model import Runtime
from kbpg.engine.needs import ANY_SITE, NO_SESSION, READ_REACHABLE_HOSTS, Access, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.options import SHORT_DEADLINE
from kbpg.inventory.access_rules import certificate_roles, default_database
from kbpg.inventory.load import load
from kbpg.inventory.types import RESERVED_ROLES
from kbpg.operations import access
from kbpg.operations.client_certificates import publish, read_known
from kbpg.services.site_changes import SharedChange

app = command_group("Explain the access rules; issue and revoke client certificates.")

RoleName = Annotated[str, typer.Argument(metavar="ROLE", help="The role that logs in.")]

ISSUE_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={*ANY_SITE, Situation.UNREACHABLE_HOST, Situation.UPGRADE, Situation.PASSWORD_ROTATION},
)
REVOKE_NEEDS = ISSUE_NEEDS.also_despite(Situation.UNUSABLE_PEER_FILE)
"""A fenced site's PgBouncers still admit clients, so they must learn of a revocation."""


@app.command()
@declares(NO_SESSION)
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
    allowed = any(each.decision.method for each in found)
    cluster = inventory.cluster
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
@declares(ISSUE_NEEDS)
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
    with open_all_sites(options) as sites, _lock_proxies(sites, "access issue", ISSUE_NEEDS) as proxies:
        new, key = client_certificates.issue(role, datetime.now(UTC), timedelta(days=days))
        for session in proxies.sessions.values():
            session.learn([key])
        known = proxies.read_known() | ClientCertificates(frozenset({new}))
        _write_private_file(key_file, key.reveal().encode())
        ignore_secret(key_file)
        _write_private_file(file, new.pem)
        proxies.publish(known, SharedChange(f"the new {new}"), f"issued {new} as {file}")
        sites.console.report(
            {**_describe(new, known), "sslcert": str(file), "sslkey": str(key_file)},
            [
                Line(f"issued {new}, valid until {new.expires:%Y-%m-%d}", Style.GOOD),
                Line(f"  sslcert={file}"),
                Line(f"  sslkey={key_file}"),
            ],
        )


@app.command("certificates")
@declares(READ_REACHABLE_HOSTS)
def list_certificates(ctx: typer.Context) -> None:
    """List the client certificates that were issued, here or from another checkout."""
    options: Options = ctx.obj
    with open_all_sites(options) as sites, ExitStack() as stack:
        console = sites.console
        known = ClientCertificates()
        for target in sites.targets:
            runtime = target.connection
            if not sites.is_pair:
                opening = open_session_with_spinner(
                    options, console, "access certificates", READ_REACHABLE_HOSTS
                )
                runtime = runtime_for_session(stack.enter_context(opening), console)
            if runtime:
                known |= read_known(runtime)
            missing = (
                [n for n in runtime.context.proxy_names if n not in runtime.hosts]
                if runtime
                else [f"site {target.name}"]
            )
            for name in missing:
                console.log([Line(f"{name} is unreachable, and may have another list", Style.WARNING)])
        found = [_describe(each, known) for each in sorted(known.issued | known.revoked)]
        rows = [(each["id"], each["role"], each["expires"][:10], each["state"]) for each in found]
        table = format_table([("id", "role", "expires", "state"), *rows])
        console.report({"certificates": found}, table if found else [Line("no client certificates")])


@app.command()
@declares(REVOKE_NEEDS)
def revoke(
    ctx: typer.Context,
    certificate: Annotated[str, typer.Argument(metavar="ID", help="As access certificates shows it.")],
    disconnect: Annotated[
        bool, typer.Option("--disconnect", help="Also close all client connections of its role.")
    ] = False,
) -> None:
    """Revoke a client certificate, at both sites if there are two. This cannot be undone."""
    options: Options = ctx.obj
    with open_all_sites(options) as sites, _lock_proxies(sites, "access revoke", REVOKE_NEEDS) as proxies:
        known = proxies.read_known()
        found = next((each for each in known.issued | known.revoked if each.id == certificate), None)
        if found is None:
            raise UsageError(f"no certificate {certificate}", hint="kbpg access certificates")
        require_confirmation(options, sites.console, f"revoke {found}?")
        known |= ClientCertificates(revoked=frozenset({found}))
        command = ("access", "revoke", found.id, *(["--disconnect"] if disconnect else []))
        change = SharedChange(f"the revocation of {found}", command, revokes_access=True)
        proxies.publish(known, change, f"revoked {found}", disconnect=found.role if disconnect else None)
        rest = (
            "closed the role's connections"
            if disconnect
            else "open connections stay, unless you add --disconnect"
        )
        sites.console.report(_describe(found, known), [Line(f"revoked {found}; {rest}", Style.GOOD)])


@dataclass(frozen=True)
class _Proxies:
    """The reachable proxies of all sites. `sessions` and `connections` are by the site's name."""

    sites: AllSites
    sessions: Mapping[str, Session]
    connections: Mapping[str, Runtime]
    """They keep the lists that `read_known` has read: one that could not be read is never replaced."""

    def read_known(self) -> ClientCertificates:
        known = ClientCertificates()
        for runtime in self.connections.values():
            known |= read_known(runtime)
        return known

    def publish(
        self, known: ClientCertificates, change: SharedChange, done: str, *, disconnect: str | None = None
    ) -> None:
        """Raises `NotConverged`, after trying all proxies, unless the change is in effect on each."""
        sites = self.sites
        remedy = (
            None if sites.is_pair else sites.own.command(*(change.command if disconnect else ["apply-all"]))
        )
        sites.record(change)
        for target in (each for each in sites.targets if each.name in self.sessions):
            with sites.attempt(target):
                publish(self.connections[target.name], known, done, disconnect=disconnect, remedy=remedy)
                if change.revokes_access:
                    _require_no_unlisted_proxies(self.sessions[target.name], done)
        sites.conclude(change)


@contextmanager
def _lock_proxies(sites: AllSites, doing: str, needs: Needs) -> Iterator[_Proxies]:
    """A fenced site is included, because its proxies forward their clients to the source."""
    with ExitStack() as stack:
        sessions = {}
        for target in sites.targets:
            if target.obstacle and not (target.connection and target.connection.hosts):
                sites.missed[target.name] = target.obstacle
                continue
            site_needs = needs.with_deadline(SHORT_DEADLINE) if target.obstacle else needs
            with sites.attempt(target):
                opening = open_session_with_spinner(target.options, sites.console, doing, site_needs)
                sessions[target.name] = stack.enter_context(opening)
        sites.require_any()
        connections = {name: runtime_for_session(each, sites.console) for name, each in sessions.items()}
        yield _Proxies(sites, sessions, connections)


def _require_no_unlisted_proxies(session: Session, done: str) -> None:
    """An inventory that is outdated, or was edited and not applied, may lack proxies that still serve clients."""
    installed = parts_in_effect(session.records.record.revisions) if session.records else {}
    listed = guarded_parts(session.context.inventory)
    if unlisted := [part for part in installed if part.startswith(("proxy ", "site")) and part not in listed]:
        raise NotConverged(
            f"{done}, but this is not in effect on the proxies that {session.context.inventory.path} does not list",
            detail=["the other site" if part == "site" else part for part in unlisted],
            hint="get the current inventory, or remove them with kbpg apply-all; then run this command again",
        )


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
