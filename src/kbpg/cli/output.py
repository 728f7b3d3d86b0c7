"""Format the outcomes of plan and apply, as JSON or as text that is readable without colour."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.cli.console import Console, Line, Style, columns
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.context import Context
from kbpg.engine.model import Impact, Stage, Status, Step
from kbpg.errors import HostError, WritesAway
from kbpg.local import command_for
from kbpg.services.connection_strings import Endpoint, UriKind, libpq
from kbpg.services.layout import layout

# --- Grouping outcomes ---


@dataclass(frozen=True)
class OutcomeGroup:
    """A resource that had the same outcome on all of these hosts."""

    places: tuple[str, ...]
    step: Step
    resource: str
    status: Status
    impact: Impact
    lines: tuple[str, ...]

    @property
    def where(self) -> str:
        return ", ".join(self.places)

    @property
    def symbol(self) -> str:
        """Return its marker in a plan: + create, - remove, ~ change, ? unknown."""
        if self.status is Status.UNKNOWN:
            return "?"
        return {"create": "+", "remove": "-"}.get(self.lines[0] if self.lines else "", "~")


def group_by_host(outcomes: Iterable[ResourceOutcome]) -> list[OutcomeGroup]:
    """Merge outcomes that differ only in their host, in order of first appearance."""
    places: dict[OutcomeGroup, list[str]] = {}
    for outcome in outcomes:
        what = OutcomeGroup(
            (), outcome.step, outcome.resource, outcome.status, outcome.impact, explanation(outcome)
        )
        places.setdefault(what, []).append(outcome.place)
    return [
        OutcomeGroup(tuple(where), what.step, what.resource, what.status, what.impact, what.lines)
        for what, where in places.items()
    ]


def explanation(outcome: ResourceOutcome) -> tuple[str, ...]:
    """Return the reason for an outcome: the error without the host's name, or the difference."""
    error = outcome.error
    if error is None:
        return outcome.lines
    first = error.reason if isinstance(error, HostError) and error.host == outcome.place else error.message
    hint = (f"hint: {error.hint}",) if error.hint else ()
    return (*first.splitlines(), *error.detail, *hint)


# --- Plans, changes and failures ---


CHANGES = (Status.DIFFERS, Status.UNKNOWN)
"""The statuses that a plan lists: apply would change the resource, or that cannot be determined yet."""
_WORST = (Status.FAILED, Status.UNKNOWN, Status.NOT_ATTEMPTED, Status.DIFFERS, Status.CHANGED, Status.OK)


def plan_lines(report: Report, unmet: Sequence[ResourceOutcome] = ()) -> list[Line]:
    """Return a plan: the changes by step and host, then a summary line."""
    lines: list[Line] = []
    differing = [outcome for outcome in report.of(*CHANGES) if outcome not in unmet]
    for label in dict.fromkeys(outcome.step.label for outcome in (*unmet, *differing)):
        lines.append(Line(label, Style.TITLE))
        lines += _by_places([o for o in unmet if o.step.label == label], _unmet)
        lines += _by_places([o for o in differing if o.step.label == label], _change)
        lines.append(Line())
    notes = [Line(f"note: {text}", Style.QUIET) for text in remarks(report)]
    return [*lines, *notes, *([Line()] if notes else []), summary(report, unmet)]


def is_first_installation(report: Report, context: Context) -> bool:
    """Return whether kbpg has never changed any of the hosts, nothing failed, and no change affects clients."""
    own = [each for each in report.outcomes if each.resource == f"directory:{layout(context).own}"]
    new = bool(own) and all(each.lines == ("create",) for each in own)
    return new and not report.failed and all(each.impact is Impact.NONE for each in report.outcomes)


def installation_lines(report: Report) -> list[Line]:
    """Return the plan of a first installation: one line per step, and any warnings."""
    changes, lines = report.of(*CHANGES), []
    for step in dict.fromkeys(each.step for each in changes):
        lines.append(Line(f"{step.label:15} {step.summary}"))
        texts = (text for each in changes if each.step == step for text in each.lines)
        warnings = dict.fromkeys(text for text in texts if text.startswith(("warning:", "hint:")))
        lines += [Line(f"  {text}", Style.WARNING) for text in warnings]
    lines += [Line(f"note: {text}", Style.QUIET) for text in remarks(report)]
    total = f"plan: a first installation of {count(len(changes), 'resource')}; -v lists them"
    return [*lines, Line(), Line(total, Style.WARNING)]


