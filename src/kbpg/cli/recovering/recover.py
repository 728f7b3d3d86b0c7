"""`kbpg recover`: rebuild the inventories and credentials from the hosts of one site."""

import getpass
import os
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.output import format_skipped_hosts
from kbpg.cluster.records.agreement import Copies, require_second_host
from kbpg.cluster.records.applied import APPLIED_STATE, AppliedRecord, SiteFiles, parse_record
from kbpg.cluster.records.checkout import Checkout
from kbpg.common.errors import Exit, HostError, KbpgError, Refused, UsageError
from kbpg.common.local import format_kbpg_command
from kbpg.common.secret import Secret
from kbpg.common.text import escape_unprintable
from kbpg.credentials import scram
from kbpg.engine.journal import Journal, Redactor, run_metadata
from kbpg.engine.needs import NO_SESSION
from kbpg.engine.options import Options
from kbpg.engine.transport import ssh
from kbpg.engine.transport.connect import connect_all
from kbpg.engine.transport.host import Writer
from kbpg.engine.transport.options import SHORT_DEADLINE
from kbpg.inventory.document import split_jump_host, validate_base_dir, validate_jump_host
from kbpg.inventory.hosts import Ssh, SshSettings
from kbpg.inventory.load import load, parse_site, read_inventory_bytes
from kbpg.inventory.model import Inventory
from kbpg.inventory.services import Cluster
from kbpg.operations.credential_recovery import APP_PASSWORD
from kbpg.operations.recover.credentials import CredentialsWriter
from kbpg.operations.recover.directory import NewFiles
from kbpg.operations.recover.gaps import Gap, inventory_gaps, shown_path
from kbpg.operations.recover.host_files import HostFiles
from kbpg.operations.recover.inventories import RecoveredInventories, arrange_files
from kbpg.operations.recover.passwords import RecoveredPasswords, recover_passwords
from kbpg.operations.recover.peer import reconstruct_peer
from kbpg.services.layout import Layout
from kbpg.services.state_file import newest_of

DEFAULT_BASE_DIR = Cluster.model_fields["base_dir"].default
MAX_RECORDS_FOLLOWED = 10
"""Each record may name hosts that have a newer one."""
_OPTIONAL_HINT = "kbpg recover also works without --ask-app-password"
app = command_group()


@app.command("recover")
@declares(NO_SESSION)
def recover(
    ctx: typer.Context,
    *,
    target: Annotated[
        str,
        typer.Argument(
            metavar="[USER@]HOST[:PORT]", help="Any host of the cluster, or of the surviving site."
        ),
    ],
    key: Annotated[
        Path | None, typer.Option("--key", metavar="FILE", help="The private key for SSH.")
    ] = None,
    known_hosts: Annotated[
        Path | None, typer.Option("--known-hosts", metavar="FILE", help="The file with the host keys.")
    ] = None,
    jump: Annotated[
        str | None, typer.Option("--jump", metavar="USER@HOST[:PORT]", help="A jump host.")
    ] = None,
    base_dir: Annotated[
        str, typer.Option("--base-dir", metavar="DIR", help="The cluster's base_dir.")
    ] = DEFAULT_BASE_DIR,
    from_host: Annotated[
        str | None,
        typer.Option("--from-host", metavar="HOST", help="Trust this host's record if the hosts disagree."),
    ] = None,
    ask_app_password: Annotated[
        bool,
        typer.Option(
            "--ask-app-password", help="Read the application's password from standard input, and verify it."
        ),
    ] = False,
) -> None:
    """Rebuild the inventory and the credentials from the hosts, in the current directory.

    No file is replaced, and nothing changes on the hosts. Exit code 3: the files were written, but something that the
    hosts should have is missing.

    If only the credentials file is lost, use kbpg credentials recover. To restore data from a backup, use kbpg
    restore.
    """
    options: Options = ctx.obj
    try:
        user, address, port = split_jump_host(target)
        validate_base_dir(base_dir)
        jump = jump and validate_jump_host(jump)
    except ValueError as error:
        raise UsageError(str(error)) from error
    settings = Ssh(
        host=None,
        port=port,
        user=user,
        key=key and key.absolute(),
        jump=jump,
        known_hosts=known_hosts and known_hosts.absolute(),
        connect_timeout=SshSettings().connect_timeout,
        sudo=True,
    )
    about = run_metadata(options.words, options.inventory_path)
    with ExitStack() as stack:
        console = stack.enter_context(Console.from_options(options))
        journal = stack.enter_context(Journal(options.journal_directory, "recover", Redactor(), about))
        options.run.journals.append(journal)
        recovery = _Recovery(options, console, journal, stack, settings)
        recovery.connect(address, base_dir, from_host)
        recovery.write_inventories()
        recovery.write_credentials(ask_app_password=ask_app_password)
        raise typer.Exit(recovery.report())


