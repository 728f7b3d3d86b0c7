"""What script/demo and script/test do to a machine, checked with stubs that log their arguments."""

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

pytestmark = pytest.mark.external

ROOT = Path(__file__).parents[3]
COMMON = ROOT / "script" / "_common.sh"
REFUSED = (
    "permission denied while trying to connect to the Docker daemon socket at unix:///var/run/docker.sock"
)


@dataclass(frozen=True)
class CommandResult:
    """A shell function's exit code, its messages, and the programs that it called."""

    code: int
    said: list[str]
    called: list[str]


@dataclass(frozen=True)
class Machine:
    """A directory of stub programs, which is the only entry on the PATH."""

    directory: Path

    def has(self, name: str, does: str = "") -> None:
        """Add a stub that logs its arguments and then runs `does`."""
        path = self.directory / "bin" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(f'#!/bin/sh\necho "{name} $*" >> {self.directory}/called\n{does}\n')
        path.chmod(0o755)

    def run(self, function: str, *, before: str = "") -> CommandResult:
        """Run one function as the scripts do, with policy-rc.d in this directory."""
        script = f'set -eu; . "{COMMON}"; POLICY={self.directory}/policy-rc.d; {before}\n{function}'
        for name in ("sh", "cat", "rm", "chmod", "sleep", "env"):
            link = self.directory / "bin" / name
            if not link.exists():
                link.symlink_to(next(p for d in ("/usr/bin", "/bin") if (p := Path(d) / name).exists()))
        environment = {**os.environ, "PATH": str(self.directory / "bin")}
        ran = subprocess.run(
            ["/bin/sh", "-c", script],
            env=environment,
            capture_output=True,
            text=True,
            timeout=20,
            check=False,
        )
        assert ran.stdout == ""
        called = self.directory / "called"
        return CommandResult(
            ran.returncode,
            ran.stderr.splitlines(),
            called.read_text().splitlines() if called.exists() else [],
        )


INSTALL = "apt-get install -y -q --no-install-recommends"
BARE = "has_systemd() { false; }; has_sshd() { false; }"
"""A machine without systemd and without an SSH server."""


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """A machine whose user is neither root nor in the docker group."""
    made = Machine(tmp_path)
    made.has("id", 'case $1 in -u) echo 1000 ;; -un) echo ann ;; -nG) echo "ann sudo" ;; esac')
    made.has("sudo", 'shift; exec "$@"')
    made.has("apt-get")
    return made


def apt(ran: CommandResult) -> list[str]:
    return [line for line in ran.called if line.startswith("apt-get")]


def test_apt_lists_are_updated_once_before_the_first_install(machine: Machine) -> None:
    ran = machine.run("apt_install one; apt_install two three")
    assert ran.code == 0
    assert apt(ran) == ["apt-get update -q", f"{INSTALL} one", f"{INSTALL} two three"]
    assert [line for line in ran.called if line.startswith("sudo")] != []


def test_failed_apt_update_is_reported_but_not_fatal(machine: Machine) -> None:
    machine.has("apt-get", '[ "$1" != update ]')
    ran = machine.run("apt_install one")
    assert (ran.code, ran.said) == (0, ["apt-get update failed"])


def test_an_old_python_is_refused(machine: Machine) -> None:
    machine.has("python3", "exit 1")
    ran = machine.run("find_python")
    assert (ran.code, ran.said[0]) == (1, "error: Python 3.15 or newer was not found")


def test_an_environment_with_an_old_python_is_refused(machine: Machine) -> None:
    for name in ("python3", "basename", "pip"):
        machine.has(name)
    machine.has("cmp", "exit 1")
    machine.has("python", "exit 1")
    (machine.directory / ".venv").symlink_to(".")
    ran = machine.run("make_venv requirements.lock", before=f"cd {machine.directory}")
    assert (ran.code, ran.said[0]) == (1, "error: .venv has a Python older than 3.15")
    assert not any(line.startswith("pip") for line in ran.called)


