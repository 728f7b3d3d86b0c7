"""The hosts' record in commands: `inventory history`, `diff` and `pull`, and its part in `plan` and `apply-all`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from kbpg import steps as catalogue
from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.output import format_diff_line
from kbpg.cli.session_setup import CONNECT_DEADLINE, open_session_with_spinner
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.model import CLUSTER, Status, Step
from kbpg.engine.options import Options
from kbpg.errors import Exit, KbpgError, UsageError
from kbpg.inventory.edit import FileChange, write_all_or_none
from kbpg.inventory.harmful_settings import harmful_settings_warning
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.inventory.site_rules import differences_warning
from kbpg.local import replace_file, sync_directory
from kbpg.needs import READ_LOST_FILES
from kbpg.operations.recover.directory import NewFiles
from kbpg.operations.recover.peer import reconstruct_peer
from kbpg.records.applied import Revision
from kbpg.records.keeper import Records
from kbpg.records.pull import pulled_files, pulled_peer_files
from kbpg.records.snapshot import Settings, Snapshot, changed_keys, snapshot_of_contents
from kbpg.session import Session
from kbpg.text import escape_unprintable

ROLES_STEP = 5
"""The step that sets passwords in PostgreSQL."""
BEFORE_PULL, SHARED_BEFORE_PULL = "inventory.before-pull.yaml", "shared.before-pull.yaml"


def run_and_record(session: Session, steps: Sequence[Step], run: Callable[[], Report]) -> Report:
    """Call `run`, which applies `steps`. Step 00 alone changes no host, and is not recorded."""
    numbers, context = {step.number for step in steps}, session.context
    if session.records is None or numbers == {0}:
        return run()
    all_steps = catalogue.all_steps(context.capabilities)
    whole = len(steps) == len(all_steps) and not context.scope.is_limited
    if whole:
        session.records.print_notices()
        session.records.warn(harmful_settings_warning(context.inventory))
    return session.records.record_run(context, run, whole=whole, passwords=ROLES_STEP in numbers)


def plan_outcomes(session: Session) -> list[ResourceOutcome]:
    """Return what a plan says about outdated files and `cluster.protect`."""
    records, found = session.records, []
    if records is None:
        return []
    records.print_notices()
    records.warn(differences_warning(session.context.inventory))
    records.warn(harmful_settings_warning(session.context.inventory))
    outcome = partial(ResourceOutcome, catalogue.CORE_STEPS[0], CLUSTER)
    if records.superseded:
        found.append(outcome("credentials:superseded", Status.FAILED, tuple(records.superseded.lines())))
    lines = records.stale.lines() if records.stale else []
    if deliberate := [f"  {each}" for each in records.reverts if each.deliberate]:
        lines = ["this reverts changes made from elsewhere", *deliberate, *lines]
    if lines:
        found.append(outcome("inventory:reverts", Status.DIFFERS, tuple(lines)))
    changes = records.guarded_changes(session.context) if records.protected else []
    lines = [f"needs a confirmation or --yes: {each}" for each in changes]
    if records.protected and not records.was_protected:
        lines.append("turn cluster.protect on")
    if lines:
        found.append(outcome("inventory:protection", Status.DIFFERS, tuple(lines)))
    return found


@contextmanager
def _open_records(options: Options, console: Console, doing: str) -> Iterator[tuple[Session, Records]]:
    """Read the record from the reachable hosts; no credentials are needed."""
    options.patience = CONNECT_DEADLINE
    with open_session_with_spinner(options, console, doing, READ_LOST_FILES) as session:
        if not session.hosts or session.records is None:
            raise KbpgError("no host is reachable")
        yield session, session.records


def _read_records(options: Options, console: Console, doing: str) -> Records:
    with _open_records(options, console, doing) as (_, records):
        return records


def _find_revision(records: Records, number: int | None) -> Revision:
    revisions = records.record.revisions
    if not revisions:
        raise KbpgError("the hosts have not recorded an inventory yet", hint="kbpg apply-all records it")
    for each in reversed(revisions):
        if number in (None, each.number):
            return each
    raise UsageError(f"no revision {number}: the hosts have {revisions[0].number} to {revisions[-1].number}")


def _describe(revision: Revision) -> str:
    origin = revision.origin
    commit = f", commit {origin.commit[:8]}" if origin.commit else ""
    return escape_unprintable(
        f"revision {revision.number}: {revision.result}, {origin} ({origin.command}, kbpg {origin.kbpg}{commit})"
    )


def _format_changes(old: Settings, new: Settings) -> list[Line]:
    return [
        format_diff_line(escape_unprintable(f"{sign}{key}: {side[key]}"), 2)
        for key in changed_keys(old, new)
        for sign, side in (("-", old), ("+", new))
        if key in side
    ]


def _changes_to_json(old: Settings, new: Settings) -> list[dict[str, str | None]]:
    return [{"key": key, "old": old.get(key), "new": new.get(key)} for key in changed_keys(old, new)]


def show_history(options: Options) -> None:
    with Console.from_options(options) as console:
        revisions = _read_records(options, console, "inventory history").record.revisions
        entries, lines = [], []
        for before, each in zip([*revisions[:1], *revisions], revisions, strict=False):
            entries.append(
                {
                    "revision": each.number,
                    "result": each.result,
                    **each.origin.model_dump(exclude={"checkout"}),
                    "changes": _changes_to_json(before.settings, each.settings),
                }
            )
            lines += [Line(_describe(each), Style.TITLE), *_format_changes(before.settings, each.settings)]
        document = {"revisions": entries}
        console.report(document, lines or [Line("no inventory is recorded yet; kbpg apply-all records it")])


def show_diff(options: Options, number: int | None) -> int:
    with Console.from_options(options) as console:
        records = _read_records(options, console, "inventory diff")
        revision, local = _find_revision(records, number), records.snapshot.settings
        lines = _format_changes(revision.settings, local)
        if options.json:
            changes = _changes_to_json(revision.settings, local)
            console.print_json(
                {"revision": revision.number, "changes": changes, "outdated": bool(records.stale)}
            )
        else:
            head = [Line(f"--- {_describe(revision)}"), Line(f"+++ {options.inventory_path}")]
            console.print_result([*head, *(lines or [Line("the settings are the same", Style.GOOD)])])
            records.warn(records.stale)
    return int(Exit.DIFFERS if lines else Exit.OK)


def pull_inventory(options: Options, number: int | None) -> None:
    path = options.inventory_path
    with (
        Console.from_options(options) as console,
        _open_records(options, console, "inventory pull") as (session, records),
    ):
        revision, local = _find_revision(records, number), records.snapshot
        differs = revision.settings != local.settings or local.is_reconstructed
        inventory, kept = session.context.declared, list[Path]()
        restore_peer = partial(_restore_missing_peer, session, revision=revision, local=local)
        peer = restore_peer(inventory)  # even if the edits in this file are to be kept
        if differs:
            changes = pulled_files(inventory, revision, local)
            console.stop_spinner()
            console.log(_format_changes(local.settings, revision.settings))
            if all(each.settings != local.settings for each in records.record.revisions):
                refusal = f"{path} has edits that were never applied, and was not replaced"
                require_confirmation(options, console, f"discard the edits in {path}?", refusal)
            kept = _replace_files(options, changes)
        records.checkout.mark_seen(records.record.revisions[-1].id)
        lines = [
            Line(f"{path} matches {_describe(revision)}"),
            *(Line(f"the previous file is {each}") for each in kept),
        ]
        if peer := peer or restore_peer(load(path)):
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
                sync_directory(saved.parent)
            except OSError as error:
                raise KbpgError(f"{saved}: cannot be written: {error.strerror}") from error
            copies.append(saved)
    write_all_or_none([each for each in changes if each.before])
    return copies


def _restore_missing_peer(
    session: Session, inventory: Inventory, revision: Revision, local: Snapshot
) -> Path | None:
    if inventory.peer is None or os.path.lexists(inventory.peer.path):
        return None
    peer = revision.peer or reconstruct_peer(inventory, revision.files, session.hosts)
    if peer is None:
        return None
    for file, text in pulled_peer_files(inventory, peer, local).items():
        NewFiles().add_inventory(file, text)
    return inventory.peer.path
