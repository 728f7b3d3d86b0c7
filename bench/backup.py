"""Measure write throughput with WAL archiving, and the restore of a 1 GB table, on a running lab.

    script/bench backup .lab/inventory.yaml

The inventory needs `backup:` with `restore_test_every: 0` (`prove_every` in older commits). To compare with another
commit, install the cluster with that commit and run its copy of this script with PYTHONPATH set to its src directory.
"""

import argparse
import json
import re
import statistics
import subprocess
import time
from pathlib import Path
from typing import Any

from kbpg.drills.host_faults import is_lab_inventory
from kbpg.drills.lab.docker import PREFIX
from monitored import Monitored

SCALE = 75
"""pgbench's scale factor: 7.5 million accounts, 1 GB."""


def kbpg(cluster: Monitored, *words: str) -> Any:
    """Run a command and return its JSON output."""
    done = cluster.kbpg(*words, "--json")
    if done.returncode:
        raise SystemExit(done.stderr)
    return json.loads(done.stdout)


def main() -> None:
    """Print every run and the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("inventory", type=Path)
    parser.add_argument("--writes", type=int, default=5, help="pgbench runs of 15 s")
    parser.add_argument("--restores", type=int, default=3)
    arguments = parser.parse_args()
    cluster = Monitored(arguments.inventory)
    if not is_lab_inventory(cluster.inventory):
        raise SystemExit("this benchmark runs only on a lab")
    primary, names = kbpg(cluster, "status")["leader"], cluster.inventory.cluster

    def client(*argv: str) -> str:
        inside = ["docker", "exec", f"{PREFIX}{primary}", "docker", "exec", "patroni"]
        command = [*inside, *argv, "-U", names.superuser, names.database]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    if not client("psql", "-XAtc", "select to_regclass('pgbench_accounts')").strip():
        client("pgbench", "-i", "-I", "dtGvp", "-s", str(SCALE))
    results: dict[str, list[float]] = {"table restore, s": [], "transactions/s": []}
    for _ in range(arguments.restores):
        kbpg(cluster, "backup")
        started = time.monotonic()
        restored = kbpg(cluster, "restore", "--to", "latest", "--table", "public.pgbench_accounts")
        results["table restore, s"].append(round(time.monotonic() - started, 1))
        assert restored["rows"] == SCALE * 100_000
        client("psql", "-Xc", f"drop schema {restored['schema']} cascade")
    for _ in range(arguments.writes):
        client("psql", "-Xc", "checkpoint")
        output = client("pgbench", "-n", "-N", "-c", "8", "-T", "15")
        results["transactions/s"] += map(float, re.findall(r"tps = (\d+)", output))
    for name, runs in results.items():
        if runs:
            print(f"{name}: median {statistics.median(runs):g} of {runs}")


if __name__ == "__main__":
    main()
