"""`kbpg credentials replace-ca`.

Each stage is a state of the controller's files (`credentials/ca_replacement.py`), which the usual steps install.
The next one begins only when every site that takes part has the last.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from kbpg.cli import output
from kbpg.cli.all_sites import AllSites, Target, open_all_sites, read_site_role
from kbpg.cli.apply import apply_steps
from kbpg.cli.apply_run import ApplyRequest, ApplyRun
from kbpg.cli.console import Line, Style, require_confirmation
from kbpg.cli.session_setup import open_session_with_spinner, site_for_session
from kbpg.credentials import ca_replacement as files
from kbpg.credentials import certificate_store
from kbpg.credentials.certificate_store import CaStage, Pki
from kbpg.credentials.certificates import is_issued_by, parse_certificates, pki_for_inventory
from kbpg.engine.facts import Facts
from kbpg.engine.options import Options
from kbpg.errors import NotConverged, Refused, UsageError
from kbpg.inventory.load import load
from kbpg.inventory.topology import SiteRole
from kbpg.needs import ANY_SITE, Access, Effect, Needs, Situation
from kbpg.operations import ca_replacement as operation
from kbpg.phases import Begins, Phase
from kbpg.services import installed_certificates as installed
from kbpg.services.site_changes import SharedChange
from kbpg.session import Session
from kbpg.steps.rotation import certificate_steps

COMMAND = ("credentials", "replace-ca")
FINISH = (*COMMAND, "finish")
NEW_CA = SharedChange("the new CA", FINISH)
ROLE_TIMEOUT = 60.0

REPLACE_CA_NEEDS = Needs(
    Access.CONFIGURE, runs_despite={*ANY_SITE, Situation.MISSED_CA_REPLACEMENT}, effects={Effect.REPLACES_CA}
)
"""It brings hosts with any certificates up to date, at a site in any role."""


class ReplaceCaPhase(Phase):
    TRUST = Begins("making every service trust both CAs")
    ISSUE = Begins("installing certificates from the new CA")
    RETIRE = Begins("removing the old CA")
    CATCH_UP = Begins("installing the new CA at once on {hosts}, which cannot verify it")
    CLEAN_UP = Begins()


class _LockedSite:
    """A site whose hosts are all connected. Its context follows the controller's files."""

    def __init__(self, target: Target, session: Session, sites: AllSites) -> None:
        self.target, self._session, self._sites, self._console = target, session, sites, sites.console
        self.site = site_for_session(session, self._console)
        self.role = target.role

    def read_files(self) -> None:
        context = self._session.context
        context = replace(context, pki=pki_for_inventory(context.inventory))
        self._session.learn(context.pki.private_keys())
        if context.pki.unavailable and not installed.hosts_behind(context, self.read_installed()):
            context = installed.with_certificates_from_hosts(context, self.site.hosts, early=True)
            self._session.learn(context.pki.private_keys())
        self._session = replace(self._session, context=context)
        self.site = site_for_session(self._session, self._console)

    def read_installed(self) -> Facts:
        return self.site.refresh_facts(installed.certificate_facts(self.site.context))

    def hosts_behind(self) -> list[str]:
        return installed.hosts_behind(self.site.context, self.read_installed())

    def record_ca(self) -> None:
        if self._session.records:
            self._session.records.record_ca(self.site.context)

    def apply(self) -> None:
        """Run the steps that install certificates. Raises `NotConverged`."""
        session, console, steps = self._session, self._console, certificate_steps(self.site.context)
        self._sites.announce(replace(self.target, role=self.role))
        request = ApplyRequest(steps, partial_name="kbpg credentials replace-ca")
        report = apply_steps(ApplyRun(self.target.options, console, session, request))
        if report.has_failures:
            console.stop_spinner()
            console.log(output.format_failure_report(report))
            raise NotConverged("the replacement of the CA is unfinished", hint="run the same command again")

    def catch_up(self, names: Sequence[str], *, other_is_source: bool) -> None:
        context = self.site.context
        ReplaceCaPhase.CATCH_UP.begin(self.site.say, hosts=", ".join(names))
        certificate_store.write(context.pki, certificate_store.load(context.inventory.pki_path))
        self.read_files()
        operation.trust_former_ca_for_other_site(self.site)
        operation.install_at_once(self.site, names)
        if context.inventory.site:
            self.role = self._await_role(other_is_source=other_is_source)
        operation.finish_installation(self.site, names, restart_proxies=self.role is SiteRole.FENCED)

    def _await_role(self, *, other_is_source: bool) -> SiteRole:
        """A former source that has just returned needs some seconds to fence itself."""
        for _ in self.site.poll(ROLE_TIMEOUT):
            role = read_site_role(self.site)
            if role and not (other_is_source and role is SiteRole.SOURCE):
                return role
        problem = "claims to be the source too" if role else "does not report its role"
        raise NotConverged(f"site {self.target.name} {problem}", hint=self.target.command("diagnose"))


