"""Format the outcomes of plan and apply, as JSON or as text that is readable without colour."""

import math
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from kbpg.cli.console import Console, Line, Style, align_columns
from kbpg.common.errors import HostError, WriteOutage
from kbpg.common.local import format_kbpg_command
from kbpg.engine.compare import ProgressListener, Report, ResourceOutcome
from kbpg.engine.context import Context
from kbpg.engine.model import Impact, Stage, StartFailed, Status, Step
from kbpg.inventory.access_rules import application_needs_pooler
from kbpg.services.connection_strings import Endpoint, UriKind, format_libpq_uri
from kbpg.services.layout import host_paths
lazy from kbpg.health.production import ProductionGap
lazy from kbpg.inventory.admissions import Admission, Selection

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
    def joined_places(self) -> str:
        return ", ".join(self.places)

    @property
    def plan_marker(self) -> str:
        """Return its marker in a plan: + create, - remove, ~ change, ? unknown."""
        if self.status is Status.UNKNOWN:
            return "?"
        return {"create": "+", "remove": "-"}.get(self.lines[0] if self.lines else "", "~")


def group_by_host(outcomes: Iterable[ResourceOutcome]) -> list[OutcomeGroup]:
    """Merge outcomes that differ only in their host, in order of first appearance."""
    places: dict[OutcomeGroup, list[str]] = {}
    for outcome in outcomes:
        what = OutcomeGroup(
            (), outcome.step, outcome.resource, outcome.status, outcome.impact, explain_outcome(outcome)
        )
        places.setdefault(what, []).append(outcome.place)
    return [replace(what, places=tuple(where)) for what, where in places.items()]


def explain_outcome(outcome: ResourceOutcome) -> tuple[str, ...]:
    """Return the reason for an outcome: the error without the host's name, or the difference."""
    error = outcome.error
    if error is None:
        return outcome.lines
    first = error.reason if isinstance(error, HostError) and error.host == outcome.place else error.message
    hint = (f"hint: {error.hint}",) if error.hint else ()
    return (*first.splitlines(), *error.detail, *hint)


# --- Plans, changes and failures ---


CHANGE_STATUSES = (Status.DIFFERS, Status.UNKNOWN)
"""The statuses that a plan lists: apply would change the resource, or that cannot be determined yet."""
_STATUSES_WORST_FIRST = (
    Status.FAILED,
    Status.UNKNOWN,
    Status.NOT_ATTEMPTED,
    Status.DIFFERS,
    Status.CHANGED,
    Status.OK,
)


def format_plan(report: Report) -> list[Line]:
    """Return a plan: the changes by step and host, then a summary line."""
    lines: list[Line] = []
    unmet = report.outcomes_with_status(Status.FAILED)
    differing = report.outcomes_with_status(*CHANGE_STATUSES)
    for label in dict.fromkeys(outcome.step.label for outcome in (*unmet, *differing)):
        lines.append(Line(label, Style.TITLE))
        for outcomes, show in ((unmet, _format_unmet_requirement), (differing, _format_planned_change)):
            lines += _format_grouped_by_host([each for each in outcomes if each.step.label == label], show)
        lines.append(Line())
    notes = [_format_note(text) for text in notes_of_unchanged_resources(report)]
    notes += format_admissions(report.admissions)
    return [*lines, *notes, *([Line()] if notes else []), format_plan_summary(report)]


def format_admissions(admissions: Iterable[Admission]) -> list[Line]:
    return [Line(f"newly admitted: {each}", Style.WARNING) for each in admissions]


def is_first_installation(report: Report, context: Context) -> bool:
    """Return whether kbpg has never changed any of the hosts, nothing failed, and no change affects clients."""
    own = [each for each in report.outcomes if each.resource == f"directory:{host_paths(context).state_dir}"]
    new = bool(own) and all(each.lines == ("create",) for each in own)
    return new and not report.has_failures and all(each.impact is Impact.NONE for each in report.outcomes)


def format_first_installation_plan(report: Report) -> list[Line]:
    """Return the plan of a first installation: one line per step, and any warnings."""
    changes = report.outcomes_with_status(*CHANGE_STATUSES)
    lines = []
    for step in dict.fromkeys(each.step for each in changes):
        lines.append(Line(f"{step.label:15} {step.summary}"))
        texts = (text for each in changes if each.step == step for text in each.lines)
        warnings = dict.fromkeys(text for text in texts if text.startswith(("warning:", "hint:")))
        lines += [Line(f"  {text}", Style.WARNING) for text in warnings]
    lines += [_format_note(text) for text in notes_of_unchanged_resources(report)]
    total = f"plan: a first installation of {format_count(len(changes), 'resource')}; -v lists them"
    return [*lines, Line(), Line(total, Style.WARNING)]


