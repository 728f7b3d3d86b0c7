"""Preflight facts: their scripts in real shells, and their parsers on sample output."""

import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Output, ShellQuery
from kbpg.services.data_directory import DataFact, DataState
from kbpg.services.machine import (
    CAPABILITIES_SCRIPT,
    CONTAINER_HOST_CLOCK,
    MAX_CLOCK_READINGS,
    TIME_SERVICES,
    ClockFact,
    ClockOffset,
    DiskFact,
    SystemFact,
)
from kbpg.steps.resources.files import DataDirectory, DataDirectoryFact
from kbpg.steps.resources.preflight.ports import ListeningSocket, PortsFact
from kbpg.steps.resources.system import SysctlFact

SHELLS = [shell for shell in ("dash", "bash") if shutil.which(shell)]
OURS = "ab" * 32
HOST = "cd" * 32
SYSTEM = "id=debian\nmachine=x86_64\nhard={}\nnr_open=1048576\ncapabilities={}\n"
ALL_CAPABILITIES = "000001ffffffffff"
NO_SYS_TIME = "000001fffdffffff"
NO_SYS_RESOURCE = "00000004fcfeffff"


def ask[T](fact: ShellFact[T], shell: str = "sh", path: str | None = None, pid: int = 1) -> T:
    """Run the fact's script on this machine. It finds only the process `pid`: other tests start fake daemons."""
    script = fact.script.replace("for p in /proc/[0-9]*;", f"for p in /proc/{pid};")
    env = {**os.environ, **({"PATH": path} if path else {})}
    done = subprocess.run(
        [str(shutil.which(shell)), "-c", script],
        capture_output=True,
        text=True,
        env=env,
        timeout=HANG_TIMEOUT,
    )
    return fact.parse(Output(done.returncode, done.stdout, done.stderr))


# --- data --------------------------------------------------------------------------------------------


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("empty", [True, False])
def test_missing_or_empty_directory_has_no_data(tmp_path: Path, shell: str, empty: bool) -> None:
    if empty:
        (tmp_path / "pgdata").mkdir()
    assert ask(DataFact(str(tmp_path)), shell) == DataState(f"{tmp_path}/pgdata", present=False)


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
def test_a_directory_that_cannot_be_listed_is_not_empty(tmp_path: Path, shell: str) -> None:
    (tmp_path / "data").symlink_to("data")
    with pytest.raises(NotKnown, match=r"could not read .*symbolic links"):
        ask(DataFact(f"{tmp_path}/data"), shell)


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
def test_data_is_read_without_postgresql(tmp_path: Path, shell: str) -> None:
    data = tmp_path / "pgdata"
    (data / "global").mkdir(parents=True)
    (data / "PG_VERSION").write_text("16\n")
    control = data / "global" / "pg_control"
    control.write_bytes((7711353149055164447).to_bytes(8, "little") + b"\x14\x05\0\0")
    os.utime(control, (1_795_439_318, 1_795_439_318))
    expected = DataState(str(data), True, "16", "7711353149055164447", modified=1_795_439_318)
    assert ask(DataFact(str(tmp_path)), shell) == expected


@pytest.mark.external
@pytest.mark.parametrize("content", [b"", b"1234567", b"\0" * 512])
def test_a_control_file_without_an_identifier_is_unreadable(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "pgdata" / "global").mkdir(parents=True)
    (tmp_path / "pgdata" / "global" / "pg_control").write_bytes(content)
    found = ask(DataFact(str(tmp_path)))
    if content == b"1234567":  # od pads with zeros: a number, and no cluster's
        assert found.system_identifier == str(int.from_bytes(content, "little"))
    else:
        assert (found.present, found.readable, found.system_identifier) == (True, False, "")


@pytest.mark.external
def test_a_clone_in_progress_has_no_control_file_yet(tmp_path: Path) -> None:
    (tmp_path / "pgdata").mkdir()
    (tmp_path / "pgdata" / "PG_VERSION").write_text("16\n")
    found = ask(DataFact(str(tmp_path)))
    assert (found.version, found.system_identifier, found.readable) == ("16", "", True)


@pytest.mark.external
def test_data_at_the_mount_root_is_found_before_pgdata(tmp_path: Path) -> None:
    (tmp_path / "PG_VERSION").write_text("16\n")
    (tmp_path / "pgdata").mkdir()
    (tmp_path / "pgdata" / "PG_VERSION").write_text("16\n")
    assert ask(DataFact(str(tmp_path))).path == str(tmp_path)