def remarks(report: Report) -> list[str]:
    """Return the notes of resources that need no change."""
    return [text for outcome in report.of(Status.OK) for text in outcome.lines]


def summary(report: Report, unmet: Sequence[ResourceOutcome] = ()) -> Line:
    """Return the last line of a plan."""
    certain = [outcome for outcome in report.of(Status.DIFFERS) if outcome not in unmet]
    unknown = [outcome for outcome in report.of(Status.UNKNOWN) if outcome not in unmet]
    parts = []
    if unmet:
        parts.append(f"{count(len(unmet), 'requirement')} not met, apply would stop before any change")
    if certain:
        impact = max(outcome.impact for outcome in certain)
        parts.append(f"{count(len(certain), 'change')} (impact: {impact})")
    if unknown:
        parts.append(f"{len(unknown)} not known yet")
    if not parts:
        parts.append("no changes")
    parts.append(f"{len(report.of(Status.OK))} ok")
    style = Style.BAD if unmet else Style.WARNING if certain or unknown else Style.GOOD
    return Line(f"plan: {', '.join(parts)}", style)


def _by_places(outcomes: Sequence[ResourceOutcome], show: Callable[[OutcomeGroup], list[Line]]) -> list[Line]:
    groups: dict[str, list[OutcomeGroup]] = {}
    for folded in group_by_host(outcomes):
        groups.setdefault(folded.where, []).append(folded)
    lines = []
    for where, members in groups.items():
        lines.append(Line(f"  {where}"))
        lines += [line for folded in members for line in show(folded)]
    return lines


def _change(folded: OutcomeGroup) -> list[Line]:
    impact = f" [{folded.impact}]" if folded.status is Status.DIFFERS else ""
    shown = () if folded.lines in (("create",), ("remove",)) else folded.lines
    words = {"+": "create ", "-": "remove ", "~": "", "?": ""}
    style = {"+": Style.ADDED, "-": Style.REMOVED, "~": Style.WARNING, "?": Style.QUIET}[folded.symbol]
    head = Line(f"    {folded.symbol} {words[folded.symbol]}{folded.resource}{impact}", style)
    return [head, *(difference(text, 8) for text in shown)]


def _unmet(folded: OutcomeGroup) -> list[Line]:
    head = Line(f"    ! {folded.resource}", Style.BAD)
    return [head, *(Line(f"        {text}") for text in folded.lines)]


def difference(text: str, indent: int) -> Line:
    """Return one line of a diff, coloured if it is an addition or a removal."""
    style = {"+": Style.ADDED, "-": Style.REMOVED}.get(text[:1], Style.PLAIN)
    return Line(f"{'':{indent}}{text}", style)


def changed(outcomes: Iterable[ResourceOutcome]) -> list[Line]:
    """Return what a finished stage has changed."""
    lines: list[Line] = []
    for folded in group_by_host(o for o in outcomes if o.status is Status.CHANGED):
        impact = "" if folded.impact is Impact.NONE else f" [{folded.impact}]"
        # The reason for a wait is of no interest once the state is reached
        hidden = folded.lines == ("create",) or "".join(folded.lines).startswith("not known yet")
        lines.append(Line(f"  {folded.symbol} {folded.where} · {folded.resource}{impact}", Style.WARNING))
        lines += [] if hidden else [difference(text, 6) for text in folded.lines]
    return lines


def failed_lines(outcomes: Iterable[ResourceOutcome]) -> list[Line]:
    """Return a block for each failure: host, step and resource, then the reason, command, log tail and hint."""
    lines: list[Line] = []
    for folded in group_by_host(outcomes):
        lines.append(Line(f"{folded.where} · {folded.step.label} · {folded.resource}", Style.BAD))
        for text in folded.lines:
            hint = text.startswith("hint: ")
            lines.append(Line(text, Style.HINT) if hint else Line(f"  {text}"))
    return lines