def _format_note(text: str) -> Line:
    return Line(text, Style.WARNING) if text.startswith("warning: ") else Line(f"note: {text}", Style.QUIET)


def notes_of_unchanged_resources(report: Report) -> list[str]:
    return [text for outcome in report.outcomes_with_status(Status.OK) for text in outcome.lines]


def format_plan_summary(report: Report) -> Line:
    unmet = report.outcomes_with_status(Status.FAILED)
    certain = report.outcomes_with_status(Status.DIFFERS)
    unknown = report.outcomes_with_status(Status.UNKNOWN)
    parts = []
    if unmet:
        parts.append(f"{format_count(len(unmet), 'requirement')} not met, apply would stop before any change")
    if certain:
        impact = max(outcome.impact for outcome in certain)
        parts.append(f"{format_count(len(certain), 'change')} (impact: {impact})")
    if unknown:
        parts.append(f"{len(unknown)} not known yet")
    if not parts:
        parts.append("no changes")
    parts.append(f"{len(report.outcomes_with_status(Status.OK))} ok")
    style = Style.BAD if unmet else Style.WARNING if certain or unknown else Style.GOOD
    return Line(f"plan: {', '.join(parts)}", style)


def _format_grouped_by_host(
    outcomes: Sequence[ResourceOutcome], show: Callable[[OutcomeGroup], list[Line]]
) -> list[Line]:
    groups: dict[str, list[OutcomeGroup]] = {}
    for folded in group_by_host(outcomes):
        groups.setdefault(folded.joined_places, []).append(folded)
    lines = []
    for where, members in groups.items():
        lines.append(Line(f"  {where}"))
        lines += [line for folded in members for line in show(folded)]
    return lines


def _format_planned_change(folded: OutcomeGroup) -> list[Line]:
    impact = f" [{folded.impact}]" if folded.status is Status.DIFFERS else ""
    shown = () if folded.lines in (("create",), ("remove",)) else folded.lines
    words = {"+": "create ", "-": "remove ", "~": "", "?": ""}
    style = {"+": Style.ADDED, "-": Style.REMOVED, "~": Style.WARNING, "?": Style.QUIET}[folded.plan_marker]
    head = Line(f"    {folded.plan_marker} {words[folded.plan_marker]}{folded.resource}{impact}", style)
    return [head, *(format_diff_line(text, 8) for text in shown)]


def _format_unmet_requirement(folded: OutcomeGroup) -> list[Line]:
    head = Line(f"    ! {folded.resource}", Style.BAD)
    return [head, *(Line(f"        {text}") for text in folded.lines)]


def format_diff_line(text: str, indent: int) -> Line:
    style = {"+": Style.ADDED, "-": Style.REMOVED}.get(text[:1], Style.PLAIN)
    return Line(f"{'':{indent}}{text}", style)


def format_applied_changes(outcomes: Iterable[ResourceOutcome]) -> list[Line]:
    lines: list[Line] = []
    for folded in group_by_host(o for o in outcomes if o.status is Status.CHANGED):
        impact = "" if folded.impact is Impact.NONE else f" [{folded.impact}]"
        # The reason for a wait is of no interest once the state is reached
        hidden = folded.lines == ("create",) or "".join(folded.lines).startswith("not known yet")
        lines.append(
            Line(f"  {folded.plan_marker} {folded.joined_places} · {folded.resource}{impact}", Style.WARNING)
        )
        lines += [] if hidden else [format_diff_line(text, 6) for text in folded.lines]
    return lines


def format_failed_outcomes(outcomes: Iterable[ResourceOutcome]) -> list[Line]:
    """Return a block for each failure: host, step and resource, then the reason, command, log tail and hint."""
    lines: list[Line] = []
    for folded in group_by_host(outcomes):
        lines.append(Line(f"{folded.joined_places} · {folded.step.label} · {folded.resource}", Style.BAD))
        for text in folded.lines:
            hint = text.startswith("hint: ")
            lines.append(Line(text, Style.HINT) if hint else Line(f"  {text}"))
    return lines


def format_failure_report(report: Report) -> list[Line]:
    """Return every failure, each host's result in the failed step, and a hint on how to continue."""
    broken = report.outcomes_with_status(Status.FAILED)
    if not broken:
        return []
    step = broken[0].step
    ended: dict[str, list[ResourceOutcome]] = {}
    for outcome in report.outcomes:
        if outcome.step is step:
            ended.setdefault(outcome.place, []).append(outcome)
    rows = [
        ("host", "outcome", ""),
        *((place, *_summarize_host_result(outcomes)) for place, outcomes in ended.items()),
    ]
    return [
        *format_failed_outcomes(broken),
        Line(),
        Line(f"step {step.label}, by host", Style.TITLE),
        *format_table(rows),
        Line(),
        Line(f"hint: {_hint_after_failure(report)}", Style.HINT),
    ]


