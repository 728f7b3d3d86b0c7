"""How a lab host delegates cgroup v2's controllers, on a directory that imitates the file system."""

import re
import subprocess

import pytest

from kbpg.drills.lab.standin import lab_templates_directory

pytestmark = pytest.mark.external

# A process arrives before each of the first writes, which the kernel therefore refuses.
BUSY_KERNEL = """
sleep() { :; }
sed() {
    attempt=$(wc -l < attempts)
    echo >> attempts
    [ "$attempt" -lt "$BUSY" ] || { command sed "$@"; return; }
    echo "10$attempt" > cgroup.procs
    echo "sed: write error: Device or resource busy" >&2
    return 4
}
"""


def delegate_cgroups(root, busy):
    """Return what it prints."""
    entrypoint = (lab_templates_directory() / "host" / "entrypoint").read_text()
    (function,) = re.findall(r"^delegate_cgroups\(\) {.*?^}", entrypoint, re.MULTILINE | re.DOTALL)
    for name, text in {"cgroup.controllers": "cpu memory\n", "cgroup.procs": "1\n", "attempts": ""}.items():
        (root / name).write_text(text)
    script = f"set -u; BUSY={busy}{BUSY_KERNEL}{function.replace('/sys/fs/cgroup', '.')}\ndelegate_cgroups"
    return subprocess.run(["bash", "-c", script], cwd=root, capture_output=True, text=True, check=True).stderr


@pytest.mark.parametrize(("busy", "last_moved"), [(0, "1"), (3, "102")])
def test_each_attempt_moves_the_processes_again(tmp_path, busy, last_moved):
    assert delegate_cgroups(tmp_path, busy) == ""
    assert (tmp_path / "cgroup.subtree_control").read_text() == "+cpu +memory\n"
    assert (tmp_path / "init/cgroup.procs").read_text().split() == [last_moved]


def test_a_lasting_failure_is_reported_and_the_host_still_boots(tmp_path):
    assert "containers cannot have limits: sed: write error" in delegate_cgroups(tmp_path, busy=1000)