def failures(report: Report) -> list[Line]:
    """Return every failure, each host's result in the failed step, and a hint on how to continue."""
    broken = report.of(Status.FAILED)
    if not broken:
        return []
    step = broken[0].step
    ended: dict[str, list[ResourceOutcome]] = {}
    for outcome in report.outcomes:
        if outcome.step is step:
            ended.setdefault(outcome.place, []).append(outcome)
    rows = [("host", "outcome", ""), *((place, *_ending(outcomes)) for place, outcomes in ended.items())]
    return [
        *failed_lines(broken),
        Line(),
        Line(f"step {step.label}, by host", Style.TITLE),
        *table(rows),
        Line(),
        Line(f"hint: {_go_on(report)}", Style.HINT),
    ]


def _go_on(report: Report) -> str:
    outages = [o.error for o in report.of(Status.FAILED) if isinstance(o.error, WritesAway)]
    if outages:
        return outages[0].hint or "kbpg diagnose"
    if report.of(Status.CHANGED):
        return "completed changes are kept; run the same command again to continue"
    return "nothing was changed; fix the cause and run the same command again"


def _ending(outcomes: Sequence[ResourceOutcome]) -> tuple[str, str]:
    worst = min(outcomes, key=lambda outcome: _WORST.index(outcome.status))
    if worst.status is Status.FAILED:
        return str(worst.status), worst.resource
    if worst.status is Status.NOT_ATTEMPTED:
        return str(worst.status), next(iter(worst.lines), "")
    return str(worst.status), counts(outcomes)


def counts(outcomes: Iterable[ResourceOutcome]) -> str:
    """Return the number of outcomes by status: `31 ok, 2 changed`."""
    statuses = [outcome.status for outcome in outcomes]
    known = (
        Status.OK,
        Status.CHANGED,
        *(status for status in _WORST if status not in (Status.OK, Status.CHANGED)),
    )
    parts = [f"{statuses.count(status)} {status}" for status in known if status in statuses]
    return ", ".join(parts) or "nothing to do"


def steps(report: Report, seconds: float) -> list[Line]:
    """Return a table of the steps and their durations; `seconds` is the total."""
    rows = [("step", "seconds", "")]
    for label, took in report.seconds.items():
        mine = [outcome for outcome in report.outcomes if outcome.step.label == label]
        rows.append((label, f"{took:7.1f}", counts(mine)))
    rows.append(("total", f"{seconds:7.1f}", counts(report.outcomes)))
    return table(rows)


def table(rows: Sequence[Sequence[str]]) -> list[Line]:
    """Return rows with aligned columns and without truncation; the first row is the header."""
    head, *rest = map(tuple, rows)
    return columns([(Style.TITLE, head), *((Style.PLAIN, row) for row in rest)], math.inf)


def pairs(values: Mapping[str, str]) -> list[Line]:
    """Return names and values, aligned and indented."""
    width = max(map(len, values), default=0)
    return [Line(f"  {name:<{width}}  {value}") for name, value in values.items()]


def count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


# --- Final summary ---


WAYS = {
    UriKind.POOLED: "pooled",
    UriKind.DIRECT: "direct",
    UriKind.READ_ONLY: "read-only",
    UriKind.READ_ONLY_POOLED: "read-only-pooled",
}


def apply_summary(report: Report, context: Context, seconds: float, *, whole: bool) -> list[Line]:
    """Return the summary of a successful apply; `whole` means that all steps ran."""
    lines = [Line(), *steps(report, seconds)]
    if not report.of(Status.CHANGED):
        lines.append(Line("no changes were needed", Style.GOOD))
    if context.limit:
        lines += [Line(f"note: {text}", Style.QUIET) for text in remarks(report)]
    if not whole:
        return lines
    return [
        *lines,
        Line(),
        Line("connection strings", Style.TITLE),
        *pairs(uris(context)),
        Line(),
        Line("next steps", Style.TITLE),
        *(Line(f"  {command(context, *words)}") for words in (("status",), ("diagnose",))),
        Line(f'  psql "$({command(context, "uri", "--show-password")})"'),
    ]


