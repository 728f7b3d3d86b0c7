"""Compare on a lab what `pgbouncer.isolation` costs: `idle`, `strict`, and no cleaning of sessions at all.

    script/bench isolation [--lab .lab] [--rounds 7] [--seconds 3] [--rates 0 200] [--ini NAME=FILE] [--json]

The lab must be up and its cluster whole (kbpg apply-all). For each way one more PgBouncer runs on the first proxy,
with that proxy's configuration but for the cleaning; `--ini` adds another pgbouncer.ini, such as that of an older
kbpg. They take turns. 8 clients either do all they can, or 200 transactions a second. Processor time is that of the
five hosts, without pgbench's and without what they use when nothing is asked: it says more than throughput where
others use the machine. docs/benchmarks.md has the results.
"""

import argparse
import itertools
import json
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from datapath import arguments
from datapath_lab import IMAGE, Lab, run
from datapath_results import FEW, Measurements, judge
from install import machine

PORT = 16432
"""Of the first PgBouncer; each other one has the next."""
RATE = 200
WORKLOADS = ("select-only", "simple-update")
PROTOCOLS = ("simple", "prepared")
CLEANING = re.compile(
    r"^server_(?:(?:check|reset)_query(?:_always)?|check_delay|round_robin) = .*\n",
    re.MULTILINE,
)
CLEAN = re.compile(r"^server_(?:check|reset)_query = (.*)$", re.MULTILINE)
OWN = "/opt/keybuzz/pgbouncer"
START = """
set -e; docker rm -f {name} >/dev/null 2>&1 || true; rm -rf /root/{name}; cp -a {own} /root/{name}
cat >/root/{name}/pgbouncer.ini
docker run -d --name {name} --network host --user 999:999 --tmpfs /run/pgbouncer:uid=999,gid=999,mode=0700 \
  --volume /root/{name}:/etc/pgbouncer:ro "$(docker inspect --format '{{{{.Image}}}}' pgbouncer)" \
  sh -c 'ulimit -n "$(ulimit -Hn)"; exec pgbouncer /etc/pgbouncer/pgbouncer.ini'
"""


def ways(own: str) -> dict[str, str]:
    """Return a proxy's configuration with each kind of cleaning (templates/pgbouncer/pgbouncer.ini.j2)."""
    found = CLEAN.search(own)
    if found is None:
        raise SystemExit("this cluster's PgBouncer cleans no sessions: run kbpg apply-all first")
    kinds = {
        "none": "server_check_delay = 10\n",
        "idle": f"server_check_query = {found[1]}\nserver_check_delay = 0.005\nserver_round_robin = 1\n",
        "strict": f"server_reset_query = {found[1]}\nserver_reset_query_always = 1\nserver_check_delay = 10\n",
    }
    bare = CLEANING.sub("", own)
    return {name: bare.replace("[pgbouncer]\n", f"[pgbouncer]\n{text}", 1) for name, text in kinds.items()}


def beside(text: str, port: int) -> str:
    """Return a configuration for a PgBouncer that runs beside the proxy's own, and has no peers."""
    text = re.sub(r"^listen_port = .*$", f"listen_port = {port}", text, flags=re.MULTILINE)
    return re.sub(r"^peer_id = .*\n|^\[peers\]\n[^[]*", "", text, flags=re.MULTILINE)


def on_proxy(lab: Lab, script: str, given: str = "") -> str:
    """Run a script on the first proxy."""
    done = run(["docker", "exec", "--interactive", f"kbpg-{lab.proxy.name}", "sh", "-c", script], given, 60)
    if done.returncode:
        raise SystemExit(f"{lab.proxy.name}: {done.stdout}{done.stderr}")
    return done.stdout


@contextmanager
def running(lab: Lab, texts: Mapping[str, str]) -> Iterator[dict[str, int]]:
    """Start a PgBouncer for each configuration; return their ports by name, and remove them at the end."""
    ports = {name: PORT + number for number, name in enumerate(texts)}
    names = {name: f"kbpg-bench-{port}" for name, port in ports.items()}
    try:
        for name, text in texts.items():
            on_proxy(lab, START.format(name=names[name], own=OWN), beside(text, ports[name]))
        yield ports
    finally:
        for each in names.values():
            on_proxy(lab, f"docker rm -f {each} >/dev/null; rm -rf /root/{each}")


def processor_files(lab: Lab) -> list[Path]:
    return cpu_usage_files(host.name for host in lab.inventory.hosts)