def _hint_after_failure(report: Report) -> str:
    for outcome in report.outcomes_with_status(Status.FAILED):
        if isinstance(outcome.error, (WriteOutage, StartFailed)):  # these were rolled back
            return outcome.error.hint or "kbpg diagnose"
    has_changed = bool(report.outcomes_with_status(Status.CHANGED))
    if refusal := report.long_transactions:
        return f"{'completed changes are kept' if has_changed else 'nothing was changed'}; {refusal.hint}"
    if has_changed:
        return "completed changes are kept; run the same command again to continue"
    return "nothing was changed; fix the cause and run the same command again"


def _summarize_host_result(outcomes: Sequence[ResourceOutcome]) -> tuple[str, str]:
    worst = min(outcomes, key=lambda outcome: _STATUSES_WORST_FIRST.index(outcome.status))
    if worst.status is Status.FAILED:
        return str(worst.status), worst.resource
    if worst.status is Status.NOT_ATTEMPTED:
        return str(worst.status), next(iter(worst.lines), "")
    return str(worst.status), format_status_counts(outcomes)


def format_status_counts(outcomes: Iterable[ResourceOutcome]) -> str:
    """Return the number of outcomes by status: `31 ok, 2 changed`."""
    statuses = [outcome.status for outcome in outcomes]
    known = dict.fromkeys((Status.OK, Status.CHANGED, *_STATUSES_WORST_FIRST))
    parts = [f"{statuses.count(status)} {status}" for status in known if status in statuses]
    return ", ".join(parts) or "nothing to do"


def format_step_timings(report: Report, seconds: float) -> list[Line]:
    """Return a table of the steps and their durations; `seconds` is the total."""
    rows = [("step", "seconds", "")]
    for label, took in report.seconds.items():
        mine = [outcome for outcome in report.outcomes if outcome.step.label == label]
        rows.append((label, f"{took:7.1f}", format_status_counts(mine)))
    rows.append(("total", f"{seconds:7.1f}", format_status_counts(report.outcomes)))
    return format_table(rows)


def format_table(rows: Sequence[Sequence[str]]) -> list[Line]:
    """Return rows with aligned columns and without truncation; the first row is the header."""
    head, *rest = map(tuple, rows)
    return align_columns([(Style.TITLE, head), *((Style.PLAIN, row) for row in rest)], math.inf)


def format_key_values(values: Mapping[str, str]) -> list[Line]:
    width = max(map(len, values), default=0)
    return [Line(f"  {name:<{width}}  {value}") for name, value in values.items()]


def format_count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


# --- Final summary ---


URI_KIND_LABELS = {
    UriKind.POOLED: "pooled",
    UriKind.DIRECT: "direct",
    UriKind.READ_ONLY: "read-only",
    UriKind.READ_ONLY_POOLED: "read-only-pooled",
}


def format_apply_summary(report: Report, context: Context, seconds: float, *, whole: bool) -> list[Line]:
    """Return the summary of a successful apply; `whole` means that all steps ran."""
    lines = [Line(), *format_step_timings(report, seconds)]
    changed = report.outcomes_with_status(Status.CHANGED)
    if not changed:
        lines.append(Line("no changes were needed", Style.GOOD))
    if changed or context.scope.is_limited:
        lines += [_format_note(text) for text in notes_of_unchanged_resources(report)]
    if not whole:
        return lines
    return [
        *lines,
        Line(),
        Line("connection strings", Style.TITLE),
        *format_key_values(masked_connection_strings(context)),
        Line(),
        Line("next steps", Style.TITLE),
        *(Line(f"  {suggested_command(context, *words)}") for words in (("status",), ("diagnose",))),
        Line(f'  psql "$({suggested_command(context, "uri", "--show-password")})"'),
    ]


def format_production_gaps(gaps: Sequence[ProductionGap]) -> list[Line]:
    if not gaps:
        return []
    rows = [(Style.PLAIN, (f"  {gap.title}", gap.remedy, gap.page)) for gap in gaps]
    return [Line(), Line("for production, this inventory lacks", Style.TITLE), *align_columns(rows)]


def masked_connection_strings(context: Context) -> dict[str, str]:
    return {
        name: format_libpq_uri(Endpoint.from_inventory(context.inventory, context.credentials, kind))
        for kind, name in URI_KIND_LABELS.items()
        if kind.is_pooled or not application_needs_pooler(context.inventory)
    }


def suggested_command(context: Context, *words: str) -> str:
    return format_kbpg_command(context.inventory.path, *words)


def format_skipped_hosts(unreachable: Mapping[str, HostError]) -> list[Line]:
    return [Line(f"skipping {error}", Style.WARNING) for error in unreachable.values()]


# --- JSON output; the keys are stable and documented in docs/json.md ---


