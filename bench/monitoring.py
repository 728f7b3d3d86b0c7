"""Measure on a lab what monitoring costs: PostgreSQL's throughput and latency with it and without, and its own use.

    script/bench monitoring [--lab .lab] [--rounds 4] [--seconds 15] [--json]

The lab must be up and its cluster whole (kbpg apply-all). Where its inventory has no `monitoring.server`, the last
proxy is it meanwhile. Every container of monitoring is at work and paused by turns. A run lasts as long as Prometheus
needs to ask every exporter once. 8 clients of pgbench do all they can through PgBouncer; a few percent are less than
the noise of that. So the processor time of all hosts is compared too, while nobody asks them anything: what
monitoring takes of the machine, PostgreSQL's answers to it included, is what clients can lose by it.
"""

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from datapath import arguments
from datapath_lab import IMAGE, Lab, run
from datapath_results import FEW, Measurements, judge
from install import machine
from isolation import at_rest, processor, processor_files
from kbpg.drills.lab.docker import PREFIX
from monitored import monitored

WORKLOADS = ("select-only", "simple-update")
SETTLE = 3.0
"""Seconds after which programs that go on have caught up with what they missed."""
OURS = 'docker ps --no-trunc --format "{{.ID}} {{.Names}}" | grep -E " kbpg-(.*-metrics|prometheus|alertmanager)$"'
LISTED = f"{OURS} | cut -d ' ' -f 1"
PROGRAMS = f'{LISTED} | xargs docker "$1"'
MEMORY = LISTED + ' | xargs docker stats --no-stream --format "{{.MemUsage}}" | cut -d " " -f 1'

Row = dict[str, Any]


def on_host(name: str, script: str, *words: str) -> str:
    """Run a script on a host of the lab."""
    done = run(["docker", "exec", PREFIX + name, "sh", "-c", script, "sh", *words], "", 60)
    if done.returncode:
        raise SystemExit(f"{name}: {done.stdout}{done.stderr}")
    return done.stdout


def everywhere(lab: Lab, script: str, *words: str) -> dict[str, str]:
    """Run a script on all hosts at once, and return what each said."""
    names = [host.name for host in lab.inventory.hosts]
    with ThreadPoolExecutor(len(names)) as pool:
        return dict(zip(names, pool.map(lambda name: on_host(name, script, *words), names), strict=True))