def uris(context: Context) -> dict[str, str]:
    """Return the application's connection strings by kind, passwords masked."""
    return {
        name: libpq(Endpoint.of(context.inventory, context.credentials, kind)) for kind, name in WAYS.items()
    }


def command(context: Context, *words: str) -> str:
    """Return a kbpg command line for the current inventory, ready to paste into a shell."""
    return command_for(context.inventory.path, *words)


def left_out(unreachable: Mapping[str, HostError]) -> list[Line]:
    """Return a warning for each unreachable host that the command continues without."""
    return [Line(f"skipping {error}", Style.WARNING) for error in unreachable.values()]


# --- JSON output; the keys are stable and documented in docs/json.md ---


def plan_document(report: Report, unmet: Sequence[ResourceOutcome]) -> dict[str, Any]:
    changes = [outcome for outcome in report.of(*CHANGES) if outcome not in unmet]
    return {
        "impact": str(max((outcome.impact for outcome in changes), default=Impact.NONE)),
        "ok": len(report.of(Status.OK)),
        "changes": outcomes(changes),
        "unmet": outcomes(unmet),
        "notes": remarks(report),
    }


def apply_document(report: Report, context: Context, seconds: float) -> dict[str, Any]:
    """Return the result of an apply; resources that needed no change are only counted."""
    return {
        "failed": report.failed,
        "seconds": round(seconds, 3),
        "counts": {status.value: len(found) for status in Status if (found := report.of(status))},
        "steps": [{"step": label, "seconds": round(took, 3)} for label, took in report.seconds.items()],
        "outcomes": outcomes(outcome for outcome in report.outcomes if outcome.status is not Status.OK),
        "uris": uris(context),
    }


def outcomes(found: Iterable[ResourceOutcome]) -> list[dict[str, Any]]:
    """Return outcomes in the JSON format that all commands share."""
    return [
        {
            "step": outcome.step.label,
            "place": outcome.place,
            "resource": outcome.resource,
            "status": outcome.status.value,
            "impact": str(outcome.impact),
            "lines": list(explanation(outcome)),
        }
        for outcome in found
    ]


# --- Progress output ---


LONGEST = 160
"""Maximum number of characters shown of a command."""


class Progress:
    """A listener that prints a line for each finished step, and its changes."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._stage: list[ResourceOutcome] = []
        self._lock = threading.Lock()

    def step_started(self, step: Step) -> None:
        self._flush()
        self._console.busy(step.label)

    def stage_started(self, step: Step, stage: Stage) -> None:
        self._flush()
        places = dict.fromkeys(item.place for item in stage.items)
        self._console.busy(f"{step.label} · {stage.title} · {', '.join(places)}")

    def resource_done(self, outcome: ResourceOutcome) -> None:
        """Buffer the outcome until its stage ends, so that identical outcomes on several hosts print once."""
        with self._lock:
            self._stage.append(outcome)

    def step_finished(self, step: Step, seconds: float, outcomes: Sequence[ResourceOutcome]) -> None:
        self._flush()
        self._console.rest()
        statuses = {outcome.status for outcome in outcomes}
        style = Style.BAD if Status.FAILED in statuses else Style.GOOD
        text = f"{counts(outcomes)}, {seconds:.1f} s"
        if statuses == {Status.NOT_ATTEMPTED}:
            style, text = Style.QUIET, "not attempted"
        self._console.say([Line(f"{step.label:<16} {text}", style)])

    def note(self, place: str, text: str) -> None:
        """Print a progress note about a host."""
        self._console.say([Line(f"  {place}: {text}", Style.QUIET)])

    def command(self, host: str, command: str, status: int | str, seconds: float) -> None:
        """Print a command that ran (`-v`). Long commands are truncated; the journal has the full text."""
        ended = "" if status == 0 else f", {f'exit {status}' if isinstance(status, int) else status}"
        shown = " ".join(command.split())
        shown = shown if len(shown) <= LONGEST else f"{shown[:LONGEST]} …"
        self._console.say([Line(f"  {host} $ {shown}  {seconds:.2f} s{ended}", Style.QUIET)])

    def _flush(self) -> None:
        with self._lock:
            outcomes, self._stage = self._stage, []
        self._console.say(changed(outcomes))
