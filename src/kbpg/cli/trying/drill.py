"""`kbpg drill`: inject faults and report what clients saw."""

import random
import time
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from statistics import median
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.output import format_table
from kbpg.cli.report.drill import group_runs_by_drill
from kbpg.cli.report.files import DRILL_FILES, prepare_report_directory, write_report_files
from kbpg.cli.session_setup import confirm_switchover, open_session_with_spinner
from kbpg.cli.trying.soak import DEFAULT_RESTORE_COUNT, SOAK_NEEDS, run_soak
from kbpg.cli.trying.workloads import WORKLOADS_NEEDS, run_workloads
from kbpg.common.errors import Exit, KbpgError, Refused, UsageError, describe_os_error
from kbpg.drills import measurements, undo
from kbpg.drills import run as running
from kbpg.drills.catalogue import all_drills
from kbpg.drills.measurements import Document, DrillSeries, build_json_report, client_downtime
from kbpg.drills.model import Drill
from kbpg.drills.observer import DrillCluster, reconnecting_host_links
from kbpg.drills.run import DrillRequest, describe_skipped_drills, drills_in_run_order, select_runnable_drills
from kbpg.drills.workload import AccessPath, ClientMix
from kbpg.engine.needs import READ_ALL_HOSTS, Access, Needs
from kbpg.engine.options import Options
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.inventory.prediction import format_prediction

app = command_group()

DRILL_NEEDS = Needs(Access.CONFIGURE)


@app.command("drill")
@declares(DRILL_NEEDS)
@declares(SOAK_NEEDS, READ_ALL_HOSTS, when="soak")
@declares(WORKLOADS_NEEDS, when="workloads")
def drill(
    ctx: typer.Context,
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="DRILL",
            help="Drill names, or all, random, soak or workloads. Without any, the drills are listed.",
        ),
    ] = None,
    times: Annotated[
        int, typer.Option("--times", metavar="N", min=1, max=100, help="Number of runs of each drill.")
    ] = 1,
    report: Annotated[
        Path | None,
        typer.Option(
            "--report", metavar="DIR", help="Write drill.html, drill.md, drill.json and junit.xml there."
        ),
    ] = None,
    confirmation: Annotated[
        str,
        typer.Option(
            "--confirm", metavar="NAME", help="The cluster's name; required unless the hosts are a lab."
        ),
    ] = "",
    minutes: Annotated[
        float | None,
        typer.Option(
            "--minutes",
            metavar="N",
            min=0.1,
            max=1440,
            help="How long random, soak or workloads runs (10), or repository-away lasts (1).",
        ),
    ] = None,
    seed: Annotated[
        int | None, typer.Option("--seed", metavar="N", help="Repeats the order of random or soak.")
    ] = None,
    clients: Annotated[
        int,
        typer.Option(
            "--clients", metavar="N", min=2, max=200, help="Number of clients that write through PgBouncer."
        ),
    ] = ClientMix.pooled,
    events: Annotated[
        int | None,
        typer.Option("--events", metavar="N", min=1, max=100_000, help="soak: stop after N events."),
    ] = None,
    restores: Annotated[
        int | None,
        typer.Option(
            "--restores",
            metavar="N",
            min=1,
            max=1000,
            help=f"soak: verification restores, including latest ({DEFAULT_RESTORE_COUNT}).",
        ),
    ] = None,
    control: Annotated[
        bool,
        typer.Option("--control", help="workloads: connect straight to PostgreSQL, without the proxies."),
    ] = False,
) -> None:
    """Inject faults while clients write and read, and report downtime and errors.

    The cluster is repaired after each drill. The clients connect from this machine to the proxies and use a
    temporary database. Exit code 1 if an acknowledged row is lost or the cluster does not recover.

    soak mixes faults, backups, password rotations and restores on a cluster without user data, then compares
    restores to random targets with the commits that clients saw. soak overlap runs only its overlapping faults.

    workloads injects no fault. It runs bulk loads, dumps, long reports and other heavy work, and exits with code 1
    on any disconnection, error or role change.
    """
    order = DrillRequest(tuple(names or ()), times, minutes, seed)
    if control and "workloads" not in order.names:
        raise UsageError("--control applies only to kbpg drill workloads")
    if "workloads" in order.names:
        other_options = times != 1 or report or clients != ClientMix.pooled or seed is not None
        if len(order.names) > 1 or other_options or events or restores:
            raise UsageError(
                "workloads cannot be combined with other drills, "
                "--times, --report, --clients, --seed, --events or --restores"
            )
        raise typer.Exit(run_workloads(ctx.obj, minutes, confirmation, control=control))
    if "soak" in order.names:
        if times != 1 or report or clients != ClientMix.pooled:
            raise UsageError("soak cannot be combined with --times, --report or --clients")
        raise typer.Exit(run_soak(ctx.obj, order, confirmation, events, restores))
    if events or restores:
        raise UsageError("--events and --restores apply only to kbpg drill soak")
    if not names:
        raise typer.Exit(list_drills(ctx.obj))
    raise typer.Exit(run_drills(ctx.obj, order, report, confirmation, clients))