def test_docker_permission_error_is_reported_immediately(machine: Machine) -> None:
    machine.has("docker", f'echo "{REFUSED}" >&2; exit 1')
    machine.has("dockerd")
    ran = machine.run("need_docker")
    assert ran.code == 1
    assert ran.said == [
        "error: permission denied for Docker: user ann is neither root nor in the docker group",
        "hint: run this as root, or run sudo usermod -aG docker ann and log in again",
    ]
    assert ran.called.count("docker version") == 1


def test_docker_group_member_waits_for_the_daemon_to_start(machine: Machine) -> None:
    machine.has("id", 'case $1 in -u) echo 1000 ;; -un) echo ann ;; -nG) echo "ann docker" ;; esac')
    machine.has("docker", f'[ -e {machine.directory}/up ] || {{ echo "{REFUSED}" >&2; exit 1; }}')
    machine.has("dockerd")
    machine.has("systemctl")
    machine.has("sleep", f"cat < /dev/null > {machine.directory}/up")
    ran = machine.run("need_docker", before="has_systemd() { true; }")
    assert (ran.code, ran.said) == (0, ["starting the Docker daemon"])
    assert "systemctl start docker" in ran.called


def stopped_docker(machine: Machine) -> str:
    """Set up a machine without systemd whose Docker is not running. Return the shell code that selects it."""
    machine.has("docker", "exit 1")
    machine.has("dockerd")
    (machine.directory / "docker/containerd").mkdir(parents=True)
    return f"{BARE}; DOCKER_RUN={machine.directory}; TMPDIR={machine.directory}"


@pytest.mark.parametrize(
    ("file", "daemon"), [("docker.pid", "dockerd"), ("docker/containerd/containerd.pid", "containerd")]
)
@pytest.mark.parametrize("owner", ["the daemon", "a killed daemon", "another process"])
def test_only_stale_docker_pid_files_are_removed(machine: Machine, file, daemon, owner) -> None:
    before = stopped_docker(machine)
    machine.has("sleep", "exit 1")  # ends the script at its first wait
    program = machine.directory / ("other" if owner == "another process" else daemon)
    program.symlink_to("/bin/sh")
    with subprocess.Popen([program, "-c", "read line"], stdin=subprocess.PIPE) as process:
        if owner == "a killed daemon":
            process.kill()
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        (machine.directory / file).write_text(str(process.pid))
        machine.run("need_docker", before=before)
    assert (machine.directory / file).exists() == (owner == "the daemon")


def test_docker_start_timeout_shows_the_end_of_its_log(machine: Machine) -> None:
    before = stopped_docker(machine)
    machine.has("sleep")
    machine.has("tail", "echo failed to start daemon")
    ran = machine.run("need_docker", before=before)
    assert ran.code == 1
    assert ran.said[1:3] == ["failed to start daemon", "error: timed out after 120 s waiting for Docker"]
    assert f"tail -n 20 {machine.directory}/kbpg-dockerd.log" in ran.called


def test_docker_is_installed_after_apt_update(machine: Machine) -> None:
    machine.has("docker", "exit 1")
    machine.has("apt-get", '[ "$1" = update ]')
    ran = machine.run("need_docker")
    assert ran.code == 1
    assert ran.said[1:] == ["error: could not install Docker", "hint: apt-get install docker.io"]
    assert apt(ran) == ["apt-get update -q", f"{INSTALL} docker.io iptables"]


def root(machine: Machine) -> None:
    machine.has("id", "case $1 in -u) echo 0 ;; esac")


