"""Repeat routine work under the soak test's mixed workload, and count what it must never cause.

    script/bench routine [--lab .lab] [--minutes 30] [--seed 1] [--only switchover,checkpoint] [--json FILE]
                         [--workers 8] [--hold 3 12]

The operations run in shuffled rounds on the lab's installed cluster, and `kbpg status` follows each. Standard error
gets a line per operation, and standard output a table. Exit code 1: a row is wrong, or there was an incident.
A report or a dump that is cut when its server or HAProxy stops is counted, but is no incident.
"""

import argparse
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from random import Random

from tests.lab.harness import Lab
from tests.lab.snapshots import wait_until_ready
from tests.lab.traffic import WAIT_MARGIN, Traffic, running_traffic

from kbpg.common.errors import NotConverged
from kbpg.drills.workloads.impact import ClientKind, Impact
from kbpg.drills.workloads.mixed import Mix
from routine_operations import Operation, Outcome, operations_for

COUNTS = {
    "client_errors": "unannounced client errors",
    "long_waits": "excessive waits",
    "primary_changes": "unplanned changes of primary",
    "false_alarms": "false alarms",
    "failures": "failed operations",
}


@dataclass(frozen=True)
class Primary:
    """A demotion restarts PostgreSQL, so `started` changes even if the same node takes the lock again."""

    host: str
    timeline: int
    started: str


@dataclass
class Result:
    """One operation and the `status` after it. Times are in seconds."""

    operation: str
    at: str
    detail: str = ""
    seconds: float = 0.0
    longest_wait: float = 0.0
    longest_transaction: float = 0.0
    reports_cut: int = 0
    dumps_cut: int = 0
    client_errors: list[str] = field(default_factory=list)
    long_waits: list[str] = field(default_factory=list)
    primary_changes: list[str] = field(default_factory=list)
    false_alarms: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    @property
    def incidents(self) -> list[str]:
        return [f"{title}: {text}" for name, title in COUNTS.items() for text in getattr(self, name)]


def read_primary(lab: Lab) -> Primary:
    host = lab.leader()
    query = """
        select ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int, pg_postmaster_start_time()::text
    """
    with lab.connect(lab.proxies[0], 6432) as connection:
        timeline, started = connection.execute(query).fetchone()
    return Primary(host, timeline, started)


def is_planned(before: Primary, after: Primary, outcome: Outcome) -> bool:
    promotions = after.timeline - before.timeline
    if outcome.restarted_primary_in_place:
        return promotions <= 1
    if outcome.switchovers == 0:
        return after == before
    if outcome.switchovers == 1 and after.host == before.host:
        return False
    return promotions == outcome.switchovers


def status_alarms(lab: Lab) -> list[str]:
    ran = lab.kbpg("status", "--json")
    if not ran.out:
        return [f"status exited with {ran.code}: {ran.err}"]
    status = json.loads(ran.out)
    return [] if status["status"] == "healthy" else [f"{status['status']}: {status['problems']}"]


def record_clients(result: Result, traffic: Traffic, outcome: Outcome) -> None:
    try:
        seen = traffic.observe()
    except NotConverged as error:
        result.failures.append("; ".join(error.lines()))
        return
    result.client_errors = seen.unannounced_errors(outcome.impact, outcome.reconnecting)
    result.longest_wait = round(seen.longest_wait, 1)
    result.longest_transaction = round(seen.longest_transaction, 1)
    result.reports_cut = seen.cuts[ClientKind.REPORT]
    result.dumps_cut = seen.cuts[ClientKind.DUMP]
    if seen.longest_wait > seen.longest_transaction + WAIT_MARGIN:
        result.long_waits.append(str(seen))


def measure(
    lab: Lab, traffic: Traffic, operation: Operation, random: Random, before: Primary
) -> tuple[Result, Primary]:
    """Run one operation. Return its result, and the primary afterwards."""
    result = Result(operation.name, f"{datetime.now(UTC):%H:%M:%S}")
    started = time.monotonic()
    try:
        outcome = operation.run(lab, random)
    except (AssertionError, OSError, subprocess.TimeoutExpired) as error:
        outcome = Outcome(impact=Impact.SESSIONS)
        result.failures.append(str(error))
    result.detail = outcome.detail
    result.seconds = round(time.monotonic() - started, 1)
    traffic.reload()

    result.false_alarms = [*outcome.alarms, *status_alarms(lab)]
    if result.incidents:
        wait_until_ready(lab)  # so that one incident is counted once
    record_clients(result, traffic, outcome)
    after = read_primary(lab)
    if not is_planned(before, after, outcome):
        result.primary_changes.append(f"from {before} to {after}")
    return result, after


