"""Compare the CPU time of an idle cluster and of `kbpg diagnose` with an earlier commit, on the same lab.

    script/bench control_plane [--baseline 98a6183b] [--rounds 2]

It destroys the lab's cluster. In each round the earlier commit installs one with backups and monitoring, and the
current source takes it over.
A diagnosis counts the controller and the hosts, less what the idle hosts use.
"""

import argparse
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from tests.conftest import LAB
from tests.lab import snapshots
from tests.lab.harness import ENVIRONMENT, HOSTS, Lab
from tests.lab.releases import FORMAT_4, extract_release, use_base_image_with_ca_bundle

from isolation import at_rest, cpu_usage_files, processor

SETTLE, IDLE = 20, 60
"""Seconds. Docker's health checks and WAL archiving repeat within a minute."""
DIAGNOSES = 5


@dataclass(frozen=True)
class Usage:
    idle_cores: float
    diagnose_seconds: float


def run_kbpg(source: Path, lab: Lab, *words: str) -> None:
    argv = [sys.executable, "-m", "kbpg", "--yes", "-i", str(lab.inventory), *words]
    environment = {**ENVIRONMENT, "PYTHONPATH": str(source / "src")}
    ran = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)
    if ran.returncode:
        raise SystemExit(f"kbpg {words[0]} exited with code {ran.returncode}:\n{ran.stdout}{ran.stderr}")


def controller_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(source: Path, lab: Lab) -> Usage:
    run_kbpg(source, lab, "apply-all")
    time.sleep(SETTLE)
    files = cpu_usage_files(HOSTS)
    idle = at_rest(files, IDLE)
    run_kbpg(source, lab, "diagnose")  # compiles its modules
    began = time.monotonic()
    before = processor(files) + controller_seconds()
    for _ in range(DIAGNOSES):
        run_kbpg(source, lab, "diagnose")
    used = processor(files) + controller_seconds() - before - idle * (time.monotonic() - began)
    return Usage(idle, used / DIAGNOSES)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--baseline", default=FORMAT_4, help="the commit to compare with")
    parser.add_argument("--rounds", type=int, default=2)
    options = parser.parse_args()
    idle_ratios, diagnose_ratios = [], []
    with tempfile.TemporaryDirectory() as baseline:
        extract_release(options.baseline, Path(baseline))
        for _ in range(options.rounds):
            lab = snapshots.empty_hosts(LAB, "monitored-16")
            lab.unset("query_history")  # unknown to the baseline
            use_base_image_with_ca_bundle(lab)
            earlier = measure(Path(baseline), lab)
            current = measure(Path(__file__).parents[1], lab)
            print(f"current: {current}\n{options.baseline}: {earlier}", flush=True)
            idle_ratios.append(current.idle_cores / earlier.idle_cores)
            diagnose_ratios.append(current.diagnose_seconds / earlier.diagnose_seconds)
    print(f"idle: {statistics.median(idle_ratios):.2f}, diagnose: {statistics.median(diagnose_ratios):.2f}")


if __name__ == "__main__":
    main()