def test_dependencies_are_installed_without_starting_sshd(machine: Machine) -> None:
    root(machine)
    policy, called = machine.directory / "policy-rc.d", machine.directory / "called"
    machine.has("apt-get", f'[ "$5" != openssh-server ] || {policy} || echo "policy $?" >> {called}')
    ran = machine.run("need_test_programs", before=BARE)
    assert ran.code == 0
    assert apt(ran) == [
        "apt-get update -q",
        *(
            f"{INSTALL} {name}"
            for name in ("openssh-server", "tcsh", "openssh-client", "shellcheck", "age", "chromium")
        ),
    ]
    assert "policy 101" in ran.called
    assert not policy.exists()
    assert not [line for line in ran.called if line.startswith("sudo")]


def test_existing_policy_rc_d_is_kept(machine: Machine) -> None:
    root(machine)
    policy = machine.directory / "policy-rc.d"
    policy.write_text("own")
    assert machine.run("need_test_programs", before=BARE).code == 0
    assert policy.read_text() == "own"


def test_failed_installs_are_reported_but_not_fatal(machine: Machine) -> None:
    root(machine)
    machine.has("apt-get", "exit 100")
    ran = machine.run("need_test_programs", before=BARE)
    assert ran.code == 0
    assert [line for line in ran.said if "skipped" in line] == [
        "could not install openssh-server: tests/contract will be skipped",
        "could not install tcsh: some of tests/contract will be skipped",
        "could not install openssh-client: tests that run ssh will be skipped",
        "could not install age: the encryption tests will be skipped",
        "could not install chromium: the HTML report tests will be skipped",
    ]
    assert not (machine.directory / "policy-rc.d").exists()


def test_ssh_server_is_not_installed_under_systemd(machine: Machine) -> None:
    root(machine)
    machine.has("ssh")
    ran = machine.run("need_test_programs", before="has_sshd() { false; }; has_systemd() { true; }")
    assert ran.code == 0
    assert apt(ran) == ["apt-get update -q", f"{INSTALL} shellcheck", f"{INSTALL} age", f"{INSTALL} chromium"]
    assert (
        ran.said[0]
        == "no SSH server is installed, and systemd would keep a new one running: tests/contract will be skipped"
    )


def test_installed_programs_are_not_reinstalled(machine: Machine) -> None:
    root(machine)
    machine.has("chromium")
    machine.has("tcsh")
    machine.has("shellcheck")
    machine.has("age")
    machine.has("ssh")
    ran = machine.run("need_test_programs", before="has_sshd() { true; }; has_systemd() { false; }")
    assert (ran.code, ran.said, apt(ran)) == (0, [], [])


# --- script/test ---


@pytest.fixture
def checkout(machine: Machine) -> Machine:
    """A copy of script/test whose pytest, kbpg, git and lint are stubs."""
    script = machine.directory / "script"
    script.mkdir()
    shutil.copy(COMMON.with_name("test"), script)
    stubs = "make_venv() { :; }; need_docker() { :; }; need_test_programs() { :; }; need_postgresql() { :; }"
    stubs += "; need_minio() { :; }; need_etcd() { :; }; need_gate_programs() { :; }"
    stubs += "; install_wheel() { :; }"
    stubs += f'; lab_shards() {{ {sys.executable} -S {ROOT}/script/_shards.py "$@"; }}'
    (script / "_common.sh").write_text(f"{COMMON.read_text()}\n{stubs}\n")
    (script / "lint").symlink_to("../bin/lint")
    (machine.directory / ".venv").symlink_to(".")
    (machine.directory / "build").mkdir()
    for dependencies in ("newest", "lowest"):
        (machine.directory / "build" / f"wheel-{dependencies}").symlink_to("..")
    (machine.directory / "tests").symlink_to(ROOT / "tests")
    for name in ("lint", "pytest", "kbpg", "python"):
        machine.has(name)
    machine.has("git", "echo 0123abcd")
    for name in ("dirname", "ls", "cut", "uniq", "grep", "xargs", "echo", "date"):
        (machine.directory / "bin" / name).symlink_to(shutil.which(name))
    return machine


