"""After a lab test fails, save the container logs and reset the lab, so that the next test starts clean.

`script/test` loads this as a pytest plugin. Plain `pytest` does not, and leaves the lab as it is for inspection.
`python -m tests.lab.recovery` resets the lab directly.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.conftest import LAB
from tests.lab.conftest import HOSTS, Lab

FAILED = pytest.StashKey[bool]()
LOGS = """
docker ps -a
for name in $(docker ps -a --format '{{.Names}}'); do
  echo "=== $name"; docker logs --timestamps --tail 5000 "$name" 2>&1
done
tail -n 100 /var/log/dockerd.log /var/log/sshd.log
for file in /opt/keybuzz/kbpg/logs/*; do echo "=== $file"; zcat -f "$file" | tail -n 300; done
"""
LEFTOVERS = (
    "/usr/local/bin/date /usr/local/bin/systemctl /etc/systemd/system/kbpg-* /etc/docker/daemon.json"
    " /opt/keybuzz/kbpg/firewall.nft"
)
"""Files from tests that would still affect a host after a reboot."""


def save_logs(directory: Path) -> None:
    """Write one log per host, and copy kbpg's journal. For a host that is down, the log has Docker's error."""
    directory.mkdir(parents=True, exist_ok=True)
    for host in HOSTS:
        with (directory / f"{host}.log").open("w") as file:
            argv = ["docker", "exec", f"kbpg-{host}", "timeout", "30", "sh", "-c", LOGS]
            subprocess.run(argv, stdout=file, stderr=file, check=False)
    for run in sorted(LAB.glob(".kbpg/journal/*.jsonl"))[-10:]:
        shutil.copy(run, directory)


def reset() -> None:
    """Install a new cluster on rebooted hosts. The reboot clears packet filters, mounts and frozen processes."""
    lab = Lab(LAB, LAB / "inventory.yaml")
    containers = [f"kbpg-{host}" for host in HOSTS]
    subprocess.run(["docker", "unpause", *containers], capture_output=True, check=False)
    subprocess.run(["docker", "start", *containers], capture_output=True, check=True)
    lab.everywhere(f"rm -f {LEFTOVERS}")
    subprocess.run(["docker", "restart", "-t", "0", *containers], capture_output=True, check=True)
    ready = "docker version >/dev/null && cat /run/sshd.pid || true"
    lab.until(lambda: all(lab.everywhere(ready).values()), 180, "all hosts have booted")
    lab.wipe()
    shutil.rmtree(LAB / ".kbpg", ignore_errors=True)
    lab.apply(timeout=900)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and item.get_closest_marker("lab") and FAILED not in item.stash:
        item.stash[FAILED] = True
        save_logs(item.config.option.results / re.sub(r"[^\w.]+", "-", f"{item.path.stem}.{item.name}")[:200])
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)  # outside the test's timeout
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    result = yield
    if FAILED in item.stash:
        terminal = item.config.pluginmanager.get_plugin("terminalreporter")
        terminal.write_line(f"{item.nodeid} failed: resetting the lab")
        try:
            # Module fixtures must be set up again on the new cluster. pytest has no public call for this.
            item.session._setupstate.teardown_exact(None)
        except Exception as error:  # noqa: BLE001 - the test is reported as failed already
            terminal.write_line(f"fixture teardown failed too: {error!r:.200}")
        try:
            reset()
        except (AssertionError, subprocess.SubprocessError) as error:
            item.session.shouldfail = f"could not reset the lab: {error}"
    return result


if __name__ == "__main__":
    reset()
