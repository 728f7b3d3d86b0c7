"""A package whose setup fails, with the real apt and dpkg in a temporary root."""

import hashlib
import os
import shlex
import shutil
import subprocess
from types import SimpleNamespace

import pytest
from tests.fakes.small_cluster import context

from kbpg.common.errors import HostError
from kbpg.engine.transport.host import Output
from kbpg.operations import package_setup
from kbpg.steps.resources import system

pytestmark = [pytest.mark.external, pytest.mark.skipif(not shutil.which("apt-get"), reason="needs apt")]


class AptHost:
    def __init__(self, root):
        self.root = root
        for name in (
            "var/lib/dpkg/updates",
            "var/lib/apt/lists",
            "var/cache/apt",
            "var/log/apt",
            "etc/apt",
            "source/DEBIAN",
        ):
            (root / name).mkdir(parents=True)
        (root / "source/DEBIAN").chmod(0o755)
        (root / "var/lib/dpkg/status").touch()
        (root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] file:{root} ./\n")
        (root / "apt.conf").write_text(f'Dir "{root}/"; Dir::State::status "{root}/var/lib/dpkg/status";\n')
        (root / ".dpkg.cfg").write_text(
            f"root {root}\nlog {root}/log\nforce-script-chrootless\nforce-not-root\nforce-bad-path\n"
        )
        self.environment = os.environ | {
            "HOME": str(root),
            "APT_CONFIG": f"{root}/apt.conf",
            "DPKG_ADMINDIR": f"{root}/var/lib/dpkg",
        }

    def run(self, argv, *, check=True, **_):
        done = subprocess.run(
            argv, env=self.environment, cwd=self.root, capture_output=True, text=True, check=False
        )
        assert not (check and done.returncode), done.stdout + done.stderr
        return Output(done.returncode, done.stdout, done.stderr)

    def publish(self, version, body="", script="postinst"):
        control = f"Package: sample\nVersion: {version}\nArchitecture: all\nMaintainer: x\nDescription: x\n"
        (self.root / "source/DEBIAN/control").write_text(control)
        file = self.root / "source/DEBIAN" / script
        file.write_text(f"#!/bin/sh\n{body}\n")
        file.chmod(0o755)
        self.run(["dpkg-deb", "--build", "source", "sample.deb"])
        content = (self.root / "sample.deb").read_bytes()
        location = (
            f"Filename: ./sample.deb\nSize: {len(content)}\nSHA256: {hashlib.sha256(content).hexdigest()}\n"
        )
        (self.root / "Packages").write_text(control + location)
        os.utime(self.root / "Packages", (version, version))


@pytest.mark.parametrize(
    ("script", "failure", "needs_new_version"),
    [
        pytest.param("postinst", "exit 1", False, id="the cause is removed"),
        pytest.param("postinst", "exit 1", True, id="the package is corrected"),
        pytest.param("postinst", "kill -9 $PPID", False, id="dpkg dies while configuring"),
        pytest.param("preinst", "kill -9 $PPID", False, id="dpkg dies while unpacking"),
    ],
)
def test_a_failed_setup_is_reported_until_its_remedy_has_run(tmp_path, script, failure, needs_new_version):
    host = AptHost(tmp_path)
    runtime = SimpleNamespace(host=host, place="db-1", context=context())
    host.publish(1)
    host.run(["dpkg", "--install", "sample.deb"])
    host.publish(2, f"test -e {tmp_path}/fixed || {failure}", script)
    system.update_package_lists(runtime)
    for action in (package_setup.install_upgrades, package_setup.require_finished_setup):
        with pytest.raises(HostError, match="the setup of sample has not finished") as caught:
            action(runtime)

    if needs_new_version:
        host.publish(3)
    else:
        (tmp_path / "fixed").touch()
    host.run(["sh", "-c", shlex.split(caught.value.hint)[-1]])
    package_setup.require_finished_setup(runtime)
