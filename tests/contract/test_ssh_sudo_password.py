"""Non-root login where sudo requires a password. The SSH server has its own users and a private /etc."""

import os
import pty
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import paramiko
import pytest
from tests.contract.conftest import Settings, make_key, require_sshd, stop, wait_for
from tests.fakes.ports import reserved_port
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.common.errors import AccessDenied, CommandFailed, CommandTimeout, HostError
from kbpg.common.prompts import Prompter, SudoPasswords
from kbpg.common.secret import Secret
from kbpg.engine.lock import HostLocks
from kbpg.engine.transport.attached import run_attached, run_in_terminal
from kbpg.engine.transport.command import Terminal
from kbpg.engine.transport.ssh import SshHost, connect
from kbpg.engine.transport.sudo import ECHO_OFF_MARKER, INPUT_MARKER

PASSWORD = "it's a $ecret \\ wörd"
OTHER = "the other one"

START = """\
set -eu
mount -t tmpfs tmpfs /mnt
cp -a /etc /mnt/etc
mount --bind /mnt/etc /etc
for directory in /home /run /var/lib/sudo /var/mail; do
  mkdir -p "$directory"
  mount -t tmpfs tmpfs "$directory"
done
mkdir -p /run/sshd /etc/keys
listen=
for number in 1 2 3 4; do
  listen="$listen -o ListenAddress=127.0.0.$number"
done
for user in ops twin plain rust; do
  useradd --create-home --shell /bin/bash "$user"
  cp "$2" "/etc/keys/$user"
  cat >"/home/$user/.bashrc" <<'END'
printf 'Hello\\n0\\nyou'
printf 'a warning' >&2
trap 'echo bye; echo bye >&2' EXIT
END
done
chpasswd <"$3"
printf '%s\\n' 'ops ALL=(ALL) ALL' 'twin ALL=(ALL) ALL' 'Defaults:twin lecture=always,use_pty' \\
  'rust ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/kbpg
mkdir /etc/rust
cp "$5" /etc/rust/sudo
chmod 755 /etc/rust/sudo
echo 'PATH=/etc/rust:$PATH' >/home/rust/.bashrc
sed -i 's/pam_unix.so/& nodelay/' /etc/pam.d/common-auth
ssh-keygen -q -t ed25519 -N '' -f /etc/keys/host
exec "$4" -D -e -p "$1" -h /etc/keys/host $listen -o 'PermitOpen=127.0.0.1:*' -o StrictModes=no -o UsePAM=no \\
  -o PidFile=none -o AuthorizedKeysFile=/etc/keys/%u
"""

