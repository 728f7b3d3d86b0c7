"""Measure on a lab what the query history costs: pgbench throughput with and without it, and its CPU time.

    script/bench history [--lab .lab] [--pairs 20]

The lab's cluster must have `query_history:`. pg_stat_statements is filled with 5,000 entries. While pgbench runs, the
collectors are paused and resumed in the order on, off, off, on. Work that falls due during a pause is done during the
switch, which is not counted. The CPU time covers one minute in which every entry is active.
"""

import argparse
import itertools
import os
import re
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from datapath_lab import IMAGE, Lab
from kbpg.inventory.types import METRICS_ROLE
from kbpg.services.layout import QUERY_HISTORY
from monitoring import on_host

ENTRIES = 5000
WINDOW = 4.0
"""Seconds between two switches. Only pgbench's whole seconds after a switch has finished are counted."""
SWITCH = f"""
[ "$(docker inspect --format '{{{{.State.Status}}}}' {QUERY_HISTORY})" = "$2" ] || docker "$1" {QUERY_HISTORY}
"""
RESUME = ("unpause", "running")
PAUSE = ("pause", "paused")
TYPES = ("int2", "int4", "int8", "text", "bool", "float8")
PIDS = """
pgrep -f '^python3 /etc/kbpg/agent.zip serve' | sed 's/^/collectors /'
pgrep -f "^postgres: .* $1 postgres " | sed 's/^/backends /'
"""
TICKS = f"""({PIDS}) | while read -r kind pid; do
    awk -v kind=$kind '{{ print kind, $14 + $15 }}' /proc/$pid/stat
done"""


@dataclass(frozen=True)
class Window:
    is_recording: bool
    start: float
    end: float


def on_db_hosts(lab: Lab, script: str, *words: str) -> str:
    with ThreadPoolExecutor() as pool:
        return "".join(pool.map(lambda host: on_host(host.name, script, *words), lab.inventory.db))


def run_distinct_statements(lab: Lab, count: int) -> None:
    columns = itertools.product([f"null::{name}" for name in TYPES], repeat=5)
    lab.sql("".join(f"select {', '.join(row)};\n" for row in itertools.islice(columns, count)))


def cpu_seconds(lab: Lab) -> dict[str, float]:
    seconds = {"collectors": 0.0, "backends": 0.0}
    for kind, ticks in map(str.split, on_db_hosts(lab, TICKS, METRICS_ROLE).splitlines()):
        seconds[kind] += int(ticks) / os.sysconf("SC_CLK_TCK")
    if not all(seconds.values()):
        raise SystemExit(f"could not find the processes: {seconds}")
    return seconds


def pgbench(lab: Lab, seconds: int) -> dict[float, float]:
    """Return the transactions of each second, by the time at which it ended."""
    options = ["--select-only", "--no-vacuum", "--client=8", "--progress=1", "--progress-timestamp"]
    done = lab.pgbench("pgbouncer", seconds, *options, f"--time={seconds}")
    if done.returncode:
        raise SystemExit(done.stderr)
    return {float(at): float(tps) for at, tps in re.findall(r"progress: (\S+) s, (\S+) tps", done.stderr)}


def report_cpu_time(lab: Lab) -> None:
    count_entries = "select count(*) from pg_stat_statements"
    lab.sql("select pg_stat_statements_reset()")
    count = ENTRIES - 50  # the cluster's own statements would otherwise cause an eviction
    run_distinct_statements(lab, count)
    time.sleep(65 - time.time() % 60)  # the texts are stored once, when this minute ends
    run_distinct_statements(lab, count)
    before = cpu_seconds(lab)
    started = time.monotonic()
    pgbench(lab, 60)
    after = cpu_seconds(lab)
    elapsed = time.monotonic() - started
    print(f"{lab.sql(count_entries).strip()} entries, {os.cpu_count()} cores")
    for kind, seconds in after.items():
        print(f"{kind} on all hosts: {100 * (seconds - before[kind]) / elapsed:.2f} % of one core")
    print(on_db_hosts(lab, "docker stats --no-stream --format '{{.MemUsage}}' $1", QUERY_HISTORY), end="")


def alternate(lab: Lab, pairs: int) -> list[Window]:
    windows = []
    try:
        for is_recording in itertools.islice(itertools.cycle([True, False, False, True]), 2 * pairs):
            end = time.time() + WINDOW
            on_db_hosts(lab, SWITCH, *(RESUME if is_recording else PAUSE))
            windows.append(Window(is_recording, time.time(), end))
            time.sleep(max(0.0, end - time.time()))
    finally:
        on_db_hosts(lab, SWITCH, *RESUME)
    return windows


def report_throughput(lab: Lab, pairs: int) -> None:
    with ThreadPoolExecutor() as pool:
        running = pool.submit(pgbench, lab, int(2 * pairs * WINDOW) + 4)
        time.sleep(3)
        windows = alternate(lab, pairs)
    progress = running.result()
    rates: dict[bool, list[float]] = {True: [], False: []}
    for window in windows:
        inside = [tps for at, tps in progress.items() if window.start + 1 <= at <= window.end]
        if not inside:
            raise SystemExit("a switch took too long: the machine is not idle")
        rates[window.is_recording].append(statistics.mean(inside))
    baseline = statistics.mean(rates[False])
    losses = [100 * (off - on) / baseline for on, off in zip(rates[True], rates[False], strict=True)]
    margin = 2 * statistics.stdev(losses) / pairs**0.5
    print(f"{statistics.mean(rates[True]):.0f} tps with the history, {baseline:.0f} without")
    print(f"cost: {statistics.mean(losses):.1f} % ± {margin:.1f} (two standard errors, {pairs} pairs)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--lab", type=Path, default=Path(".lab"), help="the lab's directory")
    parser.add_argument("--pairs", type=int, default=20, help="pairs of windows with and without the history")
    options = parser.parse_args()
    lab = Lab(options.lab, IMAGE)
    if lab.inventory.query_history is None or lab.inventory.monitoring:
        raise SystemExit("this needs a cluster with `query_history:`, and without `monitoring:`")
    lab.make_tables(5)
    try:
        report_cpu_time(lab)
        report_throughput(lab, options.pairs)
    finally:
        lab.drop_tables()


if __name__ == "__main__":
    main()
