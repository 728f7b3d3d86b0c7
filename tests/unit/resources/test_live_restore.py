"""`live-restore` in daemon.json: merged with existing settings, applied without a restart, and reverted."""

import base64
import json
import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest
from tests.fakes.fake_docker import SYSTEM, with_docker
from tests.fakes.fake_host import FakeFile, FakeHost
from tests.fakes.small_cluster import context, stage, step
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.common.errors import HostError, NotConverged
from kbpg.engine.model import Impact, Runtime, Status
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.services.layout import SHUTDOWN_UNIT, host_paths
from kbpg.services.machine import SystemFact
from kbpg.services.templates import render, templates_directory
from kbpg.steps.resources.live_restore import DaemonFile, DaemonFileFact, LiveRestore, revert_live_restore

PATH, NOTE = "/etc/docker/daemon.json", "/opt/kbpg/live-restore.json"
OURS = b'{\r\n  "log-driver": "journald",\r\n  "default-ulimits": {"nofile": {"Name": "nofile", "Hard": 9}}\r\n}\r\n'


class Scenario:
    """A host whose Docker daemon keeps its settings in memory, and rereads its file on a reload."""

    def __init__(
        self, content: bytes | None, *options: str, swarm: bool = False, version: str = "26.1.5"
    ) -> None:
        self.host = with_docker(FakeHost("px-1"), "/opt/kbpg", "/etc/docker")
        self.options, self.swarm, self.version = options, swarm, version
        self.live = "--live-restore" in options
        self.obeys = True
        if content is not None:
            self.host.files[PATH] = FakeFile(content, "0:0", 0o640)
        self.host.answers |= {DaemonFileFact: self._file, SystemFact: self._system}
        self.host.programs["sh"] = self._reload

    def _file(self, host: FakeHost, question: object) -> Output:
        lines = [
            "pid=812",
            "word=/usr/sbin/dockerd",
            *(f"word={each}" for each in self.options),
            f"path={PATH}",
        ]
        if PATH in host.files:
            content = base64.b64encode(host.files[PATH].content).decode()
            lines += ["owner=0:0", "mode=640", f"content={content}"]
        return Output(0, "\n".join(lines) + "\n")

    def _system(self, host: FakeHost, question: object) -> Output:
        info = {
            "version": self.version,
            "live_restore": self.live,
            "swarm": "active" if self.swarm else "inactive",
        }
        return Output(0, f"{SYSTEM}info={json.dumps(info)}\n")

    def _reload(self, host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        """As reloadLiveRestore does: a file without the setting changes nothing."""
        _, _, _, pid, wanted, _ = argv
        assert pid == "812"
        if self.obeys:
            self.live = json.loads(host.files[PATH].content).get("live-restore", self.live)
        return Output(0 if self.live == json.loads(wanted) else 1, "")

    @property
    def runtime(self) -> Runtime:
        return Run(context(), {"px-1": self.host}, FakeHost("controller")).reading.make_runtime("px-1")

    def run(self, *, plan: bool = False) -> tuple[Status, Impact, tuple[str, ...]]:
        run = Run(context(), {"px-1": self.host}, FakeHost("controller"))
        steps = [step(stage(("px-1", LiveRestore(NOTE))))]
        (outcome,) = (run.plan(steps) if plan else run.apply(steps)).outcomes
        return outcome.status, outcome.impact, tuple(outcome.lines)


@pytest.mark.parametrize("content", [None, b"", OURS, b'{"live-restore": false, "mtu": 1400}', b"{}"])
def test_setting_is_merged_into_daemon_json_and_reverted(content: bytes | None) -> None:
    scenario = Scenario(content)
    status, impact, lines = scenario.run(plan=True)
    assert (status, impact) == (Status.DIFFERS, Impact.NONE)
    assert "without a restart" in lines[0]
    assert scenario.run()[0] is Status.CHANGED
    assert scenario.live
    assert {**json.loads(content or b"{}"), "live-restore": True} == json.loads(
        scenario.host.files[PATH].content
    )
    assert scenario.host.files[PATH].mode == (0o644 if content is None else 0o640)
    assert scenario.run()[0] is Status.OK

    assert revert_live_restore(scenario.runtime, NOTE)
    assert not scenario.live, "a restart of Docker would leave the host's other containers stopped"
    assert (scenario.host.files[PATH].content if PATH in scenario.host.files else None) == (content or None)
    assert NOTE not in scenario.host.files
    assert not revert_live_restore(scenario.runtime, NOTE)


def test_revert_keeps_settings_added_by_others() -> None:
    scenario = Scenario(None)
    scenario.run()
    scenario.host.files[PATH].content = b'{"live-restore": true, "mtu": 1400}'
    assert revert_live_restore(scenario.runtime, NOTE)
    assert scenario.host.files[PATH].content == b'{"mtu": 1400}'


def test_revert_fails_and_can_be_repeated_if_docker_does_not_reload():
    scenario = Scenario(None)
    scenario.run()
    scenario.obeys = False
    with pytest.raises(HostError, match="did not turn off live-restore"):
        revert_live_restore(scenario.runtime, NOTE)
    assert json.loads(scenario.host.files[PATH].content) == {"live-restore": True}
    scenario.obeys = True
    assert revert_live_restore(scenario.runtime, NOTE)
    assert not scenario.live


def test_revert_keeps_a_preexisting_setting() -> None:
    scenario = Scenario(b'{"live-restore": true}')
    assert scenario.run()[0] is Status.CHANGED, "the file has it, the daemon has not read it"
    assert revert_live_restore(scenario.runtime, NOTE)
    assert scenario.live
    assert scenario.host.files[PATH].content == b'{"live-restore": true}'


def test_host_with_live_restore_is_unchanged() -> None:
    for scenario in (Scenario(b'{"live-restore": true}'), Scenario(None, "--live-restore")):
        scenario.live = True
        assert scenario.run()[0] is Status.OK
        assert scenario.host.journal == []
        assert not revert_live_restore(scenario.runtime, NOTE)


@pytest.mark.parametrize(
    ("scenario", "note"),
    [
        (Scenario(OURS, swarm=True), "Docker is in swarm mode"),
        (Scenario(OURS, "--live-restore=false"), "Docker's command line has --live-restore=false"),
        (Scenario(b'{\n  # ours\n  "icc": true\n}'), f"{PATH}, line 2: JSON does not allow comments"),
        (Scenario(b"\xef\xbb\xbf{}", version="20.10.24"), f"{PATH} begins with a byte order mark"),
    ],
)
def test_unsupported_daemon_gets_a_note_and_no_change(scenario: Scenario, note: str) -> None:
    status, _, lines = scenario.run()
    assert status is Status.OK
    assert lines[0].startswith(note)
    assert scenario.host.journal == []


@pytest.mark.parametrize("content", [None, OURS])
def test_file_is_restored_if_the_daemon_does_not_load_it(content: bytes | None) -> None:
    scenario = Scenario(content)
    scenario.obeys = False
    with pytest.raises(NotConverged, match="the file was restored"):
        LiveRestore(NOTE).fix(scenario.runtime, None)  # type: ignore[arg-type]
    assert (scenario.host.files[PATH].content if PATH in scenario.host.files else None) == content


def test_config_file_and_options_are_read_from_the_command_line() -> None:
    said = (
        "pid=7\nword=/usr/bin/dockerd\nword=-H\nword=fd://\nword=--config-file=/srv/d.json\nword=--live-restore\n"
        "path=/srv/d.json\nowner=0:0\nmode=600\ncontent=e30=\n"
    )
    options = {"config-file": "/srv/d.json", "live-restore": ""}
    found = DaemonFileFact().parse(Output(0, said))
    assert found == DaemonFile("/srv/d.json", 7, options, b"{}", "0:0", 0o600)
    assert "srv" not in repr(found).replace("path='/srv/d.json'", "")
    assert DaemonFileFact().parse(Output(45, "")) is None


@pytest.mark.external
@pytest.mark.parametrize("shell", [shell for shell in ("dash", "bash") if shutil.which(shell)])
def test_daemon_json_is_read_through_a_symlink(tmp_path: Path, shell: str) -> None:
    pid, real, link = tmp_path / "pid", tmp_path / "managed.json", tmp_path / "daemon.json"
    pid.write_text(str(os.getpid()))
    link.symlink_to(real)
    script = (
        DaemonFileFact()
        .script.replace("/run/docker.pid", str(pid))
        .replace("/etc/docker/daemon.json", str(link))
    )

    def ask() -> DaemonFile | None:
        done = subprocess.run([shell, "-c", script], capture_output=True, text=True, timeout=HANG_TIMEOUT)
        assert done.stderr == ""
        return DaemonFileFact().parse(Output(done.returncode, done.stdout, done.stderr))

    found = ask()
    assert found
    assert (found.path, found.pid, found.content) == (str(real), os.getpid(), None)
    real.write_bytes(OURS)
    real.chmod(0o640)
    found = ask()
    assert found
    assert (found.content, found.owner, found.mode) == (OURS, f"{os.getuid()}:{os.getgid()}", 0o640)


@pytest.mark.external
@pytest.mark.parametrize("shell", [shell for shell in ("dash", "bash") if shutil.which(shell)])
def test_shutdown_script_parses_in_each_shell(shell: str) -> None:
    script = templates_directory() / "docker/end-containers.sh"
    assert subprocess.run([shell, "-n", str(script)], capture_output=True).stderr == b""


@pytest.mark.external
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze (systemd)")
def test_systemd_accepts_the_shutdown_unit(tmp_path: Path) -> None:
    paths = host_paths(context())
    unit = tmp_path / SHUTDOWN_UNIT
    unit.write_text(
        render(
            f"docker/{unit.name}.j2",
            script=paths.shutdown_script,
            markers=paths.markers_dir,
            seconds=120,
            directories=[paths.base, paths.data_mount],
        )
    )
    argv = ["systemd-analyze", "verify", "--man=no", str(unit)]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    assert not [line for line in done.stderr.splitlines() if SHUTDOWN_UNIT in line], done.stderr
    text = unit.read_text()
    # Stopped after Docker, and before what PostgreSQL needs
    assert "Before=docker.service" in text
    assert "After=network.target" in text
    assert f"ExecStop=/bin/sh {paths.shutdown_script} {paths.markers_dir} 120" in text