# --- Implementation ---


def list_drills(options: Options) -> int:
    """Print every drill, and return the exit code. No inventory is needed."""
    drills = all_drills(options.capabilities)
    with Console.from_options(options) as console:
        width = max(len(each.name) for each in drills)
        console.report(
            [{"name": each.name, "title": each.title, "summary": each.summary} for each in drills],
            [
                Line(f"{each.name:<{width}}  {each.summary}{' (lab only)' if each.lab else ''}")
                for each in drills
            ],
        )
        if not options.json:
            usage = "kbpg drill NAME..., kbpg drill all, kbpg drill random --minutes 10, kbpg drill soak"
            usage += ", kbpg drill workloads"
            console.log_line(usage, Style.HINT)
    return int(Exit.OK)


def run_drills(
    options: Options, order: DrillRequest, directory: Path | None, confirmation: str, clients: int
) -> int:
    """Run the drills, print their results, write the report and return the exit code.

    Raises `KbpgError`; invalid input raises `InputError` before any connection is opened.
    """
    inventory = load(options.inventory_path)
    drills = select_runnable_drills(order, inventory, confirmation, options.capabilities)
    if order.is_random and order.seed is None:
        order = replace(order, seed=random.randrange(1_000_000))  # noqa: S311
    if directory is not None:
        prepare_report_directory(directory)
    crowd = ClientMix(pooled=clients)
    with Console.from_options(options) as console:
        skipped = describe_skipped_drills(order, inventory, drills, options.capabilities)
        console.log([Line(text, Style.QUIET) for text in skipped])
        found = run_drill_series(options, console, order, drills, crowd)
        document = build_json_report(found, inventory)
        written = write_report_files(directory, document, DRILL_FILES) if directory is not None else []
        if options.json:
            console.print_json(document)
        else:
            console.print_result(format_results_table(document))
            console.log([Line(f"wrote {path}", Style.QUIET) for path in written])
    return int(Exit.OK if found.passed else Exit.FAILED)


