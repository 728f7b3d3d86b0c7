"""`kbpg diagnose`: check every host once and report the findings, most severe first."""

import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import typer

from kbpg.cli.console import Console, Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.inspecting.early_report import EarlyReport
from kbpg.cli.options import command_with_subcommands, defers_to_subcommand
from kbpg.cli.output import format_count
from kbpg.cli.session import Session
from kbpg.cli.session_setup import open_cli_session
from kbpg.cluster.assessment.verdict import ClusterVerdict
from kbpg.common.errors import HostError
from kbpg.common.parallel import run_in_background
from kbpg.engine.model import CLUSTER, CONTROLLER
from kbpg.engine.needs import ANY_OUTAGE, READ_FOR_DIAGNOSIS, Access, Needs, Situation
from kbpg.engine.options import Options
from kbpg.health.batch import LOG_READ_TIMEOUT
from kbpg.health.finding import Finding, Severity
from kbpg.health.first_result import read_first_result
from kbpg.health.promise_queries import StartedProbes, diagnosis_probes
from kbpg.health.slowness import DIAGNOSIS_DEADLINE
lazy from kbpg.cli.inspecting import repairs
lazy from kbpg.health.diagnose import Diagnosis, EarlyFindings, diagnose_cluster

app = command_with_subcommands()

REPAIR_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={*ANY_OUTAGE, Situation.STANDBY_SITE, Situation.FENCED_SITE, Situation.UNAPPLIED_CONSENSUS},
    connect_deadline=DIAGNOSIS_DEADLINE,
)


@app.callback()
@declares(READ_FOR_DIAGNOSIS)
def diagnose(ctx: typer.Context) -> None:
    """Run health checks, and report each problem with its cause and the command that fixes it.

    Exit code 0: healthy, or only notices; 1: a critical finding; 3: only warnings.
    """
    if defers_to_subcommand(ctx):
        return
    options: Options = ctx.obj
    with Console.from_options(options) as console:
        with open_session_and_diagnose(options, console, "diagnose", log_early=not options.json) as (
            session,
            found,
        ):
            diagnosis = found.filter_by_hosts(options.limit) if options.limit else found
        console.report(diagnosis_to_json(diagnosis, session.unreachable), format_diagnosis(diagnosis))
    raise typer.Exit(int(diagnosis.exit_code))


@app.command("repair")
@declares(REPAIR_NEEDS)
def repair(ctx: typer.Context) -> None:
    """Apply the safe repairs, asking before each.

    The exit code is that of kbpg diagnose, for the findings that remain.
    """
    options: Options = ctx.obj
    terminal = sys.stdin.isatty()
    with Console.from_options(options) as console:
        console.show_spinner("connecting to the hosts")
        with open_cli_session(options, console, "diagnose repair", REPAIR_NEEDS) as session:
            console.show_spinner("reading the hosts")
            guide = repairs.ConsoleRepairPrompter(console, options, terminal=terminal)
            diagnosis, attempts = repairs.create_repair_loop(session, options, console, guide).run()
        document = diagnosis_to_json(diagnosis, session.unreachable)
        document["repairs"] = [attempt.to_json() for attempt in attempts]
        summary = repairs.format_repair_summary(attempts, terminal or options.yes)
        console.report(document, [*format_diagnosis(diagnosis), *summary])
    raise typer.Exit(int(diagnosis.exit_code))


_SEVERITY_STYLES = {
    Severity.CRITICAL: Style.BAD,
    Severity.WARNING: Style.WARNING,
    Severity.NOTICE: Style.QUIET,
    Severity.OK: Style.GOOD,
}


@contextmanager
def open_session_and_diagnose(
    options: Options, console: Console, doing: str, *, log_early: bool = False
) -> Iterator[tuple[Session, Diagnosis]]:
    """Check every host once, and yield the open session and the diagnosis. Raises `KbpgError`.

    With `log_early`, the first result and critical findings are logged as soon as they are known.
    """
    early = EarlyReport(console, options.limit, is_enabled=log_early)
    console.show_spinner("connecting to the hosts")
    with open_cli_session(
        options,
        console,
        doing,
        READ_FOR_DIAGNOSIS.with_deadline(DIAGNOSIS_DEADLINE),
        connected=lambda context, host: host.lower_read_priority(),
        preparation=early,
    ) as session:
        console.show_spinner("reading the hosts")
        yield session, _diagnose(session, early)