def plan_to_json(report: Report) -> dict[str, Any]:
    changes = report.outcomes_with_status(*CHANGE_STATUSES)
    return {
        "impact": str(max((outcome.impact for outcome in changes), default=Impact.NONE)),
        "ok": len(report.outcomes_with_status(Status.OK)),
        "changes": outcomes_to_json(changes),
        "unmet": outcomes_to_json(report.outcomes_with_status(Status.FAILED)),
        "notes": notes_of_unchanged_resources(report),
        "admits": list(map(_admission_to_json, report.admissions)),
    }


def apply_result_to_json(report: Report, context: Context, seconds: float) -> dict[str, Any]:
    """Return the result of an apply; resources that needed no change are only counted."""
    return {
        "failed": report.has_failures,
        "seconds": round(seconds, 3),
        "counts": {
            status.value: len(found) for status in Status if (found := report.outcomes_with_status(status))
        },
        "steps": [{"step": label, "seconds": round(took, 3)} for label, took in report.seconds.items()],
        "outcomes": outcomes_to_json(
            outcome for outcome in report.outcomes if outcome.status is not Status.OK
        ),
        "uris": masked_connection_strings(context),
        "admits": list(map(_admission_to_json, report.admissions)),
    }


def _admission_to_json(admission: Admission) -> dict[str, Any]:
    def selected(key: str, selection: Selection) -> dict[str, list[str]]:
        items = list(selection.items)
        return (
            {key: ["all"], f"except_{key}": items}
            if selection.inverted
            else {key: items, f"except_{key}": []}
        )

    return {
        **selected("roles", admission.roles),
        **selected("databases", admission.databases),
        **selected("networks", admission.networks),
        "hosts": admission.route.hosts,
        "ports": list(admission.route.ports),
        "method": admission.method,
        "without_tls": admission.without_tls,
        "text": str(admission),
    }


def outcomes_to_json(found: Iterable[ResourceOutcome]) -> list[dict[str, Any]]:
    return [
        {
            "step": outcome.step.label,
            "place": outcome.place,
            "resource": outcome.resource,
            "status": outcome.status.value,
            "impact": str(outcome.impact),
            "lines": list(explain_outcome(outcome)),
        }
        for outcome in found
    ]


# --- Progress output ---


MAX_COMMAND_LENGTH = 160


def shorten_command(command: str, longest: int = MAX_COMMAND_LENGTH) -> str:
    text = " ".join(command.split())
    return text if len(text) <= longest else f"{text[:longest]} …"


class StepPrinter(ProgressListener):
    def __init__(self, console: Console) -> None:
        self._console = console
        self._stage: list[ResourceOutcome] = []
        self._admissions: list[Admission] = []
        self._lock = threading.Lock()

    def step_started(self, step: Step) -> None:
        self._print_buffered_changes()
        self._console.show_spinner(step.label)

    def stage_started(self, step: Step, stage: Stage) -> None:
        self._print_buffered_changes()
        places = dict.fromkeys(item.place for item in stage.items)
        self._console.show_spinner(f"{step.label} · {stage.title} · {', '.join(places)}")

    def resource_done(self, outcome: ResourceOutcome) -> None:
        """Buffer the outcome until its stage ends, so that identical outcomes on several hosts print once."""
        new = [each for each in outcome.admissions if each not in self._admissions]
        self._admissions += new
        if new:  # at once: these come with the requirements, before any change
            self._console.log(format_admissions(new))
        with self._lock:
            self._stage.append(outcome)

    def step_finished(self, step: Step, seconds: float, outcomes: Sequence[ResourceOutcome]) -> None:
        self._print_buffered_changes()
        self._console.stop_spinner()
        statuses = {outcome.status for outcome in outcomes}
        style = Style.BAD if Status.FAILED in statuses else Style.GOOD
        text = f"{format_status_counts(outcomes)}, {seconds:.1f} s"
        if statuses == {Status.NOT_ATTEMPTED}:
            style = Style.QUIET
            text = "not attempted"
        self._console.log([Line(f"{step.label:<16} {text}", style)])

    def report_progress(self, place: str, text: str) -> None:
        self._console.log([Line(f"  {place}: {text}", Style.QUIET)])

    def report_command(self, host: str, command: str, status: int | str, seconds: float) -> None:
        """Print a command that ran (`-v`). Long commands are truncated; the journal has the full text."""
        ended = "" if status == 0 else f", {f'exit {status}' if isinstance(status, int) else status}"
        shown = shorten_command(command)
        self._console.log([Line(f"  {host} $ {shown}  {seconds:.2f} s{ended}", Style.QUIET)])

    def _print_buffered_changes(self) -> None:
        with self._lock:
            outcomes = self._stage
            self._stage = []
        self._console.log(format_applied_changes(outcomes))
