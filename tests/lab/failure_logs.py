"""A pytest plugin that saves the container logs and kbpg's journal when a lab test fails."""

import re
import shutil
import subprocess
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.conftest import LAB
from tests.lab.harness import VIRTUAL, host_addresses

FAILED = pytest.StashKey[bool]()
LOGS = """
docker ps -a
for name in $(docker ps -a --format '{{.Names}}'); do
  echo "=== $name"; docker logs --timestamps --tail 5000 "$name" 2>&1
done
tail -n 100 /var/log/dockerd.log /var/log/sshd.log
for file in /opt/keybuzz/kbpg/logs/*; do echo "=== $file"; zcat -f "$file" | tail -n 300; done
"""


def save_logs(directory: Path) -> None:
    """Write one log per host, and copy kbpg's journal. For a host that is down, the log has Docker's error."""
    directory.mkdir(parents=True, exist_ok=True)
    for host in host_addresses(LAB).keys() - {VIRTUAL}:
        with (directory / f"{host}.log").open("w") as file:
            argv = ["docker", "exec", f"kbpg-{host}", "timeout", "30", "sh", "-c", LOGS]
            subprocess.run(argv, stdout=file, stderr=file, check=False)
    for run in sorted(LAB.glob(".kbpg/journal/*.jsonl"))[-10:]:
        shutil.copy(run, directory)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and item.get_closest_marker("lab") and FAILED not in item.stash:
        item.stash[FAILED] = True
        save_logs(item.config.option.results / re.sub(r"[^\w.]+", "-", f"{item.path.stem}.{item.name}")[:200])
    return report
