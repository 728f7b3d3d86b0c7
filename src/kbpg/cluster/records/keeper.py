"""A session's use of the hosts' record: refuse outdated files, enforce `cluster.protect`, record what is applied."""

import secrets
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import cached_property

from kbpg.cluster.records import outdated
from kbpg.cluster.records.agreement import Copies
from kbpg.cluster.records.applied import (
    APPLIED_STATE,
    Origin,
    Result,
    Revision,
    SiteFiles,
    newest_copy,
    read_copies,
)
from kbpg.cluster.records.checkout import Checkout
from kbpg.cluster.records.compat_record import redact_revisions
from kbpg.cluster.records.image_updates import ImageUpdates
from kbpg.cluster.records.snapshot import Settings, Snapshot, settings_with_ssh, snapshot_of_contents
from kbpg.cluster.workflow import OpeningSession
from kbpg.common.errors import HostError, InputError, KbpgError, Refused, UsageError
from kbpg.common.local import format_kbpg_command
from kbpg.common.parallel import parallel_map
from kbpg.common.prompts import YesNoPrompt
from kbpg.common.version import kbpg_version
from kbpg.engine.compare import Report
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactsByHost, merge_facts
from kbpg.engine.journal import run_metadata
from kbpg.engine.model import CONTROLLER, Status
from kbpg.engine.transport.host import Writer
from kbpg.inventory.load import parse, read_inventory_bytes
from kbpg.inventory.model import Inventory
from kbpg.services.data_directory import cluster_record_fact
lazy from kbpg.cluster.records.compat_defaults import current_defaults, pending_defaults


class OutdatedFiles(Refused):
    """The controller's files are older than what was applied to the cluster."""


def applied_facts(context: Context) -> FactsByHost:
    return merge_facts(
        dict.fromkeys(context.host_names, (APPLIED_STATE.fact(context),)),
        dict.fromkeys(
            context.db_names, (outdated.installed_ca_fact(context), cluster_record_fact(context.inventory))
        ),
    )


def _recoverable_part(files: SiteFiles | None) -> Settings | None:
    """Unlike a revision's settings, it includes how the hosts are reached, which `kbpg recover` needs."""
    return settings_with_ssh(files.text, files.shared_text) if files else None


