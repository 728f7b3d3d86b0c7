"""Replace the CA, at one site or at both.

Each stage is a state of the controller's files (`credentials/ca_replacement.py`), which the usual steps install.
The next one begins only when every site that takes part has the last.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Protocol

from kbpg.common.errors import NotConverged, Refused
from kbpg.common.local import format_kbpg_command
from kbpg.common.phases import Begins, Phase, Progress
from kbpg.common.secret import Secret
from kbpg.credentials import ca_replacement as files
from kbpg.credentials import certificate_store
from kbpg.credentials.certificate_store import CA_FILE, CaStage, Pki
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.credentials.certificates.parsing import is_issued_by, parse_certificates
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Runtime
from kbpg.inventory.model import Inventory
from kbpg.inventory.topology import SiteRole
from kbpg.operations import certificate_reload
from kbpg.services import installed_certificates as installed
from kbpg.services.consensus import consensus_store
from kbpg.services.site_changes import SharedChange

COMMAND = ("credentials", "replace-ca")
FINISH = (*COMMAND, "finish")
NEW_CA = SharedChange("the new CA", FINISH)
ROLE_TIMEOUT = 60.0


class ReplaceCaPhase(Phase):
    TRUST = Begins("making every service trust both CAs")
    ISSUE = Begins("installing certificates from the new CA")
    RETIRE = Begins("removing the old CA")
    CATCH_UP = Begins("installing the new CA at once on {hosts}, which cannot verify it")
    CLEAN_UP = Begins()


class SiteSession(Protocol):
    def create_runtime(self, context: Context) -> Runtime: ...

    def mask(self, secrets: Iterable[Secret]) -> None:
        """Keep these secrets out of the journal and the output."""

    def read_role(self, runtime: Runtime) -> SiteRole | None: ...

    def record_ca(self, context: Context) -> None:
        """Record on the hosts that this is the current CA."""

    def install_certificates(self, context: Context, role: SiteRole | None) -> None:
        """Run the steps that install certificates. Raises `NotConverged`."""


class Operator(Protocol):
    def announce(self, title: str) -> None: ...

    def warn(self, text: str) -> None: ...

    def confirm(self, question: str) -> None:
        """Raises `KbpgError` unless the answer is yes."""

    def record_pending(self, change: SharedChange) -> None:
        """Have `kbpg diagnose` report the change until both sites have it."""


class LockedSite:
    """A site whose hosts are connected, except lost ones. Its context follows the controller's files."""

    def __init__(self, name: str, role: SiteRole | None, context: Context, session: SiteSession) -> None:
        self.name = name
        self.role = role
        self.runtime = session.create_runtime(context)
        self._session = session

    @property
    def lost_hosts(self) -> list[str]:
        return sorted(self.runtime.context.scope.lost)

    def command(self, *words: str) -> str:
        return format_kbpg_command(self.runtime.context.inventory.path, *words)

    def read_files(self) -> None:
        context = self.runtime.context
        context = replace(context, pki=pki_for_inventory(context.inventory))
        self._session.mask(context.pki.private_keys())
        if context.pki.unavailable and not installed.hosts_behind(context, self.read_installed()):
            context = installed.with_certificates_from_hosts(context, self.runtime.hosts, early=True)
            self._session.mask(context.pki.private_keys())
        self.runtime = self._session.create_runtime(context)

    def read_installed(self) -> Facts:
        return self.runtime.refresh_facts(installed.certificate_facts(self.runtime.context))

    def hosts_behind(self) -> list[str]:
        return installed.hosts_behind(self.runtime.context, self.read_installed())

    def record_ca(self) -> None:
        self._session.record_ca(self.runtime.context)

    def apply(self) -> None:
        self._session.install_certificates(self.runtime.context, self.role)

    def catch_up(self, names: Sequence[str], *, other_is_source: bool) -> None:
        context = self.runtime.context
        Progress(self.runtime.report).begin(ReplaceCaPhase.CATCH_UP, hosts=", ".join(names))
        certificate_store.write(context.pki, certificate_store.load(context.inventory.pki_path))
        self.read_files()
        certificate_reload.trust_former_ca_for_other_site(self.runtime)
        certificate_reload.install_at_once(self.runtime, names)
        if context.inventory.site:
            self.role = self._await_role(other_is_source=other_is_source)
        certificate_reload.finish_installation(
            self.runtime, names, reload_proxies=self.role is SiteRole.FENCED
        )

    def _await_role(self, *, other_is_source: bool) -> SiteRole:
        """A former source that has just returned needs some seconds to fence itself."""
        for _ in self.runtime.poll(ROLE_TIMEOUT):
            role = self._session.read_role(self.runtime)
            if role and not (other_is_source and role is SiteRole.SOURCE):
                return role
        problem = "claims to be the source too" if role else "does not report its role"
        raise NotConverged(f"site {self.name} {problem}", hint=self.command("diagnose"))