def script_test(checkout: Machine, arguments: str, lab: str = "") -> CommandResult:
    return checkout.run(f"KBPG_LAB={lab} {checkout.directory}/script/test {arguments}")


def test_every_lab_test_is_in_the_gate_or_in_a_named_suite(checkout: Machine) -> None:
    ran = script_test(checkout, "release")
    selected = {word for line in ran.called for word in line.split() if word.startswith("tests/lab/")}
    existing = {str(path.relative_to(ROOT)) for path in ROOT.glob("tests/lab/**/test_*.py")}
    others = {file.rpartition("/")[0] for file in existing - selected} - selected
    assert (ran.code, others) == (0, {"tests/lab/soak", "tests/lab/benchmarks"})


def test_an_unknown_suite_starts_nothing(checkout: Machine) -> None:
    ran = script_test(checkout, "journey bakup")
    assert (ran.code, ran.said[0], ran.called) == (1, "error: unknown test suite: bakup", [])


def test_the_quick_tier_needs_no_lab_no_lint_and_no_other_programs(checkout: Machine) -> None:
    with (checkout.directory / "script" / "_common.sh").open("a") as common:
        common.write("need_test_programs() { exit 1; }\n")
    ran = script_test(checkout, "quick")
    assert ran.code == 0
    assert {line.split()[0] for line in ran.called} == {"python", "pytest"}


def test_arguments_go_to_pytest_and_a_given_lab_keeps_running(checkout: Machine) -> None:
    ran = script_test(checkout, "journey -k backup", lab="mine")
    assert ran.code == 0
    assert ran.called[-2].endswith("tests/lab/journey/test_repository_inventory.py -k backup")
    assert not [line for line in ran.called if line.startswith("kbpg lab")]


@pytest.mark.parametrize("program", ["lint", "pytest"])
def test_no_lab_starts_after_a_failure_in_the_unit_shard(checkout: Machine, program: str) -> None:
    checkout.has(program, "exit 1")
    ran = script_test(checkout, "")
    assert ran.code == 1
    assert not [line for line in ran.called if line.startswith("kbpg")]


def test_a_failed_shard_fails_the_gate_after_the_others_have_run(checkout: Machine) -> None:
    checkout.has("pytest", 'case "$*" in *journey*) exit 1 ;; esac')
    ran = script_test(checkout, "release")
    outcomes = dict(line.split()[:2] for line in ran.said if line)
    assert (ran.code, outcomes["journey"], outcomes["docker"]) == (1, "FAILED", "passed")
    assert ran.called[-1].startswith("kbpg lab down")


def test_the_gate_is_strict_about_skips_and_records_each_result(checkout: Machine) -> None:
    checkout.has("pytest", 'case "$*" in *tls*) exit 1 ;; esac')
    ran = script_test(checkout, "release tls journey")
    assert [line.split()[-1] for line in ran.called if line.startswith("pytest")] == ["--strict-skips"] * 2
    recorded = [line.split()[4:7] for line in ran.called if "_gate record" in line]
    assert recorded == [["tls", "FAILED", "0123abcd"], ["journey", "passed", "0123abcd"]]


@pytest.mark.parametrize("arguments", ["release tls -k renewal", "release journey --newest"])
def test_the_gate_refuses_a_part_or_variant_of_a_shard(checkout: Machine, arguments: str) -> None:
    ran = script_test(checkout, arguments)
    assert (ran.code, ran.called) == (1, [])


@pytest.mark.parametrize(("pending", "runs"), [("tls", 1), ("", 0)])
def test_a_resumed_gate_runs_only_the_pending_shards(checkout: Machine, pending: str, runs: int) -> None:
    checkout.has("python3", f'[ "$3" != pending ] || echo {pending}')
    ran = script_test(checkout, "release --resume")
    assert (ran.code, sum(line.startswith("pytest") for line in ran.called)) == (0, runs)