class Records:
    """`source` is the inventory file as the session read it, and `facts` has the results of `applied_facts`.

    A run that `rebuilds` the cluster records its secrets even if it fails.
    Raises `Refused` if a host has a newer state format.
    """

    def __init__(
        self,
        opening: OpeningSession,
        source: bytes,
        facts: Facts,
        ask: YesNoPrompt | None = None,
        *,
        rebuilds: bool = False,
    ) -> None:
        self._opening = opening
        self._source = source
        self._facts = facts
        self._ask = ask
        self._context = opening.context
        self._options = opening.options
        self._report = opening.report
        self._inventory = opening.context.inventory
        self._rebuilds = rebuilds
        self._confirmed = False
        copies = read_copies(self._context, facts)
        name = self._inventory.cluster.name
        self._serials = {host: each.serial if each else -1 for host, each in copies.items()}
        self.copies = Copies(copies)
        self.record = self.copies.with_sole_sources(newest_copy(self._context, copies))
        self._stored = self.record.model_dump()
        redact_revisions(self.record)
        self.checkout = Checkout(self._inventory.path, name, self._inventory.shared_path)
        self._in_effect = outdated.parts_in_effect(self.record.revisions)
        if copies and not any(copies.values()):
            self._report(
                f"{APPLIED_STATE.path(self._context)} is damaged: outdated files cannot be recognized"
            )
            self._in_effect = {outdated.PROTECTION: "turn cluster.protect off, if it was on"}
        self.was_protected = outdated.PROTECTION in self._in_effect
        self.protected = self.was_protected or self._inventory.cluster.protect

    @cached_property
    def snapshot(self) -> Snapshot:
        return snapshot_of_contents(self._source, self._inventory.sources.shared, self.record.fingerprint)

    @property
    def has_complete_run(self) -> bool:
        """Whether all steps have succeeded on all hosts, for any recorded revision."""
        return any(each.result == "applied" for each in self.record.revisions)

    def _command(self, *words: str) -> str:
        return format_kbpg_command(self._inventory.path, *words)

    # --- Checks ---

    @cached_property
    def superseded(self) -> Refused | None:
        found = outdated.superseded_secrets(self._context, self.record, self._facts)
        if not found:
            return None
        return OutdatedFiles(
            f"the credentials in {self._inventory.credentials_path.parent} are superseded",
            detail=list(found.values()),
            hint="get the current files, for example with git pull (docs/teams.md); to return to these on purpose: "
            + self._command("apply-all", "--allow-superseded"),
        )

    @cached_property
    def reverts(self) -> list[outdated.Revert]:
        found = outdated.find_reverts(self.record, self.snapshot.settings, self.checkout)
        if self.record.revisions and not found:
            self.checkout.mark_seen(self.record.revisions[-1].id)
        return found

    @cached_property
    def stale(self) -> Refused | None:
        lines = [str(each) for each in self.reverts if not each.deliberate]
        advice = f"catch up with git pull, or with {self._command('inventory', 'pull')}"
        rotation = self.record.rotation
        if rotation and rotation.checkout != self.checkout.id and not self._context.credentials.previous:
            lines.append(f"the password rotation by {rotation} has not finished, and would be aborted")
            advice = "have it finished there with kbpg credentials resume-rotation, and get the current files"
        if not lines:
            return None
        return OutdatedFiles(
            f"{self._inventory.path} is outdated: applying it would revert changes made from elsewhere",
            detail=lines,
            hint=f"{advice}; to revert them on purpose: {self._command('apply-all', '--allow-revert')}",
        )

    def guarded_changes(self, installed: Context) -> list[str]:
        """Return the changes that `cluster.protect` covers. `installed` has the consensus store in use."""
        desired = outdated.guarded_parts(self._inventory)
        found = [text for part, text in self._in_effect.items() if part not in desired]
        if installed.inventory.consensus != self._inventory.consensus:
            found.append(outdated.describe_store_change(installed.inventory))
        return list(dict.fromkeys(found))

    @property
    def former_hosts(self) -> list[str]:
        """The addresses of the hosts that the cluster may have."""
        return outdated.host_addresses(self._in_effect)

    def changed_defaults(self) -> list[str]:
        """Describe the new defaults that the cluster has yet to get. kbpg 0.1 to 0.3 kept no record."""
        fact = cluster_record_fact(self._inventory)
        is_installed = any(self._facts.get_or_none(fact, name) for name in self._context.db_names)
        if not (self.record.revisions or is_installed):
            return []
        pending = pending_defaults(self.record.revisions, self.snapshot.settings)
        return [line for each in pending for line in each.lines()]

    def warn(self, *problems: KbpgError | None) -> None:
        for problem in filter(None, problems):
            self._report("warning: " + "\n".join(problem.lines()))

    def require_current_secrets(self) -> None:
        if self.superseded and not self._options.allow_superseded:
            raise self.superseded

    def require_current_inventory(self) -> None:
        """`--yes` does not answer this question, because pipelines always pass it."""
        if self.snapshot.is_reconstructed and self.record.revisions:
            raise OutdatedFiles(
                f"{self._inventory.path} was reconstructed from the other site, and may lack this site's settings",
                hint=f"replace it with {self._command('inventory', 'pull', '--yes')}",
            )
        if keys := self.snapshot.unresolved_keys:
            raise UsageError(
                f"{self._inventory.path} has placeholders from the hosts' record: {', '.join(keys)}",
                hint="fill in their values, which the hosts do not record",
            )
        if not self._serials:
            self._require_absent()
        if deliberate := [str(each) for each in self.reverts if each.deliberate]:
            self.warn(KbpgError("this reverts changes made from elsewhere", detail=deliberate))
        if self.stale is None or self._options.allow_revert:
            return
        if not self.protected:
            self.warn(self.stale)
        elif self._options.yes or not self._confirm(self.stale, "revert them?"):
            raise self.stale

    def _require_absent(self) -> None:
        """A record that could not be read must not pass for an unprotected cluster."""
        for name in self._opening.hosts:
            error = self._facts.get_error(APPLIED_STATE.fact(self._context), name)
            if error and name in self._context.scope:
                raise HostError(name, error.reason) from error

    def confirm_guarded(self, changes: Sequence[str]) -> bool:
        """Raise `Refused` if these changes need a confirmation and get none. Return whether one was given."""
        if not changes or self._confirmed:
            return self._confirmed
        if not self.protected or self._options.yes:
            self.warn(KbpgError("this inventory will:", detail=changes))
            return False
        refusal = Refused(
            f"cluster {self._inventory.cluster.name} is protected, and this inventory would:",
            detail=changes,
            hint=f"nothing was changed; check {self._command('inventory', 'diff')}, then use --yes to proceed",
        )
        if not self._confirm(refusal, "continue?"):
            raise refusal
        self._confirmed = True
        return True

    def _confirm(self, refusal: Refused, question: str) -> bool:
        return bool(self._ask and self._ask("\n".join((*refusal.lines()[:-1], question))))

    def print_notices(self) -> None:
        if self.record.secrets and not (self.superseded or self._context.credentials.previous):
            credentials = self._context.credentials
            changed = self.record.changed_secrets(outdated.secret_values(self._context, credentials))
            if names := sorted(changed.keys() & self.record.secrets.keys() - credentials.generated):
                self._report(f"notice: changed since the last run: {', '.join(names)}")

    # --- Recording ---

    def record_run(
        self, context: Context, run: Callable[[], Report], *, whole: bool, passwords: bool
    ) -> Report:
        """Record the inventory before `run`, which may be killed, and its result afterwards.

        `whole`: it applies all steps to all hosts. `passwords`: if it succeeds, the context's secrets are in effect.
        """
        before = list(self.record.revisions)
        seen = self.checkout.last_seen()

        def withdraw() -> None:
            self.record.revisions = before
            self._save()
            self.checkout.mark_seen(seen)

        self._set_revision(self._inventory, self.snapshot, "unfinished")
        self._save()
        try:
            report = run()
        except Refused, InputError:
            withdraw()
            raise
        changed = any(each.place != CONTROLLER for each in report.outcomes_with_status(Status.CHANGED))
        if report.has_failures and not changed:
            withdraw()
            return report
        result: Result = "failed" if report.has_failures else "applied" if whole else "partial"
        self._set_revision(self._inventory, self.snapshot, result)
        if passwords and (not report.has_failures or self._rebuilds):
            self._set_secrets(context)
        self._save(everywhere=True)
        return report

    def record_edit(self) -> None:
        """Record the inventory if this command has edited it, and has not rolled that back."""
        try:
            source = read_inventory_bytes(self._inventory.path)
            inventory = parse(source, self._inventory.path)
        except InputError:
            return
        if (source, inventory.sources.shared) == (self._source, self._inventory.sources.shared):
            return
        if not self.record.revisions:  # the value from before identifies outdated copies
            self._set_revision(self._inventory, self.snapshot, "partial")
        self._set_revision(inventory, self._snapshot_of(inventory), "partial")
        self._save(everywhere=True)

    def record_rotation(self, context: Context) -> None:
        """Record that a rotation starts, if `context` has former credentials, or else that it has finished."""
        self._set_secrets(context)
        self._save(everywhere=True)

    def record_ca(self, context: Context) -> None:
        """Record the trusted CAs as current, so that files with others are refused."""
        values = outdated.secret_values(context, context.credentials)
        self.record.set_secrets({outdated.OWN_CA: values[outdated.OWN_CA]}, str(self._origin))
        self._save(everywhere=True)

    def record_image_updates(self, updates: ImageUpdates) -> None:
        """Raises `KbpgError` if no host has stored them."""
        self.record.images = updates
        self._save(everywhere=True)
        if self.record.serial not in self._serials.values():
            raise KbpgError("could not record the images on any host", hint="kbpg diagnose")

    def copy_to(self, hosts: Mapping[str, Writer]) -> None:
        """A host that cannot store the record, such as one with a full disk, does not fail the command."""
        text = self.record.to_text()

        def write(name: str) -> None:
            try:
                APPLIED_STATE.write(self._context, hosts[name], text)
                self._serials[name] = self.record.serial
            except HostError as error:
                self._report(
                    f"warning: {name}: could not record this run: {(error.reason, *error.detail)[-1]}"
                )

        parallel_map(write, hosts)

    @cached_property
    def _origin(self) -> Origin:
        about = run_metadata((), self._inventory.path)
        return Origin(
            who=f"{about['who']}" + (f" ({about['sudo_user']})" if "sudo_user" in about else ""),
            at=f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}",
            command=self._opening.command,
            kbpg=kbpg_version(),
            checkout=self.checkout.id,
            commit=self.checkout.commit,
        )

    def _set_secrets(self, context: Context) -> None:
        values = outdated.secret_values(context, context.credentials.previous or context.credentials)
        self.record.set_secrets(values, str(self._origin))
        self.record.rotation = self._origin if context.credentials.previous else None

    def _snapshot_of(self, inventory: Inventory) -> Snapshot:
        return snapshot_of_contents(inventory.sources.own, inventory.sources.shared, self.record.fingerprint)

    def _peer_files(self, inventory: Inventory) -> SiteFiles | None:
        if inventory.peer is None or inventory.peer_is_missing:
            return None
        snapshot = self._snapshot_of(inventory.peer)
        return SiteFiles(text=snapshot.text, shared_text=snapshot.shared_text)

    def _set_revision(self, inventory: Inventory, snapshot: Snapshot, result: Result) -> None:
        """Add a revision, or update the last one if it has the same settings and defaults."""
        revisions = self.record.revisions
        peer = self._peer_files(inventory)
        own = SiteFiles(text=snapshot.text, shared_text=snapshot.shared_text)
        defaults = current_defaults()
        if revisions and revisions[-1].settings == snapshot.settings and revisions[-1].defaults == defaults:
            best = min(result, revisions[-1].result, key=("applied", "partial", "failed", "unfinished").index)
            revisions[-1] = revisions[-1].model_copy(update={"result": best})
            recorded = [revisions[-1].files, revisions[-1].peer]
            is_doubtful = revisions[-1].sole_source or not revisions[-1].is_yaml
            if is_doubtful or list(map(_recoverable_part, recorded)) != list(
                map(_recoverable_part, (own, peer))
            ):
                update = {**own.model_dump(), "peer": peer, "sole_source": None}
                revisions[-1] = revisions[-1].model_copy(update=update)
        else:
            revisions.append(
                Revision(
                    number=revisions[-1].number + 1 if revisions else 1,
                    id=secrets.token_hex(8),
                    origin=self._origin,
                    result=result,
                    text=snapshot.text,
                    shared_text=snapshot.shared_text,
                    peer=peer,
                    settings=dict(snapshot.settings),
                    guarded=outdated.guarded_parts(inventory),
                    defaults=defaults,
                )
            )
        self.checkout.mark_seen(revisions[-1].id)

    def _save(self, *, everywhere: bool = False) -> None:
        """Update the older copies. Until the preflight checks have passed, a host without one may be foreign."""
        if self.record.model_dump() != self._stored:
            self.record.advance_serial()
            self._stored = self.record.model_dump()
        scope = self._context.scope
        serial = self.record.serial
        behind = {
            name: host
            for name, host in self._opening.hosts.items()
            if name in scope and self._serials.get(name, -1 if everywhere else serial) != serial
        }
        if behind:
            self.copy_to(behind)