def run_drill_series(
    options: Options, console: Console, order: DrillRequest, drills: Sequence[Drill], crowd: ClientMix
) -> DrillSeries:
    """Run the drills in sequence, stopping if one leaves the cluster unhealthy."""
    started = datetime.now(UTC)
    began = time.monotonic()
    done = list[running.DrillResult]()
    problem = ""
    with (
        open_session_with_spinner(options, console, "drill", DRILL_NEEDS) as session,
        undo.hold_drill_lock(options.state_directory),
        reconnecting_host_links(session.context.inventory, options, session.journal, session.hosts) as links,
    ):
        console.stop_spinner()
        drill_cluster = DrillCluster(
            session.context,
            links,
            session.controller,
            lambda text: console.log_line(f"  {text}", Style.QUIET),
        )
        confirm_switchover(options, console, drill_cluster.runtime)  # any fault may move the primary
        with running.temporary_drill_database(drill_cluster, options.state_directory) as progress:
            for drill in drills_in_run_order(order, drills):
                console.log_line(f"{drill.name}: {drill.title}", Style.TITLE)
                try:
                    found = running.run_drill(drill_cluster, drill, crowd, progress)
                    done.append(found)
                    console.log(_format_drill_result(found))
                    if not found.whole:
                        raise Refused(f"the cluster is not healthy after {drill.name}", hint="kbpg diagnose")
                    running.tear_down_drill(drill_cluster, found, progress)
                except KbpgError as error:
                    problem = error.message
                    console.log([Line(line, Style.BAD) for line in error.lines()])
                    break
        _save_measurements(console, options.state_directory, session.context.inventory, done)
    seconds = time.monotonic() - began
    return DrillSeries(
        started, seconds, done, crowd, order.seed if order.is_random else None, broken_off=problem
    )


def _save_measurements(
    console: Console, state: Path, inventory: Inventory, done: Sequence[running.DrillResult]
) -> None:
    """Save the measurements for the report of `kbpg validate`. A failure to save does not fail the drills."""
    identifier = next((each.system_identifier for each in reversed(done) if each.system_identifier), "")
    if not identifier:
        return  # they could not be attributed to a cluster later
    try:
        measurements.save_measurements(
            state, inventory, identifier, measurements.summarize_runs_by_drill(done)
        )
    except OSError as error:
        reason = describe_os_error(error)
        path = state / measurements.MEASUREMENTS_FILE
        text = f"could not save the measurements for kbpg validate to {path}: {reason}"
        console.log_line(text, Style.WARNING)


def _format_drill_result(found: running.DrillResult) -> list[Line]:
    pooled = client_downtime(found, AccessPath.POOLED).seconds
    direct = client_downtime(found, AccessPath.DIRECT).seconds
    text = f"  longest wait {pooled:.2f} s pooled, {direct:.2f} s direct"
    if found.tally:
        text += f"; {found.tally.acknowledged} rows acknowledged, {found.tally.lost} lost"
    return [
        Line(text, Style.GOOD if found.passed else Style.BAD),
        *(Line(f"  {problem}", Style.BAD) for problem in found.problems),
    ]


COLUMNS = (
    "drill",
    "runs",
    "pooled",
    "worst",
    "predicted",
    "direct",
    "reads",
    "errors pooled/direct",
    "lost",
    "healthy after",
)


def format_results_table(document: Document) -> list[Line]:
    """Return the results table: one row for each kind of drill, with the median and the worst of its runs."""
    rows = [COLUMNS]
    for kind in group_runs_by_drill(document):
        runs = kind.runs
        figures = [run["figures"] for run in runs]
        predicted = runs[0]["predicted"]
        whole = [f["redundant_after"] for f in figures if f["redundant_after"] is not None]
        rows.append(
            (
                kind.name,
                str(len(runs)),
                f"{median(f['pooled']['rto'] for f in figures):.2f} s",
                f"{max(f['pooled']['rto'] for f in figures):.2f} s",
                format_prediction(predicted["usual"], predicted["low"], predicted["high"])
                if predicted
                else "–",
                f"{max(f['direct']['rto'] for f in figures):.2f} s",
                f"{max(f['reads']['rto'] for f in figures):.2f} s",
                f"{max(f['pooled']['errors'] for f in figures)}/{max(f['direct']['errors'] for f in figures)}",
                str(sum(f["lost"] or 0 for f in figures)),
                f"{max(whole):.0f} s" if whole else "never",
            )
        )
    lines = format_table(rows)
    problems = [f"{each['name']}: {text}" for each in document["drills"] for text in each["problems"]]
    problems += [f"{each['name']}: {each['difference']}" for each in document["drills"] if each["difference"]]
    return [*lines, *(Line(text, Style.WARNING) for text in problems)]
