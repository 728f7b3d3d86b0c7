"""A lab's cluster with Prometheus on its last proxy, for bench/alerts.py and bench/monitoring.py."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from kbpg.common.wait import Poll
from kbpg.drills.host_faults import is_lab_inventory
from kbpg.drills.lab.docker import PREFIX
from kbpg.inventory.load import load

KBPG = str(Path(sys.executable).with_name("kbpg"))
APPLY = 600
"""Seconds for an apply-all, which may have images to build."""
HEALTHY = 60.0
"""Seconds for a cluster to be healthy by itself."""
ASK = 20
"""Seconds for an answer of Prometheus."""


class Monitored:
    """The cluster: its inventory, and Prometheus, which answers on its own host alone."""

    def __init__(self, path: Path) -> None:
        self.path, self.inventory = path, load(path)
        self.server = self.inventory.monitoring.server if self.inventory.monitoring else None

    def kbpg(self, *words: str, seconds: float = APPLY) -> subprocess.CompletedProcess[str]:
        """Run a command of kbpg to its end; it is killed after so many seconds, and says so in its last line."""
        argv = [KBPG, "--yes", "-i", str(self.path), *words]
        try:
            return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=seconds)
        except subprocess.TimeoutExpired:
            return subprocess.CompletedProcess(argv, -9, "", f"{words[0]}: killed after {seconds:g} s\n")

    def ask(self, query: str, at: float | None = None) -> list[dict[str, Any]]:
        """Return what Prometheus answers. Raises OSError where it does not."""
        argv = ["docker", "exec", f"{PREFIX}{self.server}", "curl", "-sS", "--fail", "--max-time", str(ASK)]
        argv += ["--get", "http://127.0.0.1:9090/api/v1/query", "--data-urlencode", f"query={query}"]
        argv += ["--data-urlencode", f"time={at:.3f}"] if at else []
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
        if done.returncode:
            raise OSError(f"Prometheus on {self.server}: {done.stderr.strip()}")
        return list(json.loads(done.stdout)["data"]["result"])

    def trouble(self) -> str:
        """Return what is wrong with the cluster, "" where it is healthy."""
        done = self.kbpg("status", "--json", seconds=60)
        try:
            found = json.loads(done.stdout)
        except ValueError:
            return last_line(done.stderr) or "kbpg status says nothing"
        return "" if found["status"] == "healthy" else f"{found['status']}: {found['summary']}"

    def apply(self) -> None:
        """Make the cluster as its inventory says. Raises SystemExit.

        It is healthy before, if it soon is by itself: apply-all does not begin where no leader answers.
        """
        for _ in Poll(HEALTHY, 2.0):
            if not self.trouble():
                break
        done = self.kbpg("apply-all")
        if done.returncode:
            raise SystemExit(
                f"{self.path}: apply-all ended with {done.returncode}:\n{done.stdout}{done.stderr}"
            )


@contextmanager
def monitored(directory: Path) -> Iterator[Monitored]:
    """Have Prometheus on the lab. Where its inventory has none, a copy has, and in the end the lab is as before."""
    own = directory / "inventory.yaml"
    if not is_lab_inventory(load(own)):
        raise SystemExit(f"{own} is not a lab's")
    document = yaml.safe_load(own.read_text())
    if (document.get("monitoring") or {}).get("server"):
        yield Monitored(own)
        return
    document["monitoring"] = {**(document.get("monitoring") or {}), "server": document["proxies"][-1]["name"]}
    copy = directory / "monitored.yaml"
    copy.write_text(yaml.safe_dump(document, sort_keys=False))
    try:
        found = Monitored(copy)
        found.apply()
        yield found
    finally:
        copy.unlink(missing_ok=True)
        Monitored(own).apply()


def last_line(text: str) -> str:
    """Return the last line that says something."""
    return next((line for line in reversed(text.splitlines()) if line.strip()), "")