@pytest.mark.external
def test_data_directory_owner_mode_and_foreign_files(tmp_path: Path) -> None:
    me, group = os.getuid(), os.getgid()
    directory = tmp_path / "pgdata"
    (directory / "base").mkdir(parents=True)
    (directory / "base" / "1").touch()
    directory.chmod(0o750)
    fact = DataDirectoryFact(str(directory), me)
    assert ask(fact) == DataDirectory(f"{me}:{group}", 0o750, "")
    stranger = ask(DataDirectoryFact(str(directory), me + 1))
    assert stranger is not None
    assert stranger.stranger.startswith(str(directory))
    assert ask(DataDirectoryFact(str(tmp_path / "none"), me)) is None


# --- disk --------------------------------------------------------------------------------------------


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
def test_disk_space_is_read_from_the_nearest_existing_parent(tmp_path: Path, shell: str) -> None:
    found = ask(DiskFact(f"{tmp_path}/a/b/c"), shell)
    real = os.statvfs(tmp_path)
    assert found.at == str(tmp_path)
    assert found.free == pytest.approx(real.f_bavail * real.f_frsize, rel=0.05)
    assert found.inodes is None or found.inodes == pytest.approx(real.f_ffree, rel=0.05)
    assert (found.read_only, found.broken) == (False, "")


@pytest.mark.external
def test_dangling_link_or_file_in_the_path_is_reported(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "nowhere")
    (tmp_path / "file").touch()
    assert ask(DiskFact(f"{tmp_path}/link/data")).broken == f"{tmp_path}/link"
    assert ask(DiskFact(f"{tmp_path}/file/data")).broken == f"{tmp_path}/file"


@pytest.mark.external
def test_tmpfs_is_detected() -> None:
    assert ask(DiskFact("/dev/shm/kbpg-never-there")).kind == "tmpfs"


def test_read_only_mount_is_detected() -> None:
    lines = "/srv\n100 4096 5 10 ext2/ext3\nro,relatime\n"
    assert DiskFact("/srv").parse(Output(0, lines)).read_only
    assert not DiskFact("/srv").parse(Output(0, lines.replace("ro,", "rw,"))).read_only


# --- ports -------------------------------------------------------------------------------------------


@pytest.fixture
def listening() -> Iterable[int]:
    """A port that this process listens on."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.mark.external
@pytest.mark.skipif(not shutil.which("ss"), reason="needs ss (iproute2)")
@pytest.mark.parametrize("shell", SHELLS)
def test_ss_names_the_process_that_listens(listening: int, shell: str) -> None:
    found = ask(PortsFact((listening, 1)), shell)
    assert [(each.address, each.port, each.pid) for each in found.listeners] == [
        ("127.0.0.1", listening, os.getpid())
    ]
    assert "127.0.0.1" in found.addresses


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
def test_without_ss_only_address_and_port_are_known(listening: int, shell: str, tmp_path: Path) -> None:
    (tmp_path / "cat").symlink_to(shutil.which("cat"))
    found = ask(PortsFact((listening,)), shell, path=str(tmp_path))
    assert found.listeners == (ListeningSocket("127.0.0.1", listening),)


@pytest.mark.parametrize(
    "group",
    [
        f"5:devices:/docker/{HOST}/docker/{OURS}",
        f"0::/docker/{HOST}/docker/{OURS}",
        f"0::/system.slice/docker-{OURS}.scope",
        f"0::/../{OURS}",
    ],
)
def test_the_container_of_a_listener_is_in_its_control_group(group: str) -> None:
    said = (
        'LISTEN 0 4096 10.0.0.120:5432 0.0.0.0:* users:(("postgres",pid=2526,fd=6))\n'
        f"cgroup 2526 {group}\ncgroup 0 0::/docker/{HOST}\naddress 127.0.0.1\naddress 10.0.0.120\n"
    )
    found = PortsFact((5432,)).parse(Output(0, said))
    assert found.listeners == (ListeningSocket("10.0.0.120", 5432, "postgres", 2526, (OURS,)),)
    assert found.addresses == {"127.0.0.1", "10.0.0.120"}


def test_all_ss_listener_formats_are_parsed() -> None:
    said = """\