@dataclass
class _Replacement:
    """`locked` has the installed sites that can be changed, and `down` the one whose db hosts are all unreachable."""

    sites: AllSites
    locked: Sequence[_LockedSite]
    down: Target | None

    @property
    def pki(self) -> Pki:
        return self.locked[0].site.context.pki

    @property
    def directory(self) -> Path:
        return self.sites.own.inventory.pki_path

    def read_files(self) -> None:
        for each in self.locked:
            each.read_files()

    def rolling_sites(self) -> list[_LockedSite]:
        """Return the sites at which the steps can run."""
        return [each for each in self.locked if each.role is not SiteRole.FENCED and not each.hosts_behind()]

    def begin(self, phase: ReplaceCaPhase) -> None:
        phase.begin(lambda text: self.sites.console.log_line(text, Style.TITLE))

    def run(self, *, finish: bool) -> bool:
        """Return whether the new CA is in use; otherwise it is only trusted."""
        if self.pki.replacement in (None, CaStage.TRUSTING):
            if self._has_expired(finish=finish):
                self._skip_to_new_ca()
            else:
                self._trust_both(finish=finish)
                if not finish:
                    return False
                self._switch_to_new_key()
        self.read_files()
        if self.pki.replacement is CaStage.ISSUING:
            self._issue()
        self._retire()
        return True

    def _has_expired(self, *, finish: bool) -> bool:
        """Return whether certificates have expired, which rules out a rollout.

        Raises `Refused` if the old CA can renew them, or if clients may still depend on others.
        """
        now = datetime.now(UTC)
        certificates = [
            certificate
            for each in self.locked
            for certificate in installed.host_certificates(each.site.context, each.read_installed()).values()
        ]
        expired = [each for each in certificates if each.not_valid_after_utc <= now]
        valid = [ca for ca in parse_certificates(self.pki.ca) if ca.not_valid_after_utc > now]
        if self.pki.ca_key and any(is_issued_by(each, ca) for each in expired for ca in valid):
            raise Refused(
                "certificates have expired, but their CA has not",
                hint=f"run {self.sites.own.command('credentials', 'renew-tls')} first",
            )
        if 0 < len(expired) < len(certificates) and not (finish and self.pki.replacement):
            self._add_new_ca()
            raise Refused(
                "some certificates have expired, so all must be replaced at once; no host was changed",
                hint=f"give {self.directory / files.CA_FILE}, which now has the new CA too, to the clients, "
                f"then run {self.sites.own.command(*FINISH)}",
            )
        return bool(expired)

    def _add_new_ca(self) -> None:
        if self.pki.replacement is None:
            files.add_new_ca(self.directory, self.pki, self.sites.own.inventory.cluster.name)

    def _skip_to_new_ca(self) -> None:
        self._warn("certificates have expired, so all are replaced at once; clients need the new ca.crt")
        if self.down:
            self._warn(
                f"site {self.down.name} is down, and cannot verify this site: it will not fence itself"
            )
        require_confirmation(self.sites.own.options, self.sites.console, "replace the CA now?")
        self._add_new_ca()
        files.switch_to_new_key(self.directory)

    def _trust_both(self, *, finish: bool) -> None:
        if finish and self.pki.replacement is None:
            raise Refused(
                "no replacement of the CA has been started",
                hint=f"run {self.sites.own.command(*COMMAND)}, and give the clients its ca.crt first",
            )
        for each in self.locked:
            if each.role is SiteRole.FENCED:
                raise Refused(
                    f"site {each.target.name} is fenced",
                    hint=f"run {each.target.command('site', 'rejoin')} first",
                )
        self.read_files()  # fails before any change if a certificate is lacking
        rolling = self.rolling_sites()
        if self.sites.is_pair and not any(each.role is SiteRole.SOURCE for each in rolling):
            raise Refused(
                "the CA can only be replaced while the source is available",
                hint="bring it back, or promote the standby with kbpg site promote",
            )
        if finish and self.down:
            self._confirm_without(self.down)
        self._add_new_ca()
        self.read_files()
        self.begin(ReplaceCaPhase.TRUST)
        for each in rolling:
            each.apply()
            operation.require_new_ca_trusted(each.site)
            each.record_ca()

    def _confirm_without(self, down: Target) -> None:
        source = self.locked[0]
        certificates = installed.host_certificates(source.site.context, source.read_installed())
        until = min(each.not_valid_after_utc for each in certificates.values())
        self._warn(f"site {down.name} is down. Until this command is run again with it, it cannot replicate")
        self._warn(
            f"or forward clients. If it was the source, it still fences itself, until {until:%Y-%m-%d}"
        )
        require_confirmation(
            self.sites.own.options, self.sites.console, f"continue without site {down.name}?"
        )

    def _switch_to_new_key(self) -> None:
        rolling = self.rolling_sites()
        if self.down or len(rolling) < len(self.locked):
            for each in rolling:
                operation.keep_former_certificates(each.site)
        files.switch_to_new_key(self.directory)

    def _issue(self) -> None:
        self.sites.record(NEW_CA)
        for each in self.locked:
            operation.trust_former_ca_for_other_site(each.site)
        self.begin(ReplaceCaPhase.ISSUE)
        for each in self.rolling_sites():
            each.read_files()  # the sites share kbpg's own certificate, which the first one has saved
            each.apply()
        files.remove_old_ca(self.directory)
        self.read_files()

    def _retire(self) -> None:
        for each in self.locked:
            each.record_ca()
        self.begin(ReplaceCaPhase.RETIRE)
        for each in self.locked:
            each.read_files()
            if names := each.hosts_behind():
                roles = [other.role for other in self.locked if other is not each]
                each.catch_up(names, other_is_source=SiteRole.SOURCE in roles)
        self._remove_from_hosts(operation.FORMER_CERTIFICATE)
        for each in sorted(self.rolling_sites(), key=lambda each: each.role is not SiteRole.SOURCE):
            each.read_files()
            each.apply()
        self.begin(ReplaceCaPhase.CLEAN_UP)
        self._remove_from_hosts(operation.FORMER_CA)

    def _remove_from_hosts(self, file: str) -> None:
        for each in () if self.down else self.locked:
            operation.remove_former_file(each.site, file)

    def _warn(self, text: str) -> None:
        self.sites.console.stop_spinner()
        self.sites.console.log_line(text, Style.WARNING)


