"""The hosts' record in commands: `inventory history` and `diff`, and its part in `plan` and `apply-all`."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from kbpg import steps as catalogue
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.output import format_diff_line
from kbpg.cli.session import Session
from kbpg.cli.session.client_effects import read_lockouts
from kbpg.cli.session_setup import open_session_with_spinner
from kbpg.cluster.records.applied import Revision
from kbpg.cluster.records.keeper import Records
from kbpg.cluster.records.snapshot import Settings, changed_keys, take_snapshot
from kbpg.common.errors import Exit, KbpgError, UsageError
from kbpg.common.text import escape_unprintable
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.model import CLUSTER, Runtime, Status, Step
from kbpg.engine.needs import READ_LOST_FILES
from kbpg.engine.options import Options
from kbpg.inventory.harmful_settings import harmful_settings_warning
from kbpg.inventory.rules.sites import differences_warning

ROLES_STEP = 5
"""The step that sets passwords in PostgreSQL."""


def run_and_record(session: Session, steps: Sequence[Step], run: Callable[[], Report]) -> Report:
    """Call `run`, which applies `steps`. Step 00 alone changes no host, and is not recorded."""
    numbers = {step.number for step in steps}
    context = session.context
    if session.records is None or numbers == {0}:
        return run()
    all_steps = catalogue.all_steps(context.capabilities)
    whole = len(steps) == len(all_steps) and not context.scope.is_limited
    if whole:
        session.records.print_notices()
        session.records.warn(harmful_settings_warning(context.inventory))
    return session.records.record_run(context, run, whole=whole, passwords=ROLES_STEP in numbers)


def plan_outcomes(session: Session, runtime: Runtime) -> list[ResourceOutcome]:
    """Return what a plan says about outdated files, `cluster.protect`, changed defaults and locked out clients."""
    records = session.records
    found = []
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
    if lines := records.changed_defaults():
        found.append(outcome("inventory:defaults", Status.DIFFERS, tuple(lines)))
    lockouts = read_lockouts(runtime, records)
    if lines := lockouts.lines():
        heading = ["needs a confirmation or --yes:"] if lockouts.clients else []
        warnings = [f"warning: {line}" for line in lines]
        found.append(outcome("inventory:lockouts", Status.DIFFERS, (*heading, *warnings)))
    return found


@contextmanager
def open_records(options: Options, console: Console, doing: str) -> Iterator[tuple[Session, Records]]:
    """Read the record from the reachable hosts; no credentials are needed."""
    with open_session_with_spinner(options, console, doing, READ_LOST_FILES) as session:
        if not session.hosts or session.records is None:
            raise KbpgError("no host is reachable")
        session.records.warn(session.records.copies.disagreement())
        yield session, session.records


def find_revision(records: Records, number: int | None) -> Revision:
    """Its settings are taken from its text, which is what `pull` writes."""
    revisions = records.record.revisions
    if not revisions:
        raise KbpgError("the hosts have not recorded an inventory yet", hint="kbpg apply-all records it")
    for each in reversed(revisions):
        if number in (None, each.number):
            if not each.is_yaml:
                raise KbpgError(f"revision {each.number} is damaged")
            snapshot = take_snapshot(each.text, records.record.fingerprint, each.shared_text)
            return each.model_copy(update={"settings": snapshot.settings})
    raise UsageError(f"no revision {number}: the hosts have {revisions[0].number} to {revisions[-1].number}")


def describe_revision(revision: Revision) -> str:
    origin = revision.origin
    commit = f", commit {origin.commit[:8]}" if origin.commit else ""
    return escape_unprintable(
        f"revision {revision.number}: {revision.result}, {origin} ({origin.command}, kbpg {origin.kbpg}{commit})"
    )


def format_changes(old: Settings, new: Settings) -> list[Line]:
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
        with open_records(options, console, "inventory history") as (_, records):
            revisions = records.record.revisions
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
            lines += [
                Line(describe_revision(each), Style.TITLE),
                *format_changes(before.settings, each.settings),
            ]
        document = {"revisions": entries}
        console.report(document, lines or [Line("no inventory is recorded yet; kbpg apply-all records it")])


def show_diff(options: Options, number: int | None) -> int:
    with Console.from_options(options) as console:
        with open_records(options, console, "inventory diff") as (_, records):
            revision = find_revision(records, number)
        local = records.snapshot.settings
        lines = format_changes(revision.settings, local)
        if options.json:
            changes = _changes_to_json(revision.settings, local)
            console.print_json(
                {"revision": revision.number, "changes": changes, "outdated": bool(records.stale)}
            )
        else:
            head = [Line(f"--- {describe_revision(revision)}"), Line(f"+++ {options.inventory_path}")]
            console.print_result([*head, *(lines or [Line("the settings are the same", Style.GOOD)])])
            records.warn(records.stale)
    return int(Exit.DIFFERS if lines else Exit.OK)