LISTEN 0      128          *:5432        *:*    users:(("x y",pid=7,fd=3),("x y",pid=8,fd=3))
LISTEN 0      128       [::]:5432     [::]:*    users:(("six",pid=9,fd=7))
LISTEN 0      128 127.0.0.53%lo:5432 0.0.0.0:*  users:(("resolver",pid=10,fd=7))
LISTEN 0      4096 127.0.0.11:5432 0.0.0.0:*
"""
    found = PortsFact((5432,)).parse(Output(0, said)).listeners
    assert [(each.address, each.process, each.pid) for each in found] == [
        ("*", "x y", 7),
        ("[::]", "six", 9),
        ("127.0.0.53", "resolver", 10),
        ("127.0.0.11", "", 0),
    ]


def test_addresses_from_proc() -> None:
    said = "\n".join(
        f"proc {at}:1538"
        for at in (
            "00000000",
            "7800000A",
            "00000000000000000000000000000000",
            "0000000000000000FFFF00000100007F",
            "B80D0120000000000000000001000000",
        )
    )
    found = PortsFact((5432,)).parse(Output(0, said)).listeners
    assert [each.address for each in found] == ["0.0.0.0", "10.0.0.120", "::", "127.0.0.1", "IPv6"]


def test_failed_ss_is_unknown() -> None:
    with pytest.raises(NotKnown, match="not permitted"):
        PortsFact((5432,)).parse(Output(1, "", "netlink: Operation not permitted"))


# --- system, kernel settings -------------------------------------------------------------------------


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
def test_system_fact_describes_this_machine(shell: str) -> None:
    found = ask(SystemFact(), shell)
    assert found.machine == os.uname().machine
    assert found.name
    assert found.open_files > 255
    assert found.apt == bool(shutil.which("apt-get"))


@pytest.mark.parametrize(
    ("hard", "capabilities", "limit"),
    [
        ("20000", NO_SYS_RESOURCE, 20_000),
        ("20000", ALL_CAPABILITIES, 1_048_576),
        ("unlimited", NO_SYS_RESOURCE, 1_048_576),
        ("9999999", NO_SYS_RESOURCE, 1_048_576),
    ],
)
def test_open_files_limit_depends_on_cap_sys_resource(hard: str, capabilities: str, limit: int) -> None:
    assert SystemFact().parse(Output(0, SYSTEM.format(hard, capabilities))).open_files == limit


BUSY = """
import time
print("ready", flush=True)
while True:
    until = time.perf_counter() + 3e-5
    while time.perf_counter() < until:
        pass
    time.sleep(3e-5)
