"""A real systemd user manager in namespaces of its own, which sees none of this machine's units or processes."""

import os
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.lab.harness import ENVIRONMENT, Lab

SYSTEMD = "/lib/systemd/systemd"
ENTER = """
echo $$ > "$1/cgroup.procs" && exec unshare --mount --cgroup --pid --fork --kill-child --mount-proc sh -ec "$2"
"""
START = f"""
mount -t tmpfs tmpfs /run/systemd
mkdir /run/systemd/system
mount -t tmpfs tmpfs /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
{SYSTEMD} --user --log-target=console &
wait
"""


def own_cgroup():
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    root = next((fields[1] for fields in mounts if fields[2] == "cgroup2"), None)
    if os.geteuid() or not root or not os.access(root, os.W_OK) or not Path(SYSTEMD).exists():
        pytest.skip("a private systemd needs root, systemd's programs and cgroup v2")
    return root + Path("/proc/self/cgroup").read_text().partition("0::")[2].strip()


class Service:
    """The output and the exit codes of a unit's runs. A drop-in records them, because there is no journal."""

    def __init__(self, units, name):
        self._log = units / "log"
        self._codes = units / "codes"
        self._log.write_text("")
        self._codes.write_text("")
        drop_in = units / f"{name}.service.d"
        drop_in.mkdir(exist_ok=True)
        (drop_in / "record.conf").write_text(
            f"[Service]\nStandardOutput=append:{self._log}\n"
            f"ExecStopPost=/bin/sh -c 'echo $$EXIT_STATUS >> {self._codes}'\n"
        )

    def __str__(self):
        return self._log.read_text()

    def await_exit_code(self, deadline):
        Lab.until(self._codes.read_text, deadline, self, interval=0.5)
        return self._codes.read_text().split()[0]


@contextmanager
def running_timer(units, name):
    """Start systemd with NAME.timer from the directory `units`, and yield its `Service`."""
    cgroup = Path(tempfile.mkdtemp(prefix="kbpg-test-", dir=own_cgroup()))
    (units / "basic.target").write_text("[Unit]\n")
    (units / "default.target").write_text(f"[Unit]\nWants={name}.timer\n")
    service = Service(units, name)
    with tempfile.TemporaryDirectory() as runtime:
        environment = {
            **ENVIRONMENT,
            "XDG_RUNTIME_DIR": runtime,
            "SYSTEMD_UNIT_PATH": str(units),
            "SYSTEMD_GENERATOR_PATH": f"{runtime}/none",
            "SYSTEMD_ENVIRONMENT_GENERATOR_PATH": f"{runtime}/none",
        }
        manager = subprocess.Popen(["sh", "-c", ENTER, "sh", cgroup, START], env=environment)
        try:
            yield service
        finally:
            manager.kill()
            manager.wait()
            Lab.until(lambda: "populated 0" in (cgroup / "cgroup.events").read_text(), 60, "systemd exits")
            for directory, _, _ in os.walk(cgroup, topdown=False):
                Path(directory).rmdir()