GREEDY_SUDO = """\
#!/bin/sh
# As sudo-rs 0.2.5 and 0.2.6: what comes together with the password is lost
if [ "$1" = -n ]; then
  echo 'sudo: interactive authentication is required' >&2
  exit 1
fi
if [ "$(dd bs=65536 count=1 2>/dev/null | head -n 1)" != 'the other one' ]; then
  echo 'sudo: Authentication failed, try again.' >&2
  exit 1
fi
until [ "$1" = -- ]; do shift; done
exec /usr/bin/sudo -n "$@"
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Settings]:
    """An sshd with the users `ops` and `twin`, who may use sudo with a password, and `plain`, who may not.

    Their shells print a greeting on both streams. The user `rust` has a sudo that reads more input than the
    password.
    """
    program = require_sshd()
    unshare = ["unshare", "--mount"]
    if (
        not shutil.which("sudo")
        or subprocess.run([*unshare, "true"], capture_output=True, check=False).returncode
    ):
        pytest.skip("needs sudo and mount namespaces")
    directory, port = tmp_path_factory.mktemp("sudo"), reserved_port()
    key = make_key(directory / "id")
    words = [
        *unshare,
        "sh",
        "-c",
        START,
        "start",
        str(port),
        f"{key}.pub",
        str(directory / "passwords"),
        program,
        str(directory / "sudo"),
    ]
    (directory / "sudo").write_text(GREEDY_SUDO)
    (directory / "passwords").write_text(f"ops:{PASSWORD}\ntwin:{OTHER}\nplain:{PASSWORD}\nrust:{OTHER}\n")
    with (directory / "sshd.log").open("ab") as log:
        process = subprocess.Popen(words, stdout=log, stderr=log)
    wait_for(process, port, directory)
    yield Settings(port, key, directory / "known_hosts")
    stop(process)


@dataclass
class Person:
    """A user who answers each prompt with the next password."""

    types: list[str]
    asked: list[str] = field(default_factory=list)

    def secret(self, question: str) -> Secret | None:
        self.asked.append(question)
        return Secret(self.types.pop(0)) if self.types else None

    @property
    def asking(self) -> Prompter:
        return Prompter(lambda question: pytest.fail(question), self.secret)


@dataclass
class Notes:
    """A journal."""

    all: list[tuple[str, ...]] = field(default_factory=list)
    sent: list[int] = field(default_factory=list)

    def record(self, host: str, command: Any, *, sent: int = 0, **how: object) -> None:
        self.all.append(tuple(command))
        self.sent.append(sent)

    def mask(self, text: str) -> str:
        return text


def reach(
    server: Settings, who: Person | None = None, passwords: SudoPasswords | None = None, **changes: Any
) -> SshHost:
    name, journal = changes.pop("name", "db-1"), changes.pop("journal", None)
    settings = server.but(**{"user": "ops", **changes})
    return connect(
        name,
        "127.0.0.1",
        settings,
        journal=journal,
        ask=who.asking if who else None,
        accept_new=True,
        passwords=passwords or SudoPasswords(),
    )


class Ask:
    key = "who"
    script = "id -u; id -un >&2; cat"


@pytest.fixture(scope="module")
def known(server: Settings) -> SudoPasswords:
    passwords = SudoPasswords()
    reach(server, Person([PASSWORD]), passwords).close()
    return passwords


@pytest.fixture
def ops(server: Settings, known: SudoPasswords) -> Iterator[SshHost]:
    with reach(server, None, known) as host:
        yield host


def test_all_operations_run_as_root(ops: SshHost) -> None:
    assert ops.run(["id", "-u"]).stdout == "0\n"
    assert b"".join(ops.stream(["id", "-u"])) == b"0\n"
    answer = ops.read([Ask()])["who"]
    assert (answer.stdout, answer.stderr) == ("0\n", "root\n")
    ops.write("/home/kbpg-try", b"x\n", owner="0:0", mode=0o600)
    assert ops.run(["stat", "-c", "%u %a %s", "/home/kbpg-try"]).stdout == "0 600 2\n"


@pytest.mark.parametrize("given", [b"", b"\n", b"one\ntwo", b"\0\xff"])
def test_command_input_excludes_the_password(ops: SshHost, given: bytes) -> None:
    assert ops.run(["od", "-An", "-tx1"], stdin=given).stdout.split() == [f"{byte:02x}" for byte in given]
    assert ops.run(["sh", "-c", 'printf %s "$*" "$0"', "a b", "", "'c'"]).stdout == " 'c'a b"


def test_input_goes_through_sudo(ops: SshHost) -> None:
    assert ops.run(["wc", "-c"], stdin=(b"x" * 100_000 for _ in range(50))).stdout == "5000000\n"


def test_failures_and_timeouts_pass_through_sudo(ops: SshHost) -> None:
    with pytest.raises(CommandFailed, match="exit code 3") as caught:
        ops.run(["sh", "-c", "echo no >&2; exit 3"])
    assert caught.value.detail == ("no",)
    with pytest.raises(CommandTimeout):
        ops.run(["sleep", "64.7"], timeout=0.5)
    assert ops.run(["pgrep", "-f", "^sleep 64.7$"], check=False).status == 1


def test_lock_is_owned_by_root(ops: SshHost) -> None:
    with HostLocks.acquire([ops], who="root@here", doing="apply-all"):
        assert ops.run(["stat", "-c", "%u", "/run/kbpg.lock"]).stdout == "0\n"
        assert ops.run(["flock", "--nonblock", "/run/kbpg.lock", "true"], check=False).status == 1
    assert ops.run(["flock", "--nonblock", "/run/kbpg.lock", "true"]).ok


def test_background_command_reads_input_incrementally(ops: SshHost) -> None:
    command = ["sh", "-c", "echo ready $(id -u); read -r line; echo $line >/home/said; cat"]
    held = ops.start_background(command, shown="a test", marker="ready", timeout=HANG_TIMEOUT)
    assert held.answer.strip() == "0"
    assert held.send(b"said\n")
    held.release(HANG_TIMEOUT)
    assert ops.run(["cat", "/home/said"]).stdout == "said\n"


def test_attached_command_runs_as_root(ops: SshHost) -> None:
    with run_attached(ops, ["sh", "-c", "id -u; cat"], shown=("psql",), stdin=b"select 1\n") as running:
        assert b"".join(data for _, data in running.output) == b"0\nselect 1\n"
    assert running.status == 0


class Screen(Terminal):
    """A terminal that types one line and records its output."""

    def __init__(self) -> None:
        self.shown = b""

    @staticmethod
    def size() -> tuple[int, int]:
        return 80, 24

    def relay_to_channel(self, channel: Any, link: object) -> None:
        channel.settimeout(HANG_TIMEOUT)
        while b"ready" not in self.shown:
            self.shown += channel.recv(1000)
        channel.sendall(b"typed\n")
        while data := channel.recv(1000):
            self.shown += data
        channel.status_event.wait(1)


@pytest.mark.parametrize("user", ["ops", "twin"])
def test_terminal_echoes_input_but_not_the_password(server: Settings, user: str) -> None:
    """`twin` has the default of newer sudo versions, which run the command in a second terminal."""
    screen = Screen()
    script = 'echo ready; read -r line; echo "<$line>"; stty -a | grep -ow echo; tty; exit 3'
    with reach(server, Person([PASSWORD if user == "ops" else OTHER]), user=user) as host:
        status = run_in_terminal(host, ["sh", "-c", script], shown=("psql",), terminal=screen)
    words = screen.shown.split()
    own = words[words.index(b"ready") :]
    assert (status, own[:4]) == (3, [b"ready", b"typed", b"<typed>", b"echo"])
    assert own[4].startswith(b"/dev/pts/")
    assert not {word.encode() for word in (*PASSWORD.split()[2:], "other")} & set(words)


def test_the_password_is_in_no_argument_environment_or_journal(
    server: Settings, known: SudoPasswords
) -> None:
    notes = Notes()
    with reach(server, None, known, journal=notes) as host:
        look = "cat /proc/[0-9]*/cmdline /proc/[0-9]*/environ 2>/dev/null | tr '\\0' '\\n'"
        found = host.run(["sh", "-c", look]).stdout
        host.run(["cat"], stdin=b"four")
    assert "tr" in found
    assert PASSWORD not in found
    assert "ecret" not in str(notes.all)
    assert notes.sent == [0, 4]


def test_sudo_that_discards_input_after_the_password_works(server: Settings) -> None:
    with reach(server, Person([OTHER]), user="rust") as host:
        assert host.run(["cat"], stdin=b"mine").stdout == "mine"
        assert host.run(["wc", "-c"], stdin=(b"x" * 100_000 for _ in range(50))).stdout == "5000000\n"
        assert host.read([Ask()])["who"].stdout == "0\n"


# --- password prompts ---


def test_password_is_prompted_once_for_all_hosts(server: Settings) -> None:
    person, passwords, learnt = Person([PASSWORD]), SudoPasswords(), []
    passwords.set_mask_callback(lambda secrets: learnt.extend(secret.reveal() for secret in secrets))

    def attempt(number: int) -> str:
        with reach(server, person, passwords, name=f"db-{number}") as host:
            return host.run(["id", "-u"]).stdout

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(attempt, range(4))) == ["0\n"] * 4
    assert len(person.asked) == 1
    assert "password for ops" in person.asked[0]
    with reach(server, None, passwords) as host:
        assert host.run(["id", "-u"]).stdout == "0\n"
    assert learnt == [PASSWORD]


def test_mistyped_password_is_prompted_again(server: Settings) -> None:
    person = Person(["wrong", PASSWORD])
    with reach(server, person, None) as host:
        assert host.run(["id", "-u"]).stdout == "0\n"
    assert len(person.asked) == 2
    assert "rejected that password" in person.asked[1]


@pytest.mark.parametrize(("types", "asked"), [(["a", "b", "c", PASSWORD], 3), (["wrong", ""], 2), ([], 1)])
def test_password_prompts_are_limited(server: Settings, types: list[str], asked: int) -> None:
    person, passwords = Person(types), SudoPasswords()
    with pytest.raises(
        AccessDenied,
        match="db-1: user ops is not allowed to run commands as root with sudo without a password",
    ) as caught:
        reach(server, person, passwords)
    assert caught.value.detail == ("no valid sudo password was entered",)
    with pytest.raises(AccessDenied):
        reach(server, person, passwords, name="db-2")
    assert len(person.asked) == asked


def test_error_without_a_terminal_lists_the_alternatives(server: Settings) -> None:
    with pytest.raises(AccessDenied) as caught:
        reach(server)
    assert caught.value.lines() == [
        "db-1: user ops is not allowed to run commands as root with sudo without a password",
        "  sudo: a password is required",
        "hint: add `ops ALL=(ALL) NOPASSWD: ALL` with visudo, or set `ssh.user: root`; in a terminal kbpg "
        "prompts for the password, otherwise set KBPG_SUDO_PASSWORD",
    ]


def test_each_user_has_a_password_and_the_sudo_lecture_is_not_output(server: Settings) -> None:
    person, passwords = Person([PASSWORD, OTHER]), SudoPasswords()
    reach(server, person, passwords).close()
    with reach(server, person, passwords, user="twin") as host:
        assert host.run(["id", "-u"]).stdout == "0\n"
        assert host.read([Ask()])["who"].stdout == "0\n"
        assert host.run(["cat"], stdin=b"x" * 3_000_000).stdout == "x" * 3_000_000
    assert "password for twin" in person.asked[1]


def test_host_with_a_different_password_prompts_again(server: Settings) -> None:
    person, passwords = Person([PASSWORD]), SudoPasswords()
    passwords.remember_accepted("ops", Secret("that of another host"))
    reach(server, person, passwords).close()
    assert "a different password for ops" in person.asked[0]


def test_password_is_read_from_the_environment(server: Settings) -> None:
    environment = {"KBPG_SUDO_PASSWORD": PASSWORD}
    passwords = SudoPasswords.from_environment(environment)
    assert environment == {}
    with reach(server, None, passwords) as host:
        assert host.run(["id", "-u"]).stdout == "0\n"


def test_wrong_password_from_the_environment_is_tried_once(server: Settings) -> None:
    passwords = SudoPasswords.from_environment({"KBPG_SUDO_PASSWORD": "wrong"})
    for name, said in (
        ("db-1", "sudo rejected the password in KBPG_SUDO_PASSWORD"),
        ("db-2", "sudo: a password is required"),
    ):
        with pytest.raises(AccessDenied) as caught:
            reach(server, Person([PASSWORD]), passwords, name=name)
        assert caught.value.detail == (said,)


def test_user_not_in_sudoers_is_reported_despite_a_correct_password(server: Settings) -> None:
    person = Person([PASSWORD])
    with pytest.raises(AccessDenied) as caught:
        reach(server, person, None, user="plain")
    assert str(caught.value) == (
        "db-1: user plain is not allowed to run commands as root with sudo, although the password is correct"
    )
    assert "not in the sudoers file" in "".join(caught.value.detail)
    assert caught.value.hint == "add `plain ALL=(ALL) ALL` with visudo, or set `ssh.user: root`"
    assert len(person.asked) == 1


def receive_both_markers_at_once(monkeypatch):
    """As a slow controller does."""
    receive = paramiko.Channel.recv

    def receive_late(channel, size):
        data = receive(channel, size)
        while ECHO_OFF_MARKER.encode() in data and INPUT_MARKER.encode() not in data:
            data += receive(channel, size)
        return data

    monkeypatch.setattr(paramiko.Channel, "recv", receive_late)


@pytest.mark.parametrize("is_slow", [False, True])
def test_password_does_not_reach_the_command_once_sudo_stops_requiring_it(
    server: Settings, ops: SshHost, monkeypatch, is_slow
) -> None:
    ops.run(["sh", "-c", "echo 'ops ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/zz"])
    try:
        assert ops.run(["cat"], stdin=b"mine").stdout == "mine"
        if is_slow:
            receive_both_markers_at_once(monkeypatch)
        screen = Screen()
        script = 'echo ready; read -r line; echo "<$line>"'
        assert run_in_terminal(ops, ["sh", "-c", script], shown=("psql",), terminal=screen) == 0
        assert b"<typed>" in screen.shown
        assert b"ecret" not in screen.shown
    finally:
        ops.run(["rm", "/etc/sudoers.d/zz"])
    assert ops.run(["cat"], stdin=b"mine").stdout == "mine"


def test_password_changed_during_a_session_is_an_error(server: Settings, ops: SshHost) -> None:
    with reach(server, None, SudoPasswords(Secret(PASSWORD))) as host:
        ops.run(["chpasswd"], stdin=b"ops:new\n")
        try:
            with pytest.raises(HostError, match="exit code 1"):
                host.run(["cat"], stdin=b"mine\nand\nmore\n")
        finally:
            with reach(server, Person(["new"])) as again:
                again.run(["chpasswd"], stdin=f"ops:{PASSWORD}\n".encode())


# --- the CLI in a terminal ---


def test_cli_prompts_once_for_all_hosts(
    server: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With a working Docker, plan would contact the package repositories that an image build needs
    (tmp_path / "docker").symlink_to("/bin/false")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    lines = [
        "cluster: {name: test}",
        "build: {'on': controller}",
        f"ssh: {{user: ops, port: {server.port}, key: {server.key}, known_hosts: known_hosts}}",
    ]
    for number, name in enumerate(("db-1", "db-2", "db-3", "proxy-1"), 1):
        lines += ["db:"] if number == 1 else ["proxies:"] if number == 4 else []
        host = f"ssh: {{host: 127.0.0.{number}}}"
        lines.append(f"  - {{name: {name}, address: 192.0.2.{number}, {host}}}")
    (tmp_path / "inventory.yaml").write_text("\n".join(lines) + "\n")
    ours, theirs = pty.openpty()
    program = [sys.executable, "-m", "kbpg", "--accept-new-host-keys", "plan"]
    # getpass talks to the controlling terminal
    process = subprocess.Popen(
        ["setsid", "--ctty", "--wait", *program],
        cwd=tmp_path,
        stdin=theirs,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    os.close(theirs)
    prompt = b""
    while not prompt.endswith(b": "):
        prompt += os.read(ours, 1000)
    os.write(ours, f"{PASSWORD}\n".encode())
    said, _ = process.communicate(timeout=60)
    os.close(ours)
    assert prompt.count(b"password for ops") == 1
    assert b"is not allowed to run commands as root" not in said
    assert PASSWORD.encode() not in said
    (journal,) = (tmp_path / ".kbpg/journal").iterdir()
    written = journal.read_text()
    assert {host for host in ("db-1", "db-2", "db-3", "proxy-1") if f'"{host}"' in written} == {
        "db-1",
        "db-2",
        "db-3",
        "proxy-1",
    }
    assert not re.findall(r"\$ecret|it.s a", written + said.decode())
