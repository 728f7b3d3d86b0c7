"""`kbpg credentials replace-ca`: its sessions, prompts and output. The work is in `operations/replace_ca.py`."""

from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass, replace

from kbpg.cli import output
from kbpg.cli.applying.all_sites import AllSites, Target, open_all_sites, read_site_role
from kbpg.cli.applying.apply import apply_steps
from kbpg.cli.applying.apply_run import ApplyRequest, ApplyRun
from kbpg.cli.console import Line, Style, require_confirmation
from kbpg.cli.session import Session
from kbpg.cli.session_setup import open_session_with_spinner, runtime_for_session
from kbpg.common.errors import NotConverged, Refused, UsageError
from kbpg.common.secret import Secret
from kbpg.credentials import ca_replacement as files
from kbpg.credentials.certificate_store import CA_FILE
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.engine.needs import ANY_SITE, Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.inventory.load import load
from kbpg.inventory.topology import SiteRole
from kbpg.operations.replace_ca import COMMAND, FINISH, NEW_CA, CaReplacement, LockedSite
from kbpg.services import installed_certificates as installed
from kbpg.services.site_changes import SharedChange
from kbpg.steps.rotation import certificate_steps

REPLACE_CA_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={*ANY_SITE, Situation.MISSED_CA_REPLACEMENT},
    effects={Effect.REPLACES_CA, Effect.LEAVES_OUT_LOST_HOSTS},
)
"""It brings hosts with any certificates up to date, at a site in any role."""


@dataclass(frozen=True)
class _SiteSession:
    target: Target
    session: Session
    sites: AllSites

    def create_runtime(self, context: Context) -> Runtime:
        return runtime_for_session(replace(self.session, context=context), self.sites.console)

    def mask(self, secrets: Iterable[Secret]) -> None:
        self.session.learn(secrets)

    def read_role(self, runtime: Runtime) -> SiteRole | None:
        return read_site_role(runtime)

    def record_ca(self, context: Context) -> None:
        if self.session.records:
            self.session.records.record_ca(context)

    def install_certificates(self, context: Context, role: SiteRole | None) -> None:
        session = replace(self.session, context=context)
        console = self.sites.console
        steps = certificate_steps(context)
        self.sites.announce(replace(self.target, role=role))
        request = ApplyRequest(steps, partial_name="kbpg credentials replace-ca")
        report = apply_steps(ApplyRun(self.target.options, console, session, request))
        if report.has_failures:
            console.stop_spinner()
            console.log(output.format_failure_report(report))
            raise NotConverged("the replacement of the CA is unfinished", hint="run the same command again")


@dataclass(frozen=True)
class _ConsoleOperator:
    sites: AllSites

    def announce(self, title: str) -> None:
        self.sites.console.log_line(title, Style.TITLE)

    def warn(self, text: str) -> None:
        self.sites.console.stop_spinner()
        self.sites.console.log_line(text, Style.WARNING)

    def confirm(self, question: str) -> None:
        require_confirmation(self.sites.own.options, self.sites.console, question)

    def record_pending(self, change: SharedChange) -> None:
        self.sites.record(change)


def replace_ca(options: Options, *, finish: bool) -> None:
    inventory = load(options.inventory_path)
    if inventory.user_certificates_path:
        raise UsageError(
            f"kbpg does not manage the certificates in {inventory.user_certificates_path}",
            hint="docs/tls.md shows how to replace your own CA",
        )
    with open_all_sites(options) as sites, ExitStack() as stack:
        replacement = _lock_sites(sites, stack)
        in_use = replacement.run(finish=finish)
        _report(sites, replacement, in_use=in_use)
        if in_use:
            sites.conclude(NEW_CA)
        if in_use and not _unreachable_hosts(options, replacement):
            files.forget_former_ca(replacement.directory)


def _unreachable_hosts(options: Options, replacement: CaReplacement) -> list[str]:
    """Such a host may return with its old certificate, which only an unfinished replacement can deal with."""
    return [name for each in replacement.locked for name in each.lost_hosts if name in options.without]


def _lock_sites(sites: AllSites, stack: ExitStack) -> CaReplacement:
    locked = []
    down = None
    for target in sites.targets:
        reachable = target.connection.hosts if target.connection else ()
        if sites.is_pair and not any(host.name in reachable for host in target.inventory.db):
            down = target.name
            sites.missed[down] = target.obstacle or "it is down"
            continue
        session = stack.enter_context(
            open_session_with_spinner(target.options, sites.console, " ".join(COMMAND), REPLACE_CA_NEEDS)
        )
        site = LockedSite(target.name, target.role, session.context, _SiteSession(target, session, sites))
        if installed.host_certificates(session.context, site.read_installed()):
            locked.append(site)
    if not locked:
        sites.require(sites.own)
        raise Refused(
            "no host has a certificate", hint=f"install the cluster: {sites.own.command('apply-all')}"
        )
    if CA_FILE in locked[0].runtime.context.pki.fresh:
        raise Refused(
            f"{sites.own.inventory.pki_path / CA_FILE} is missing",
            hint="restore it from a backup, or from the hosts with kbpg recover",
        )
    return CaReplacement(sites.own.inventory, locked, down, _ConsoleOperator(sites))


def _report(sites: AllSites, replacement: CaReplacement, *, in_use: bool) -> None:
    bundle = replacement.directory / CA_FILE
    where = f" at site {replacement.locked[0].name}" if replacement.down else ""
    fenced = [each for each in replacement.locked if each.role is SiteRole.FENCED]
    unreachable = _unreachable_hosts(sites.own.options, replacement)
    if in_use:
        lines = [Line(f"the CA has been replaced{where}", Style.GOOD)]
        todo = [f"give clients {bundle} again, so that they stop trusting the old CA"]
        todo += [f"{each.command('site', 'rejoin')}, then {each.command('apply-all')}" for each in fenced]
        todo += [
            f"install {', '.join(each.lost_hosts)} with {each.command('apply-all')}"
            for each in replacement.locked
            if each.lost_hosts
        ]
        if unreachable:
            todo.append(f"when all hosts are reachable, {sites.own.command(*FINISH)}")
    else:
        lines = [
            Line(f"all services{where} trust both CAs; their certificates are still the old ones", Style.GOOD)
        ]
        lines += [Line(f"site {name} is down, and was left out", Style.WARNING) for name in sites.missed]
        without = [word for name in unreachable for word in ("--without", name)]
        todo = [
            f"give {bundle} to every client that verifies certificates",
            sites.own.command(*FINISH, *without),
        ]
    todo.insert(0, f"back up or commit {replacement.directory.parent}")
    document = {
        "replaced": in_use,
        "ca_file": str(bundle),
        "pending_sites": list(sites.missed),
        "next": todo,
    }
    sites.console.report(document, [*lines, *(Line(f"next: {text}", Style.HINT) for text in todo)])