class Programs:
    """The containers of monitoring by host: their memory, and the files with the processor time they used."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._used, self._seconds = dict[str, float](), 0.0
        self._files = dict[str, list[Path]]()
        for of_host, (host, said) in zip(processor_files(lab), everywhere(lab, LISTED).items(), strict=True):
            self._files[host] = [
                next(of_host.parent.rglob(f"*{identifier}*/{of_host.name}")) for identifier in said.split()
            ]

    @contextmanager
    def counted(self) -> Iterator[None]:
        """Count the processor time that they use meanwhile."""
        began, before = time.monotonic(), {host: processor(files) for host, files in self._files.items()}
        yield
        self._seconds += time.monotonic() - began
        for host, files in self._files.items():
            self._used[host] = self._used.get(host, 0.0) + processor(files) - before[host]

    def rows(self) -> list[Row]:
        """Return percent of one processor core and MB of memory, by host."""
        memory = everywhere(self._lab, MEMORY)
        return [
            {
                "host": host,
                "containers": len(self._files[host]),
                "core_percent": round(100 * used / self._seconds, 2),
                "memory_mb": round(sum(map(megabytes, memory[host].split()))),
            }
            for host, used in self._used.items()
        ]


def megabytes(text: str) -> float:
    """Return what `docker stats` calls `19.9MiB`, in MB of 2^20 bytes."""
    units = {"GiB": 1024.0, "MiB": 1.0, "KiB": 1 / 1024}
    return next((float(text.removesuffix(unit)) * size for unit, size in units.items() if unit in text), 0.0)


@contextmanager
def paused(lab: Lab) -> Iterator[None]:
    """Let all containers of monitoring stand still."""
    try:
        everywhere(lab, PROGRAMS, "pause")
        yield
    finally:
        everywhere(lab, PROGRAMS, "unpause")


def by_turns(lab: Lab, number: int) -> Iterator[bool]:
    """Yield whether monitoring is at work: once it is, and once it is not. It begins in every other round."""
    for watched in (number % 2 == 0, number % 2 == 1):
        with nullcontext() if watched else paused(lab):
            yield watched


def measured(lab: Lab, workload: str, seconds: int) -> Measurements:
    """Return what pgbench measured through PgBouncer."""
    time.sleep(SETTLE)
    done = lab.pgbench("pgbouncer", seconds, *arguments(workload, FEW, seconds))
    measurements, errors, why = judge("pgbouncer", done.returncode, done.stdout, done.stderr)
    if measurements is None or errors:
        raise SystemExit(f"{workload}: {errors} errors: {why}")
    return measurements


def rest(lab: Lab, rounds: int, seconds: int) -> Row:
    """Return how many processor cores the hosts use while nobody asks them anything, with monitoring and without."""
    files, found = processor_files(lab), dict[bool, list[float]]({True: [], False: []})
    for number in range(rounds):
        for watched in by_turns(lab, number):
            time.sleep(SETTLE)
            found[watched].append(at_rest(files, seconds))
        print(f"at rest: {found[True][-1]:.3f} cores, {found[False][-1]:.3f} without", file=sys.stderr)
    watched_cores, alone = statistics.median(found[True]), statistics.median(found[False])
    return {
        "cores": round(watched_cores, 3),
        "cores_without": round(alone, 3),
        "percent_of_the_machine": round(100 * (watched_cores - alone) / (os.cpu_count() or 1), 1),
    }


@dataclass(frozen=True)
class Pair:
    """Two runs, one right after the other: with monitoring, and without."""

    workload: str
    watched: Measurements
    alone: Measurements


def pairs(lab: Lab, programs: Programs, rounds: int, seconds: int) -> Iterator[Pair]:
    """Measure each workload in each round."""
    for number in range(rounds):
        for workload in WORKLOADS:
            found = {}
            for watched in by_turns(lab, number):
                with programs.counted() if watched else nullcontext():
                    found[watched] = measured(lab, workload, seconds)
            pair = Pair(workload, found[True], found[False])
            print(f"{workload}: {pair.watched.tps:.0f}, {pair.alone.tps:.0f} without", file=sys.stderr)
            yield pair


def compared(workload: str, found: Sequence[Pair]) -> Row:
    """Return the medians of one workload, and by how many percent monitoring makes it slower: median, least, most."""
    slower = sorted(100 * (1 - pair.watched.tps / pair.alone.tps) for pair in found)
    median = statistics.median
    return {
        "workload": workload,
        "tps": round(median(pair.watched.tps for pair in found)),
        "tps_without": round(median(pair.alone.tps for pair in found)),
        "latency_ms": round(median(pair.watched.latency_ms for pair in found), 2),
        "latency_ms_without": round(median(pair.alone.latency_ms for pair in found), 2),
        "slower_percent": [round(each, 1) for each in (median(slower), slower[0], slower[-1])],
    }


def table(rows: Sequence[Row]) -> Iterator[str]:
    """Yield rows as a table in Markdown."""
    yield f"| {' | '.join(name.replace('_', ' ') for name in rows[0])} |"
    yield "|---" * len(rows[0]) + "|"
    for row in rows:
        texts = (" / ".join(map(str, value)) if isinstance(value, list) else value for value in row.values())
        yield f"| {' | '.join(map(str, texts))} |"


def main() -> int:
    """Run the benchmark; return an exit code."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--lab", type=Path, default=Path(".lab"), help="the lab's directory")
    parser.add_argument("--rounds", type=int, default=4, help="how often each is measured")
    parser.add_argument("--seconds", type=int, default=15, help="seconds of each run")
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args()
    with monitored(options.lab):
        lab = Lab(options.lab, IMAGE)
        programs = Programs(lab)
        lab.make_tables(10)
        try:
            quiet = rest(lab, options.rounds, options.seconds)
            measured(lab, WORKLOADS[0], options.seconds)  # to warm up
            found = list(pairs(lab, programs, options.rounds, options.seconds))
        finally:
            lab.drop_tables()
        use = programs.rows()
    speed = [compared(name, [pair for pair in found if pair.workload == name]) for name in WORKLOADS]
    if options.json:
        print(json.dumps({"machine": machine(), "rest": quiet, "speed": speed, "use": use}, indent=2))
    else:
        print("\n".join([*table([quiet]), "", *table(speed), "", *table(use)]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