def test_only_a_shard_has_a_time_limit_and_exceeding_it_is_no_failure(checkout: Machine) -> None:
    (checkout.directory / "now").write_text("0")
    (checkout.directory / "bin" / "date").unlink()
    checkout.has("date", "cat now")
    checkout.has(
        "pytest", 'case "$*" in *journey*) s=1800 ;; *) s=1801 ;; esac; echo $(($(cat now) + s)) > now'
    )
    ran = script_test(checkout, "journey backup soak")
    assert ran.code == 0
    assert ran.said[-4:] == [
        "journey      passed  30 min 00 s",
        "backup       passed  30 min 01 s  over the limit of 30 min per shard",
        "soak         passed  30 min 01 s",
        "total                90 min 02 s",
    ]


def test_an_edit_during_the_gate_fails_it(checkout: Machine) -> None:
    checkout.has("python", "echo $$")
    ran = script_test(checkout, "unit journey")
    assert (ran.code, ran.said[-2]) == (1, "error: the code was edited during the run")


@pytest.mark.parametrize(("option", "environment"), [("", ".venv"), ("--newest", "build/wheel-newest")])
def test_newest_runs_every_suite_from_the_wheel(checkout: Machine, option: str, environment: str) -> None:
    checkout.has("pip")
    checkout.has("pytest", 'echo "ran $0" >&2')
    ran = script_test(checkout, f"quick unit migration patroni journey {option}")
    assert [line for line in ran.said if line.startswith("ran ")] == [f"ran {environment}/bin/pytest"] * 5


def test_nothing_runs_if_the_newest_dependencies_cannot_be_installed(checkout: Machine) -> None:
    checkout.has("pip")
    with (checkout.directory / "script" / "_common.sh").open("a") as common:
        common.write("install_wheel() { return 1; }\n")
    ran = script_test(checkout, "journey --newest")
    assert (ran.code, ran.called) == (1, [])


def test_only_resume_keeps_earlier_results(checkout: Machine) -> None:
    results = checkout.directory / ".test-results" / "journey"
    results.mkdir(parents=True)
    script_test(checkout, "journey --resume")
    assert results.exists()
    script_test(checkout, "journey")
    assert not results.exists()


@pytest.mark.parametrize(("arguments", "base"), [("changed -x", "main"), ("changed HEAD~2 -x", "HEAD~2")])
def test_changed_runs_the_selected_shards(checkout: Machine, arguments: str, base: str) -> None:
    checkout.has("python3", f'[ "$3" != "{base}" ] || echo unattended')
    ran = script_test(checkout, arguments)
    assert [line.split()[-2:] for line in ran.called if line.startswith("pytest")] == [
        ["tests/lab/unattended/test_window.py", "-x"]
    ]


def test_nothing_runs_if_the_changes_are_unknown(checkout: Machine) -> None:
    checkout.has("python3", '[ "$1" = -c ]')
    ran = script_test(checkout, "changed no-such-commit")
    assert (ran.code, {line.split()[0] for line in ran.called}) == (1, {"python3"})


def test_each_suite_records_its_own_coverage(checkout: Machine) -> None:
    checkout.has("python", 'echo "$3"')
    checkout.has("pytest", 'echo "$COVERAGE_PROCESS_START" >&2')
    assert script_test(checkout, "--coverage journey tls").said[:2] == ["journey", "tls"]


# --- script/bench ---


@pytest.mark.parametrize(
    "name", sorted(path.stem for path in ROOT.glob("bench/*.py") if "__main__" in path.read_text())
)
def test_every_benchmark_starts(checkout: Machine, name: str) -> None:
    launcher = shutil.copy(COMMON.with_name("bench"), checkout.directory / "script")
    (checkout.directory / "bench").symlink_to(ROOT / "bench")
    checkout.has("python", f'exec "{sys.executable}" "$@"')
    assert subprocess.check_output([launcher, name, "--help"], text=True).startswith("usage:")