def shuffled_rounds(operations: Sequence[Operation], random: Random) -> Iterator[Operation]:
    one_round = [each for each in operations for _ in range(each.count)]
    while True:
        yield from random.sample(one_round, len(one_round))


def table(results: Sequence[Result]) -> Iterator[str]:
    titles = [
        "operation",
        "runs",
        "median time",
        "longest pooled wait",
        "reports cut",
        "dumps cut",
        *COUNTS.values(),
    ]
    yield f"| {' | '.join(titles)} |"
    yield "|---" * len(titles) + "|"
    for name in sorted({each.operation for each in results}):
        yield table_row(name, [each for each in results if each.operation == name])
    yield table_row("all", results)


def table_row(name: str, results: Sequence[Result]) -> str:
    median = statistics.median(each.seconds for each in results)
    wait = max(each.longest_wait for each in results)
    reports = sum(each.reports_cut for each in results)
    dumps = sum(each.dumps_cut for each in results)
    counts = [sum(len(getattr(each, count)) for each in results) for count in COUNTS]
    cells = [name, len(results), f"{median:.1f} s", f"{wait:.1f} s", reports, dumps, *counts]
    return f"| {' | '.join(map(str, cells))} |"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--lab", type=Path, default=Path(".lab"), help="the lab's directory")
    parser.add_argument("--minutes", type=float, default=30.0, help="no operation starts after this time")
    parser.add_argument("--seed", type=int, default=1, help="determines the order of the operations")
    parser.add_argument("--only", help="names of operations, separated by commas")
    parser.add_argument("--json", type=Path, help="a file for the result of each operation")
    parser.add_argument("--workers", type=int, default=Mix.workers, help="the number of job workers")
    parser.add_argument(
        "--hold",
        type=float,
        nargs=2,
        default=Mix.hold,
        metavar=("MIN", "MAX"),
        help="seconds of a job's transaction",
    )
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    directory = arguments.lab.resolve()
    lab = Lab(directory, directory / "inventory.yaml")
    operations = operations_for(lab)
    if arguments.only:
        names = [each.name for each in operations]
        if unknown := set(arguments.only.split(",")) - set(names):
            raise SystemExit(f"unknown operations: {', '.join(unknown)}; this lab has {', '.join(names)}")
        operations = [each for each in operations if each.name in arguments.only.split(",")]
    random = Random(arguments.seed)  # noqa: S311
    results = []
    mix = Mix(arguments.workers, tuple(arguments.hold))
    with running_traffic(wait_until_ready(lab), mix) as traffic:
        skipped = [f"Skipped the {kind}: {reason}." for kind, reason in traffic.clients.skipped.items()]
        for line in skipped:
            print(line, file=sys.stderr)
        primary = read_primary(lab)
        deadline = time.monotonic() + 60 * arguments.minutes
        for operation in shuffled_rounds(operations, random):
            result, primary = measure(lab, traffic, operation, random, primary)
            results.append(result)
            heading = f"{result.at} {len(results)} {result.operation} {result.detail}"
            times = f"({result.seconds} s, pooled clients waited {result.longest_wait} s)"
            print(f"{heading} {times}", *result.incidents, sep="\n  ", file=sys.stderr)
            if arguments.json:
                arguments.json.write_text(json.dumps([asdict(each) for each in results], indent=2) + "\n")
            if time.monotonic() > deadline:
                break
        mismatches = traffic.row_mismatches()
    print(*table(results), "", *skipped, sep="\n")
    print(f"{traffic.acknowledged} rows were acknowledged; {'; '.join(mismatches) or 'none was lost'}.")
    return int(bool(mismatches or any(each.incidents for each in results)))


if __name__ == "__main__":
    sys.exit(main())