"""


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
def test_capabilities_of_a_busy_process_are_read_reliably(shell: str) -> None:
    """The process state comes earlier in the file, and its length varies."""
    with subprocess.Popen([sys.executable, "-c", BUSY], stdout=subprocess.PIPE) as busy:
        try:
            assert busy.stdout is not None
            busy.stdout.readline()
            script = f"d=/proc/{busy.pid}; for i in $(seq 200); do {CAPABILITIES_SCRIPT}; done"
            said = subprocess.run([shell, "-c", script], capture_output=True, text=True, check=True).stdout
        finally:
            busy.kill()
    assert len(said.splitlines()) == 200
    assert len(set(said.splitlines())) == 1


def test_daemon_that_exits_during_inspection_is_unknown() -> None:
    with pytest.raises(NotKnown, match="exited while it was being inspected"):
        SystemFact().parse(Output(0, "id=debian\nmachine=x86_64\nnr_open=1048576\n"))


INFO = {
    "ServerVersion": "28.3.2",
    "DockerRootDir": "/var/lib/docker",
    "SecurityOptions": ["name=seccomp,profile=builtin", "name=cgroupns"],
    "LiveRestoreEnabled": True,
    "LocalNodeState": "inactive",
}


def fake_docker(directory: Path, **changed: Any) -> str:
    """Return a PATH whose `docker info` fills the template in as Docker does, after a warning on stderr."""
    info = {key: json.dumps(value) for key, value in {**INFO, **changed}.items()}
    words = "; ".join(
        f"s/{{{{json [.A-Za-z]*[.]{key}}}}}/{value.replace('/', chr(92) + '/')}/"
        for key, value in info.items()
    )
    program = directory / "docker"
    program.write_text(
        '#!/bin/sh\necho "WARNING: Error loading config file: /root/.docker/config.json: permission denied" >&2\n'
        f"[ \"$1\" = info ] || exit 1\nprintf '%s\\n' \"$3\" | sed '{words}'\n"
    )
    program.chmod(0o755)
    return f"{directory}:{os.environ['PATH']}"


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(
    ("changed", "kind", "security"),
    [
        ({}, "docker", {"seccomp", "cgroupns"}),
        ({"SecurityOptions": ["name=userns"]}, "docker", {"userns"}),
        ({"SecurityOptions": ["name=seccomp,profile=builtin", "name=rootless"]}, "rootless", None),
        ({"DockerRootDir": "/var/snap/docker/common/var-lib-docker"}, "snap", None),
        ({"DockerRootDir": "/var/lib/containers/storage", "ServerVersion": "4.9.3"}, "podman", None),
    ],
)
def test_docker_variant_and_version_are_parsed_despite_warnings(
    tmp_path: Path, shell: str, changed: dict[str, Any], kind: str, security: set[str] | None
) -> None:
    found = ask(SystemFact(), shell, fake_docker(tmp_path, **changed))
    assert found.docker == changed.get("ServerVersion", "28.3.2")
    assert (found.daemon.kind, found.daemon.live_restore, found.daemon.swarm) == (kind, True, False)
    assert security in (None, found.daemon.security)


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
def test_podman_is_detected_although_docker_info_fails(tmp_path: Path, shell: str) -> None:
    program = tmp_path / "docker"
    program.write_text(
        "#!/bin/sh\necho 'Emulate Docker CLI using podman. Create /etc/containers/nodocker to quiet msg.' >&2\n"
        '[ "$1" = --version ] && echo "podman version 4.9.3" && exit\n'
        'echo "Error: template: info:1:20: can\'t evaluate field ServerVersion in type *define.Info" >&2; exit 125\n'
    )
    program.chmod(0o755)
    found = ask(SystemFact(), shell, f"{tmp_path}:{os.environ['PATH']}")
    assert (found.docker, found.daemon.kind) == ("silent", "podman")


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
def test_unresponsive_daemon_reports_its_error(tmp_path: Path, shell: str) -> None:
    said = "Cannot connect to the Docker daemon at unix:///var/run/docker.sock. Is the docker daemon running?"
    program = tmp_path / "docker"
    program.write_text(
        f'#!/bin/sh\necho "WARNING: odd" >&2\n[ $1 = --version ] || {{ echo "{said}" >&2; exit 1; }}\n'
    )
    program.chmod(0o755)
    found = ask(SystemFact(), shell, f"{tmp_path}:{os.environ['PATH']}")
    assert (found.docker, found.docker_error, found.daemon.kind) == ("silent", said, "docker")


def test_rootless_docker_is_detected_if_the_system_daemon_is_down() -> None:
    said = (
        SYSTEM.format("20000", ALL_CAPABILITIES)
        + "docker=silent\nclient=Docker version 28.3.2\nrootless=yes\n"
    )
    assert SystemFact().parse(Output(0, said)).daemon.kind == "rootless"


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("name", ["ntp-daemon", "systemd-timesyncd", "chronyd", "ntpd"])
def test_each_time_service_is_detected_by_its_process(tmp_path: Path, shell: str, name: str) -> None:
    program = tmp_path / name
    shutil.copy(str(shutil.which("sleep")), program)
    with subprocess.Popen([program, "60"]) as process:
        try:
            assert ask(SystemFact(), shell, pid=process.pid).time_service == name[:15]
            assert Path(f"/proc/{process.pid}/comm").read_text().strip() in TIME_SERVICES
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("capabilities", "said", "service"),
    [
        (ALL_CAPABILITIES, "", ""),
        (ALL_CAPABILITIES, "time_service=ntp-daemon\n", "ntp-daemon"),
        # An LXC container shares its host's clock, and chrony would not start
        (NO_SYS_TIME, "", CONTAINER_HOST_CLOCK),
    ],
)
def test_host_without_cap_sys_time_needs_no_time_service(capabilities: str, said: str, service: str) -> None:
    answer = Output(0, SYSTEM.format("20000", capabilities) + said)
    assert SystemFact().parse(answer).time_service == service


@pytest.mark.parametrize(
    ("text", "unconfinable"),
    [
        ('info={"version":"20.10.24+dfsg1"}\napparmor=missing\n', True),
        ('info={"version":"20.10.24+dfsg1"}\n', False),
        ('info={"version":"26.1.5+dfsg1"}\napparmor=missing\n', False),
        ("apparmor=missing\n", False),
    ],
)
def test_old_docker_needs_apparmor_parser_if_the_kernel_has_apparmor(text: str, unconfinable: bool) -> None:
    answer = Output(0, SYSTEM.format("20000", ALL_CAPABILITIES) + text)
    assert SystemFact().parse(answer).lacks_required_apparmor_parser is unconfinable


@pytest.mark.parametrize(
    ("text", "debian"),
    [
        ("id=debian\nlike=\napt=yes", True),
        ("id=ubuntu\nlike=debian\napt=yes", True),
        ("id=linuxmint\nlike=ubuntu debian\napt=yes", True),
        ("id=debian\nlike=", False),
        ("id=rocky\nlike=rhel centos fedora", False),
        ("id=\nlike=", False),
    ],
)
def test_debian_based_systems_are_detected(text: str, debian: bool) -> None:
    said = f"{text}\nmachine=x86_64\nhard=1\nnr_open=1\ncapabilities=0\n"
    assert SystemFact().parse(Output(0, said)).is_debian_based is debian


@pytest.mark.external
@pytest.mark.parametrize("shell", SHELLS)
def test_kernel_settings_are_read_in_full(shell: str) -> None:
    name = "net.ipv4.tcp_keepalive_time"
    real = int(Path("/proc/sys/net/ipv4/tcp_keepalive_time").read_text())
    assert ask(SysctlFact((name, "vm.never_heard_of")), shell) == {name: real}
    assert ask(SysctlFact((name,)), shell) == {name: real}


# --- clock -------------------------------------------------------------------------------------------


class Shell(LocalHost):
    """A host whose `date` is the first of `path`."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self.path = path

    def read(self, questions: Iterable[ShellQuery], *, timeout: float = 60) -> Mapping[str, Output]:
        script = "".join(question.script for question in questions)
        env = {"PATH": f"{self.path}:{os.environ['PATH']}"}
        done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, env=env, timeout=timeout)
        return {"date": Output(done.returncode, done.stdout, done.stderr)}


