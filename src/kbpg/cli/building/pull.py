"""`kbpg inventory pull`: show and confirm the recorded files, then write them."""

import os
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from kbpg.cli.applying.records import describe_revision, find_revision, format_changes, open_records
from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.session import Session
from kbpg.cluster.records.agreement import require_second_host
from kbpg.cluster.records.applied import Revision, SiteFiles
from kbpg.cluster.records.compat_record import redact_revisions
from kbpg.cluster.records.keeper import Records
from kbpg.cluster.records.pull import ForeignPath, Pull
from kbpg.cluster.records.snapshot import (
    Settings,
    all_values,
    changed_keys,
    snapshot_of_contents,
    take_snapshot,
)
from kbpg.common.durable import fsync
from kbpg.common.errors import KbpgError, Refused
from kbpg.common.local import replace_file
from kbpg.engine.options import Options
from kbpg.inventory.document import DocumentError
from kbpg.inventory.edit import FileChange, write_all_or_none
from kbpg.inventory.load import load
from kbpg.operations.recover.directory import NewFiles
from kbpg.operations.recover.peer import reconstruct_peer

BEFORE_PULL, SHARED_BEFORE_PULL = "inventory.before-pull.yaml", "shared.before-pull.yaml"


def pull_inventory(
    options: Options, number: int | None, from_host: str | None, allowed: Sequence[Path]
) -> None:
    path = options.inventory_path
    with (
        Console.from_options(options) as console,
        open_records(options, console, "inventory pull") as (session, records),
    ):
        if from_host:
            records.record = records.copies.from_host(from_host)
            redact_revisions(records.record)
        revision = find_revision(records, number)
        local = records.snapshot
        differs = revision.settings != local.settings or local.is_reconstructed
        writer = _Writer(options, console, records, allowed, None if from_host else revision)

        missing_peer = Pull(session.context.declared, local)  # even if the edits in this file are to be kept
        peer = _add_missing_peer(missing_peer, session, records, revision)
        writer.write(missing_peer)
        kept = []
        if differs:
            pull = Pull(session.context.declared, local)
            pull.add_own_site(revision.files)
            peer = peer or _add_missing_peer(pull, session, records, revision)
            kept = writer.write(pull)

        records.checkout.mark_seen(records.record.revisions[-1].id)
        lines = [
            Line(f"{path} matches {describe_revision(revision)}"),
            *(Line(f"the previous file is {each}") for each in kept),
        ]
        if peer:
            lines.append(Line(f"wrote the other site's inventory, {peer}"))
        inventory = load(path)
        sources = inventory.sources
        missing = snapshot_of_contents(
            sources.own, sources.shared, records.record.fingerprint
        ).unresolved_keys
        console.report({"revision": revision.number, "written": differs, "redacted": missing}, lines)
        console.log(
            Line(f"warning: fill in {key}: the hosts record no secrets", Style.WARNING) for key in missing
        )
        records.warn(records.superseded, inventory.pair_error)


def _add_missing_peer(pull: Pull, session: Session, records: Records, revision: Revision) -> Path | None:
    inventory = pull.inventory
    if inventory.peer is None or os.path.lexists(inventory.peer.path):
        return None
    if revision.peer:
        pull.add_peer(revision.peer, revision.files)
    elif rebuilt := reconstruct_peer(inventory, revision.files, session.hosts):
        pull.add_peer(
            SiteFiles(text=take_snapshot(rebuilt.text, records.record.fingerprint).text), revision.files
        )
    else:
        return None
    return inventory.peer.path


@dataclass(frozen=True)
class _Writer:
    """`untrusted` is the revision, unless the user has chosen its host."""

    options: Options
    console: Console
    records: Records
    allowed: Sequence[Path]
    untrusted: Revision | None

    def write(self, pull: Pull) -> list[Path]:
        """Return the copies of the previous files. Raises `Refused`."""
        changes = pull.changes()
        if not changes:
            return []
        self.console.stop_spinner()
        keys = [key for each in changes for key in self._print_diff(each, pull.texts[each.path])]
        if self.untrusted:
            require_second_host(self.untrusted)
        self._confirm_paths(pull.foreign_paths)
        if any(each.before for each in changes):
            self._confirm_replacement(keys)
        return _replace_files(self.options, changes)

    def _print_diff(self, change: FileChange, redacted: str) -> list[str]:
        """Return the keys that change."""
        old: Settings = {}
        if change.before:
            try:
                old = all_values(
                    snapshot_of_contents(change.before, None, self.records.record.fingerprint).text
                )
            except DocumentError as error:
                raise Refused(f"the record would replace {change.path}, which is no inventory") from error
        new = all_values(redacted)
        if lines := format_changes(old, new):
            self.console.log([Line(f"{change.path}:", Style.TITLE), *lines])
        return changed_keys(old, new)

    def _confirm_paths(self, paths: Sequence[ForeignPath]) -> None:
        """`--yes` does not answer this question, because pipelines always pass it."""
        allowed = set(map(os.path.realpath, self.allowed))
        foreign = [each for each in dict.fromkeys(paths) if str(each.path) not in allowed]
        if not foreign:
            return
        flags = shlex.join(f"--allow-path={each.path}" for each in foreign)
        refusal = Refused(
            "the record names files on this machine, which kbpg would write, or read and send to the hosts",
            detail=[f"{each.key}: {each.path}" for each in foreign],
            hint=f"if these are the right files, add {flags}",
        )
        ask = None if self.options.yes else self.console.prompter
        if not (ask and ask("\n".join((*refusal.lines()[:-1], "use these files?")))):
            raise refusal

    def _confirm_replacement(self, keys: Sequence[str]) -> None:
        path = self.options.inventory_path
        if all(each.settings != self.records.snapshot.settings for each in self.records.record.revisions):
            refusal = f"{path} has edits that were never applied, and was not replaced"
            require_confirmation(self.options, self.console, f"discard the edits in {path}?", refusal)
        if any("ssh" in key.split(".")[:-1] for key in keys):
            refusal = f"the record has other SSH settings, and {path} was not replaced"
            require_confirmation(self.options, self.console, "use these SSH settings?", refusal)


def _replace_files(options: Options, changes: Sequence[FileChange]) -> list[Path]:
    """Return the copies of the previous files."""
    copies = []
    for each in changes:
        if not each.before:
            NewFiles().add_inventory(each.path, each.after.decode())
        elif each.before != each.after:
            saved = options.state_directory / (
                BEFORE_PULL if each.path == options.inventory_path else SHARED_BEFORE_PULL
            )
            try:
                saved.parent.mkdir(mode=0o700, exist_ok=True)
                replace_file(saved, each.before, mode=0o600)
                fsync(saved.parent)
            except OSError as error:
                raise KbpgError(f"{saved}: cannot be written: {error.strerror}") from error
            copies.append(saved)
    write_all_or_none([each for each in changes if each.before])
    return copies