def cpu_usage_files(hosts: Iterable[str]) -> list[Path]:
    """Return the cgroup files with the CPU time that each lab host has used."""
    names = [f"kbpg-{host}" for host in hosts]
    asked = ["docker", "inspect", "--format", "{{.State.Pid}}", *names]
    found = []
    for pid in subprocess.run(asked, capture_output=True, text=True, check=True).stdout.split():
        groups = dict(line.split(":", 2)[1:] for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
        old = next((group for kind, group in groups.items() if "cpuacct" in kind.split(",")), None)
        root = Path("/sys/fs/cgroup")
        found.append(
            root / groups[""].lstrip("/") / "cpu.stat"
            if old is None
            else root / "cpuacct" / old.lstrip("/") / "cpuacct.usage"
        )
    return found


def processor(files: list[Path]) -> float:
    """Return the processor time that the hosts have used, in seconds."""
    total = 0.0
    for path in files:
        text = path.read_text().split()
        total += int(text[0]) / 1e9 if len(text) == 1 else int(text[text.index("usage_usec") + 1]) / 1e6
    return total


def at_rest(files: list[Path], seconds: float) -> float:
    """Return the processor time that the hosts use in a second when nothing is asked."""
    began, before = time.monotonic(), processor(files)
    time.sleep(seconds)
    return (processor(files) - before) / (time.monotonic() - began)


class Bench:
    """What is measured, of whichever PgBouncer."""

    def __init__(self, lab: Lab, seconds: int) -> None:
        self.lab, self.seconds, self.files = lab, seconds, processor_files(lab)

    def cell(self, workload: str, protocol: str, rate: int, port: int, idle: float) -> dict[str, float]:
        """Return transactions a second, their latency in ms, and microseconds of processor time of each."""
        more = [f"--protocol={protocol}"]
        if rate:
            more.append(f"--rate={rate}")
        began, before = time.monotonic(), processor(self.files)
        done = self.lab.pgbench_at(
            self.lab.proxy.address, port, self.seconds, *arguments(workload, FEW, self.seconds), *more
        )
        used = processor(self.files) - before - idle * (time.monotonic() - began)
        measurements, errors, why = judge("pgbouncer", done.returncode, done.stdout, done.stderr)
        if not isinstance(measurements, Measurements) or errors:
            raise SystemExit(f"port {port}: {errors} errors: {why}")
        return {
            "tps": measurements.tps,
            "latency_ms": measurements.latency_ms,
            "processor_us": used / measurements.transactions * 1e6,
        }


def main() -> int:
    """Run the benchmark; return an exit code."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--lab", type=Path, default=Path(".lab"), help="the lab's directory")
    parser.add_argument("--rounds", type=int, default=7, help="how often each is measured")
    parser.add_argument("--seconds", type=int, default=3, help="seconds of each run")
    parser.add_argument(
        "--ini", action="append", default=[], metavar="NAME=FILE", help="one more pgbouncer.ini"
    )
    parser.add_argument(
        "--rates", type=int, nargs="+", default=[0, RATE], help="transactions a second; 0: no limit"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args()
    lab = Lab(options.lab, IMAGE)
    texts = ways(on_proxy(lab, f"cat {OWN}/pgbouncer.ini"))
    texts |= {name: Path(file).read_text() for name, _, file in (each.partition("=") for each in options.ini)}
    cells: dict[tuple[str, int, str], list[dict[str, float]]] = {}
    lab.make_tables(10)
    try:
        with running(lab, texts) as ports:
            bench = Bench(lab, options.seconds)
            for number in range(-1, options.rounds):  # the first is to warm up
                idle, order = at_rest(bench.files, options.seconds), list(ports)
                first = number % len(order)
                for workload, protocol, rate in itertools.product(WORKLOADS, PROTOCOLS, options.rates):
                    for name in (*order[first:], *order[:first]):
                        found = bench.cell(workload, protocol, rate, ports[name], idle)
                        if number >= 0:
                            cells.setdefault((f"{workload}, {protocol}", rate, name), []).append(found)
                print(f"round {number + 1} of {options.rounds}", file=sys.stderr)
    finally:
        lab.drop_tables()
    rows = [
        {"workload": workload, "rate": rate or "all", "cleaning": name, **medians(found)}
        for (workload, rate, name), found in sorted(cells.items(), key=lambda item: item[0][:2])
    ]
    if options.json:
        print(json.dumps({"machine": machine(), "rounds": options.rounds, "figures": rows}, indent=2))
        return 0
    print("| workload | a second | cleaning | transactions a second | latency, ms | processor time, µs |")
    print("|---|---|---|---|---|---|")
    for row in rows:
        print(f"| {' | '.join(str(value) for value in row.values())} |")
    return 0


def medians(found: list[dict[str, float]]) -> dict[str, float]:
    """Return the median of each figure over the rounds."""
    return {name: round(statistics.median(each[name] for each in found), 2) for name in found[0]}


if __name__ == "__main__":
    raise SystemExit(main())
