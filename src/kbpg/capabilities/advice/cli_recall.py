"""`kbpg advise recall`: compare a vector index with an exact search."""

import re
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from kbpg.capabilities.advice.health.model import Source
from kbpg.capabilities.advice.health.nodes import connect_to_node
from kbpg.capabilities.advice.health.recall import MIN_SAMPLES, RecallRequest, measure_recall
from kbpg.capabilities.advice.health.survey import Cluster, survey
from kbpg.capabilities.advice.output import format_item, format_notes, report_to_json
from kbpg.capabilities.advice.services.workload import RecordedWorkload
from kbpg.cli.console import Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.session_setup import open_command
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import KbpgError, UsageError
from kbpg.common.local import EncodingError, decode_text, format_kbpg_command
from kbpg.engine.needs import READ_REACHABLE_HOSTS
from kbpg.engine.options import Options
from kbpg.engine.transport.sql import SESSION_DEADLINE
from kbpg.inventory.types import parse_duration

MAX_QUERIES = 2000
MAX_TIME_LIMIT = 86400

_VECTOR = re.compile(r"\[[-+.,\deE ]+\]|\{[-+.,:\deE ]*\}/\d+|[01]+")


@declares(READ_REACHABLE_HOSTS)
def recall(
    ctx: typer.Context,
    index: Annotated[
        str | None,
        typer.Argument(metavar="INDEX", help="The vector index, unless the database has only one."),
    ] = None,
    database: Annotated[
        str | None,
        typer.Option("--database", metavar="NAME", help="Its database; default: the application's."),
    ] = None,
    target: Annotated[
        float, typer.Option("--target", metavar="SHARE", help="The recall to reach.")
    ] = RecallRequest.target,
    neighbors: Annotated[
        int, typer.Option("--neighbors", metavar="N", min=1, max=500, help="The LIMIT of your searches.")
    ] = RecallRequest.neighbors,
    current: Annotated[
        int | None,
        typer.Option(
            "--current", metavar="N", min=1, help="The ef_search or probes that the application sets itself."
        ),
    ] = None,
    queries: Annotated[
        Path | None, typer.Option("--queries", metavar="FILE", help="Search for these vectors, one per line.")
    ] = None,
    time_limit: Annotated[
        str,
        typer.Option(
            "--time-limit", metavar="DURATION", help="Use one core of the primary for at most this long."
        ),
    ] = "5m",
) -> None:
    """Measure the recall of a vector index, and find the ef_search or probes that reach a target."""
    options: Options = ctx.obj
    if not 0 < target <= 1:
        raise UsageError(f"--target: expected a share above 0 and up to 1, such as 0.95, got {target:g}")
    seconds = parse_duration(time_limit)
    if not seconds or seconds > MAX_TIME_LIMIT:
        raise UsageError(f"--time-limit: expected a duration of up to a day, such as 30m, got {time_limit!r}")
    vectors = _read_vectors(queries) if queries else []
    request = RecallRequest(index, target, neighbors, current, vectors, float(seconds))

    with open_command(options, "advise recall", READ_REACHABLE_HOSTS) as (console, session, runtime):
        inventory = session.context.inventory
        primary = find_primary(runtime)
        connect = partial(connect_to_node, runtime, seconds=request.time_limit + SESSION_DEADLINE)
        console.show_spinner(f"comparing the index with exact searches, for at most {time_limit}")
        report = survey(
            Cluster(primary, [primary], connect),
            [Source("recall", partial(measure_recall, request=request))],
            [database or inventory.cluster.database],
            RecordedWorkload(is_exclusive=True),
        )
    if not report.items:
        raise KbpgError(report.notes[0].text)
    [item] = report.items
    lines = list(format_item(item, inventory.path))
    if item.sql:  # pooled connections keep the settings that they began with
        lines.append(Line(f"  {format_kbpg_command(inventory.path, 'reconnect')}", Style.HINT))
    console.report(report_to_json(report, inventory.path), [*lines, *format_notes(report.notes)])


def _read_vectors(path: Path) -> list[str]:
    try:
        text = decode_text(path.read_bytes(), errors="replace")
    except OSError as error:
        raise UsageError(f"--queries: could not read {path}: {error.strerror}") from error
    except EncodingError as error:
        raise UsageError(f"--queries: line {error.line} of {path}: {error}") from error
    lines = [each.strip().strip('"') for each in text.splitlines()]  # CSV quotes a value with commas
    for number, line in enumerate(lines, 1):
        if line and not _VECTOR.fullmatch(line):
            raise UsageError(f"--queries: line {number} of {path} is not a vector such as [0.1,0.2,0.3]")
    vectors = [line for line in lines if line]
    if not MIN_SAMPLES <= len(vectors) <= MAX_QUERIES:
        raise UsageError(f"--queries: expected {MIN_SAMPLES} to {MAX_QUERIES} vectors, got {len(vectors)}")
    return vectors