class CaReplacement:
    """`locked` has the installed sites that can be changed. `down` names the one without a reachable db host."""

    def __init__(
        self, inventory: Inventory, locked: Sequence[LockedSite], down: str | None, operator: Operator
    ) -> None:
        self.locked = locked
        self.down = down
        self._inventory = inventory
        self._operator = operator
        self._progress = Progress(operator.announce)

    @property
    def pki(self) -> Pki:
        return self.locked[0].runtime.context.pki

    @property
    def directory(self) -> Path:
        return self._inventory.pki_path

    def read_files(self) -> None:
        for each in self.locked:
            each.read_files()

    def rolling_sites(self) -> list[LockedSite]:
        """Return the sites at which the steps can run."""
        return [each for each in self.locked if each.role is not SiteRole.FENCED and not each.hosts_behind()]

    def run(self, *, finish: bool) -> bool:
        """Return whether the new CA is in use; otherwise it is only trusted."""
        for each in self.locked:
            self._confirm_quorum_loss(each)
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

    def _confirm_quorum_loss(self, site: LockedSite) -> None:
        """etcd reads its CA only at startup."""
        context = site.runtime.context
        store = consensus_store(context)
        if store.own_containers and context.has_lost_spare_voters:
            names = ", ".join(site.lost_hosts)
            self._operator.warn(
                f"without {names}, {store.title} has no quorum while each other member restarts: "
                "writes may be interrupted, but no commit is lost"
            )
            self._operator.confirm(f"continue without {names}?")

    def _has_expired(self, *, finish: bool) -> bool:
        """Return whether certificates have expired, which rules out a rollout.

        Raises `Refused` if the old CA can renew them, or if clients may still depend on others.
        """
        now = datetime.now(UTC)
        certificates = [
            certificate
            for each in self.locked
            for certificate in installed.host_certificates(
                each.runtime.context, each.read_installed()
            ).values()
        ]
        expired = [each for each in certificates if each.not_valid_after_utc <= now]
        valid = [ca for ca in parse_certificates(self.pki.ca) if ca.not_valid_after_utc > now]
        if self.pki.ca_key and any(is_issued_by(each, ca) for each in expired for ca in valid):
            raise Refused(
                "certificates have expired, but their CA has not",
                hint=f"run {self._command('credentials', 'renew-tls')} first",
            )
        if 0 < len(expired) < len(certificates) and not (finish and self.pki.replacement):
            self._add_new_ca()
            raise Refused(
                "some certificates have expired, so all must be replaced at once; no host was changed",
                hint=f"give {self.directory / CA_FILE}, which now has the new CA too, to the clients, "
                f"then run {self._command(*FINISH)}",
            )
        return bool(expired)

    def _add_new_ca(self) -> None:
        if self.pki.replacement is None:
            files.add_new_ca(self.directory, self.pki, self._inventory.cluster.name)

    def _skip_to_new_ca(self) -> None:
        self._operator.warn(
            "certificates have expired, so all are replaced at once; clients need the new ca.crt"
        )
        if self.down:
            self._operator.warn(
                f"site {self.down} is down, and cannot verify this site: it will not fence itself"
            )
        self._operator.confirm("replace the CA now?")
        self._add_new_ca()
        files.switch_to_new_key(self.directory)

    def _trust_both(self, *, finish: bool) -> None:
        if finish and self.pki.replacement is None:
            raise Refused(
                "no replacement of the CA has been started",
                hint=f"run {self._command(*COMMAND)}, and give the clients its ca.crt first",
            )
        for each in self.locked:
            if each.role is SiteRole.FENCED:
                raise Refused(
                    f"site {each.name} is fenced",
                    hint=f"run {each.command('site', 'rejoin')} first",
                )
        self.read_files()  # fails before any change if a certificate is lacking
        rolling = self.rolling_sites()
        if self._inventory.peer and not any(each.role is SiteRole.SOURCE for each in rolling):
            raise Refused(
                "the CA can only be replaced while the source is available",
                hint="bring it back, or promote the standby with kbpg site promote",
            )
        if finish and self.down:
            self._confirm_without(self.down)
        self._add_new_ca()
        self.read_files()
        self._progress.begin(ReplaceCaPhase.TRUST)
        for each in rolling:
            each.apply()
            certificate_reload.require_new_ca_trusted(each.runtime)
            each.record_ca()

    def _confirm_without(self, down: str) -> None:
        source = self.locked[0]
        certificates = installed.host_certificates(source.runtime.context, source.read_installed())
        until = min(each.not_valid_after_utc for each in certificates.values())
        self._operator.warn(
            f"site {down} is down. Until this command is run again with it, it cannot replicate"
        )
        self._operator.warn(
            f"or forward clients. If it was the source, it still fences itself, until {until:%Y-%m-%d}"
        )
        self._operator.confirm(f"continue without site {down}?")

    def _switch_to_new_key(self) -> None:
        rolling = self.rolling_sites()
        if self.down or len(rolling) < len(self.locked):
            for each in rolling:
                certificate_reload.keep_former_certificates(each.runtime)
        files.switch_to_new_key(self.directory)

    def _issue(self) -> None:
        self._operator.record_pending(NEW_CA)
        for each in self.locked:
            certificate_reload.trust_former_ca_for_other_site(each.runtime)
        self._progress.begin(ReplaceCaPhase.ISSUE)
        for each in self.rolling_sites():
            each.read_files()  # the sites share kbpg's own certificate, which the first one has saved
            each.apply()
        files.remove_old_ca(self.directory)
        self.read_files()

    def _retire(self) -> None:
        for each in self.locked:
            each.record_ca()
        self._progress.begin(ReplaceCaPhase.RETIRE)
        for each in self.locked:
            each.read_files()
            if names := each.hosts_behind():
                roles = [other.role for other in self.locked if other is not each]
                each.catch_up(names, other_is_source=SiteRole.SOURCE in roles)
        self._remove_from_hosts(certificate_reload.FORMER_CERTIFICATE)
        for each in sorted(self.rolling_sites(), key=lambda each: each.role is not SiteRole.SOURCE):
            each.read_files()
            each.apply()
        self._progress.begin(ReplaceCaPhase.CLEAN_UP)
        self._remove_from_hosts(certificate_reload.FORMER_CA)

    def _remove_from_hosts(self, file: str) -> None:
        if self.down:
            return
        for each in self.locked:
            certificate_reload.remove_former_file(each.runtime, file)

    def _command(self, *words: str) -> str:
        return format_kbpg_command(self._inventory.path, *words)