def _diagnose(session: Session, early: EarlyReport) -> Diagnosis:
    started = time.monotonic()
    probes = run_in_background(_assess_and_start_probes, session, early)

    observer = EarlyFindings(early.log_finding).examine if early.is_enabled else None
    found = diagnose_cluster(
        session.context, session.hosts, session.unreachable, LOG_READ_TIMEOUT, observer, probes
    )
    return replace(found, seconds=time.monotonic() - started)


def _assess_and_start_probes(session: Session, early: EarlyReport) -> StartedProbes | None:
    if early.has_logged_result or session.found is None or session.unknown:
        return None
    first = read_first_result(session.context, session.hosts, session.unreachable)
    if first is None:
        return None
    early.log_result(first)
    if first.verdict is not ClusterVerdict.HEALTHY:
        return None
    seed = time.time_ns()
    return StartedProbes(session.hosts, diagnosis_probes(first.context, first.health, seed), seed)


def diagnosis_to_json(diagnosis: Diagnosis, unreachable: Mapping[str, HostError]) -> dict[str, Any]:
    """Return what `--json` prints; its keys are in docs/json.md."""
    lost = [{"host": name, "reason": error.reason, "hint": error.hint} for name, error in unreachable.items()]
    return {**diagnosis.to_json(), "unreachable": lost}


def format_diagnosis(diagnosis: Diagnosis) -> list[Line]:
    """Return the findings as a tree, most severe first, and a summary."""
    kbpg = diagnosis.snapshot.kbpg_command if diagnosis.snapshot else "kbpg"
    lines: list[Line] = []
    for severity in sorted(Severity, reverse=True):
        mine = [finding for finding in diagnosis.findings if finding.severity is severity]
        if mine:
            lines.append(Line(str(severity), _SEVERITY_STYLES[severity]))
            lines += [line for finding in mine for line in format_finding(finding, kbpg)]
            lines.append(Line())
    return [*lines, format_diagnosis_summary(diagnosis)]


def format_finding(finding: Finding, kbpg: str) -> list[Line]:
    """Return one finding: host and title, evidence, why it matters, its consequences and the fix."""
    notice = finding.severity is Severity.NOTICE
    lines = [
        Line(f"├─ {finding.host}: {finding.title}", Style.PLAIN if notice else Style.TITLE),
        Line(f"│    {finding.seen}"),
        *(Line(f"│      {text}", Style.QUIET) for text in finding.evidence),
        Line(f"│    why: {finding.why}"),
    ]
    if finding.explains:
        lines.append(Line(f"│    explains: {'; '.join(finding.explains)}"))
    lines.append(Line(f"│    fix: {finding.remedy}", Style.HINT))
    if finding.repair:
        risk = "" if finding.repair.risk == "none" else f" (risk: {finding.repair.risk})"
        place = "" if finding.host in (CLUSTER, CONTROLLER) else f" --host {finding.host}"
        command = f"{kbpg} diagnose repair{place}"
        if command != finding.remedy:
            lines.append(Line(f"│    or automatically: {command}", Style.HINT))
        lines.append(Line(f"│      it will {finding.repair.will}{risk}"))
    return lines


def format_diagnosis_summary(diagnosis: Diagnosis) -> Line:
    """Return the last line: whether the cluster is healthy, and the counts by severity."""
    counts = Counter(finding.severity for finding in diagnosis.findings)
    parts = [f"{counts[Severity.CRITICAL]} critical"] if counts[Severity.CRITICAL] else []
    for severity in (Severity.WARNING, Severity.NOTICE):
        parts += [format_count(counts[severity], str(severity))] if counts[severity] else []
    parts.append(f"{format_count(diagnosis.passed, 'check')} ok")
    parts += [f"{diagnosis.unknown} inconclusive"] if diagnosis.unknown else []
    text = f"{', '.join(parts)} ({diagnosis.seconds:.1f} s)"
    if diagnosis.healthy:
        return Line(f"healthy: {text}", Style.GOOD)
    return Line(f"not healthy: {text}", _SEVERITY_STYLES[diagnosis.worst_severity])