def replace_ca(options: Options, *, finish: bool) -> None:
    inventory = load(options.inventory_path)
    if inventory.user_certificates_path:
        raise UsageError(
            f"kbpg does not manage the certificates in {inventory.user_certificates_path}",
            hint="docs/tls.md shows how to replace your own CA",
        )
    if options.limit:
        raise UsageError("the CA cannot be replaced with --host", hint="all hosts must trust each other")
    with open_all_sites(options) as sites, ExitStack() as stack:
        replacement = _lock_sites(sites, stack)
        in_use = replacement.run(finish=finish)
        if replacement.down:
            sites.missed[replacement.down.name] = replacement.down.obstacle or "it is down"
        _report(replacement, in_use=in_use)
        if in_use:
            sites.conclude(NEW_CA)
            files.forget_former_ca(replacement.directory)


def _lock_sites(sites: AllSites, stack: ExitStack) -> _Replacement:
    locked, down = [], None
    for target in sites.targets:
        reachable = target.connection.hosts if target.connection else ()
        if sites.is_pair and not any(host.name in reachable for host in target.inventory.db):
            down = target
            continue
        session = stack.enter_context(
            open_session_with_spinner(target.options, sites.console, " ".join(COMMAND), REPLACE_CA_NEEDS)
        )
        site = _LockedSite(target, session, sites)
        if installed.host_certificates(session.context, site.read_installed()):
            locked.append(site)
    if not locked:
        sites.require(sites.own)
        raise Refused(
            "no host has a certificate", hint=f"install the cluster: {sites.own.command('apply-all')}"
        )
    if files.CA_FILE in locked[0].site.context.pki.fresh:
        raise Refused(
            f"{sites.own.inventory.pki_path / files.CA_FILE} is missing",
            hint="restore it from a backup, or from the hosts with kbpg recover",
        )
    return _Replacement(sites, locked, down)


def _report(replacement: _Replacement, *, in_use: bool) -> None:
    sites, bundle = replacement.sites, replacement.directory / files.CA_FILE
    where = f" at site {replacement.locked[0].target.name}" if replacement.down else ""
    fenced = [each.target for each in replacement.locked if each.role is SiteRole.FENCED]
    if in_use:
        lines = [Line(f"the CA has been replaced{where}", Style.GOOD)]
        todo = [f"give clients {bundle} again, so that they stop trusting the old CA"]
        todo += [f"{each.command('site', 'rejoin')}, then {each.command('apply-all')}" for each in fenced]
    else:
        lines = [
            Line(f"all services{where} trust both CAs; their certificates are still the old ones", Style.GOOD)
        ]
        lines += [Line(f"site {name} is down, and was left out", Style.WARNING) for name in sites.missed]
        todo = [f"give {bundle} to every client that verifies certificates", sites.own.command(*FINISH)]
    todo.insert(0, f"back up or commit {replacement.directory.parent}")
    document = {
        "replaced": in_use,
        "ca_file": str(bundle),
        "pending_sites": list(sites.missed),
        "next": todo,
    }
    sites.console.report(document, [*lines, *(Line(f"next: {text}", Style.HINT) for text in todo)])