class Distant(LocalHost):
    """A host whose clock is `ahead`. Its responses take the simulated seconds in `delays`, in turn."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, delays: list[float], ahead: float = 0) -> None:
        super().__init__()
        self.delays, self.ahead, self.asked, self.now = delays, ahead, 0, 0.0
        monkeypatch.setattr("kbpg.services.machine.time", SimpleNamespace(time=lambda: self.now))

    def read(self, questions: Iterable[ShellQuery], *, timeout: float = 60) -> Mapping[str, Output]:
        self.now += self.delays[self.asked]
        self.asked += 1
        return {"date": Output(0, f"{self.now + self.ahead:.9f}\n")}


def fake_date(directory: Path, text: str) -> str:
    program = directory / "date"
    program.write_text(f"#!/bin/sh\n{text}\n")
    program.chmod(0o755)
    return str(directory)


@pytest.mark.external
def test_local_clock_has_no_offset() -> None:
    found = ClockFact().fetch(Shell("/usr/bin"))
    assert abs(found.seconds) <= found.uncertainty + 0.001


@pytest.mark.external
def test_clock_is_read_with_date_from_the_path(tmp_path: Path) -> None:
    path = fake_date(tmp_path, 'exec /bin/date -d "1 hour" "$@"')
    found = ClockFact().fetch(Shell(path))
    assert found.seconds == pytest.approx(3600, abs=found.uncertainty + 0.001)


def test_imprecise_reading_is_repeated_and_the_best_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Distant(monkeypatch, [0.4, 0, 0])
    found = ClockFact().fetch(host)
    assert host.asked == 2
    assert found.uncertainty == 0


def test_clock_is_read_at_most_three_times(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Distant(monkeypatch, [0.3, 0.22, 0.25])
    found = ClockFact().fetch(host)
    assert host.asked == MAX_CLOCK_READINGS
    assert found.uncertainty == pytest.approx(0.11)


@pytest.mark.parametrize(("ahead", "asked"), [(0, 1), (3600, 2)])
def test_imprecise_reading_within_the_limit_is_not_repeated(
    monkeypatch: pytest.MonkeyPatch, ahead: float, asked: int
) -> None:
    host = Distant(monkeypatch, [0.24, 0, 0], ahead)
    assert abs(ClockFact(0.5).fetch(host).seconds - ahead) <= 0.12
    assert host.asked == asked


@pytest.mark.parametrize(
    ("reading", "enough"),
    [
        (ClockOffset(0.19, 0.2), True),
        (ClockOffset(0.11, 0.2), True),
        (ClockOffset(0.0, 0.09), True),
        (ClockOffset(0.21, 0.2), False),  # perhaps too far ahead
        (ClockOffset(0.09, 0.2), False),  # perhaps too far behind
        (ClockOffset(0.15, 0.21), False),  # near, but a third clock could not be told apart
    ],
)
def test_is_certainly_within_accounts_for_uncertainty(reading: ClockOffset, enough: bool) -> None:
    assert reading.is_certainly_within(0.5) is enough


@pytest.mark.external
def test_invalid_date_output_is_reported(tmp_path: Path) -> None:
    with pytest.raises(NotKnown, match=r"could not read the time with `date \+%s\.%N`: what time is it"):
        ClockFact().fetch(Shell(fake_date(tmp_path, "echo what time is it")))