class _Recovery:
    _record: AppliedRecord
    _files: RecoveredInventories
    _inventory: Inventory
    _hosts: Mapping[str, Writer]
    _unreachable: Mapping[str, HostError]

    def __init__(
        self, options: Options, console: Console, journal: Journal, stack: ExitStack, settings: Ssh
    ) -> None:
        self._options = options
        self._console = console
        self._journal = journal
        self._stack = stack
        self._settings = settings
        self._new = NewFiles()
        self._gaps: list[Gap] = []

    # --- Inventories ---

    def connect(self, address: str, base_dir: str, from_host: str | None) -> None:
        """Connect to the hosts in the newest record: the first host may have been down during the last changes."""
        self._console.show_spinner("connecting to the hosts")
        options = self._options
        path = f"{Layout(base_dir).state_dir}/{APPLIED_STATE.name}"
        first = ssh.connect(
            address,
            address,
            self._settings,
            journal=self._journal,
            ask=self._console.prompter,
            accept_new=options.accept_new_host_keys,
            passwords=options.passwords,
        )
        self._stack.callback(first.close)
        newest = _read_copies({address: first}, path).usable.get(address)
        if newest is None:
            raise KbpgError(
                f"{address} has no usable record of an inventory in {path}",
                hint="try another host, or pass the cluster's --base-dir; without any record, write the inventory "
                "with kbpg init and run kbpg credentials recover",
            )
        for _ in range(MAX_RECORDS_FOLLOWED):
            if not newest.revisions[-1].is_yaml:
                raise KbpgError("the recorded inventory is damaged", hint="try another host")
            self._record = newest
            self._arrange(newest.revisions[-1].peer)
            self._hosts, self._unreachable = connect_all(
                self._inventory,
                options,
                self._journal,
                self._console.prompter,
                self._stack,
                deadline=SHORT_DEADLINE,
            )
            newest = self._choose_record(_read_copies(self._hosts, path, newest.cluster), from_host)
            if newest == self._record:
                break
        self._console.log(format_skipped_hosts(self._unreachable))

    def _choose_record(self, copies: Copies, from_host: str | None) -> AppliedRecord:
        if disagreement := copies.disagreement():
            self._console.log_line("warning: " + "\n".join(disagreement.lines()), Style.WARNING)
        if from_host:
            return copies.from_host(from_host)
        newest = newest_of((*copies.usable.values(), self._record)) or self._record
        require_second_host(copies.with_sole_sources(newest).revisions[-1])
        return newest

    def _arrange(self, peer: SiteFiles | None) -> None:
        """An inventory that already exists is used instead of the recorded one."""
        given = {key: getattr(self._settings, key) for key in ("user", "port", "key", "known_hosts", "jump")}
        values = {key: str(value) for key, value in given.items() if value}
        own = self._record.revisions[-1].files
        self._files = files = arrange_files(self._options.inventory_path, own, peer, values)
        texts = {Path(os.path.realpath(path)): text.encode() for path, text in files.texts.items()}
        contents = {path: _existing_content(path) or text for path, text in texts.items()}
        self._inventory = parse_site(contents[Path(os.path.realpath(files.own))], files.own, contents)
        if self._inventory.cluster.name != self._record.cluster:
            raise Refused(
                f"{files.own} is for cluster {self._inventory.cluster.name}, not {self._record.cluster}",
                hint="run kbpg recover in an empty directory",
            )

    def write_inventories(self) -> None:
        revision = self._record.revisions[-1]
        if self._inventory.site and revision.peer is None and self._inventory.peer_is_missing:
            self._reconstruct_peer()
        sites = [self._inventory] if self._inventory.peer_is_missing else self._inventory.sites
        validated = {
            os.path.realpath(path) for site in sites for path in (site.path, site.shared_path) if path
        }
        for path, text in self._files.texts.items():
            if os.path.realpath(path) in validated or os.path.lexists(path):
                self._new.add_inventory(path, text)
        self._inventory = inventory = load(self._files.own)
        if self._files.own in self._new.written:
            Checkout(inventory.path, inventory.cluster.name).mark_seen(revision.id)
        self._gaps += inventory_gaps(inventory, self._record, self._files)

    def _reconstruct_peer(self) -> None:
        peer = reconstruct_peer(self._inventory, self._record.revisions[-1].files, self._hosts)
        if peer is None:
            return
        self._arrange(peer)
        path = shown_path(self._inventory.sites[-1].path)
        why = "these hosts did not record it, so only its hosts and ports were reconstructed"
        remedy = (
            f"when that site is back, run {format_kbpg_command(Path(path), 'inventory', 'pull', '--yes')}"
        )
        self._gaps.append(Gap("the other site's inventory", why, remedy, expected=True))

    # --- Credentials ---

    def write_credentials(self, *, ask_app_password: bool) -> None:
        inventory, hosts = self._inventory, self._hosts
        if not any(map(inventory.is_db, hosts)):
            raise KbpgError(
                f"no db host in {self._files.own} is reachable, so no credentials were recovered",
                hint="start one, or correct the SSH settings in that file; then run this command again",
            )
        self._console.show_spinner("reading the credentials")
        passwords = recover_passwords(inventory, hosts, self._record, self._options.capabilities)
        if ask_app_password:
            self._console.stop_spinner()
            _add_app_password(passwords, inventory.cluster.app_user)
        self._gaps += CredentialsWriter(inventory, hosts, self._new).write(passwords)

    # --- The result ---

    def report(self) -> int:
        revision = self._record.revisions[-1]
        written, kept = list(map(shown_path, self._new.written)), list(map(shown_path, self._new.kept))
        title = (
            f"recovered cluster {self._record.cluster} from revision {revision.number} ({revision.origin})"
        )
        lines = [Line(escape_unprintable(title), Style.GOOD), *(Line(f"wrote {path}") for path in written)]
        lines += [Line(f"kept {path}, which differs from the hosts' copy", Style.WARNING) for path in kept]
        for gap in self._gaps:
            lines += [
                Line(f"not recovered: {gap.what}: {gap.why}", Style.WARNING),
                Line(f"  {gap.remedy}", Style.HINT),
            ]
        document = {
            "cluster": self._record.cluster,
            "revision": revision.number,
            "inventory": str(self._files.own),
            "written": written,
            "kept": kept,
            "not_recovered": list(map(asdict, self._gaps)),
        }
        self._console.report(
            document, [*lines, Line(f"next: {format_kbpg_command(self._files.own, 'status')}", Style.HINT)]
        )
        return int(Exit.OK if all(gap.expected for gap in self._gaps) else Exit.DIFFERS)


def _read_copies(hosts: Mapping[str, Writer], path: str, cluster: str | None = None) -> Copies:
    texts = HostFiles(hosts, [path]).all_copies(path)
    found = {host: parse_record(text, host) for host, text in texts.items()}
    return Copies({host: each for host, each in found.items() if not each or cluster in (None, each.cluster)})


def _existing_content(path: Path) -> bytes | None:
    return read_inventory_bytes(path) if os.path.lexists(path) else None


def _add_app_password(passwords: RecoveredPasswords, user: str) -> None:
    if user not in passwords.unknown:
        raise Refused(
            f"could not verify the password of {user}: {passwords.problems[APP_PASSWORD]}",
            hint=_OPTIONAL_HINT,
        )
    prompt = f"password of {user}: "
    given = Secret(getpass.getpass(prompt) if sys.stdin.isatty() else sys.stdin.readline().rstrip("\n"))
    if scram.is_verifier(given) or not scram.verifier_matches(passwords.values[APP_PASSWORD].reveal(), given):
        raise Refused(f"wrong password for {user}; no credentials were written", hint=_OPTIONAL_HINT)
    passwords.values[APP_PASSWORD] = given
    passwords.unknown.remove(user)
