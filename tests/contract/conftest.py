"""Real SSH servers on this machine: sshd runs as an ordinary process, with temporary keys."""

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from tests.contract.partial_restore import bring  # noqa: F401 (a fixture)
from tests.contract.postgresql import app, servers  # noqa: F401 (fixtures)
from tests.fakes.clock import clock  # noqa: F401 (a fixture)
from tests.fakes.ports import reserved_port
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.common.wait import Poll

SSHD = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin:/usr/local/sbin")


@dataclass(frozen=True)
class Settings:
    """The settings passed to `kbpg.engine.transport.ssh.connect`."""

    port: int | None
    key: Path | None
    known_hosts: Path
    host: str | None = "127.0.0.1"
    user: str | None = "root"
    jump: str | None = None
    connect_timeout: float = HANG_TIMEOUT
    sudo: bool = True
    fingerprints: tuple[str, ...] = ()
    jump_fingerprints: tuple[str, ...] = ()

    def but(self, **changes: object) -> Settings:
        """Return the same settings with some changed."""
        return replace(self, **changes)  # type: ignore[arg-type]


@dataclass
class Sshd:
    """A running sshd. `settings` connect to it."""

    directory: Path
    port: int
    process: subprocess.Popen[bytes]
    settings: Settings

    @property
    def host_key(self) -> str:
        """Return its public host key as a known_hosts line."""
        return " ".join((self.directory / "host_key.pub").read_text().split()[:2])

    def children(self) -> list[int]:
        """Return the processes of its sessions."""
        return [int(pid) for pid in run("ps", "-o", "pid=", "--ppid", str(self.process.pid)).split()]

    def session(self) -> int:
        """Return the process of its only session, after the process of the readiness probe has exited."""
        for _ in Poll(HANG_TIMEOUT, 0.05):
            if len(found := self.children()) == 1:
                return found[0]
        raise AssertionError(f"not one session, but {len(found)}")


def run(*argv: str) -> str:
    """Return a command's output, whatever its exit status."""
    return subprocess.run(argv, capture_output=True, text=True, check=False).stdout


def make_key(path: Path, *options: str) -> Path:
    """Create an ed25519 key without a passphrase, unless `options` override that."""
    require_sshd()
    command = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(path), *options]
    subprocess.run(command, check=True, capture_output=True)
    return path


def start_sshd(directory: Path, *lines: str, port: int | None = None) -> Sshd:
    """Start an sshd on 127.0.0.1 with its own keys in `directory`, and wait until it listens."""
    program = require_sshd()
    port = port or reserved_port()
    for name in ("host_key", "id"):
        if not (directory / name).exists():
            make_key(directory / name)
    shutil.copy(directory / "id.pub", directory / "authorized_keys")
    config = directory / "sshd_config"
    options = {
        "Port": port,
        "ListenAddress": "127.0.0.1",
        "HostKey": directory / "host_key",
        "AuthorizedKeysFile": directory / "authorized_keys",
        "PidFile": "none",
        "StrictModes": "no",
        "UsePAM": "no",
        "PasswordAuthentication": "no",
        "KbdInteractiveAuthentication": "no",
        "PermitRootLogin": "prohibit-password",
        # Debian's bash reads root's ~/.bashrc, which may be slow, when sshd starts it, but not in a nested shell.
        "SetEnv": "SHLVL=2",
    }
    config.write_text("".join(f"{line}\n" for line in (*lines, *(f"{k} {v}" for k, v in options.items()))))
    Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
    log = (directory / "sshd.log").open("ab")
    with log:
        process = subprocess.Popen([program, "-D", "-e", "-f", str(config)], stderr=log)
    wait_for(process, port, directory)
    known_hosts = directory / "known_hosts"
    return Sshd(directory, port, process, Settings(port, directory / "id", known_hosts))


def wait_for(process: subprocess.Popen[bytes], port: int, directory: Path) -> None:
    """Wait until the port accepts connections. On a timeout, fail with the log in `directory`."""
    deadline = time.monotonic() + HANG_TIMEOUT
    while time.monotonic() < deadline and process.poll() is None:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.02)
    process.kill()
    process.wait()
    pytest.fail(f"sshd does not listen: {(directory / 'sshd.log').read_text()}")


def stop(process: subprocess.Popen[bytes]) -> None:
    """Stop an sshd."""
    process.terminate()
    process.wait(HANG_TIMEOUT)


@pytest.fixture(autouse=True)
def own_home(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Hide the user's SSH configuration, keys and agent. HOME is short, because socket paths are limited."""
    home = tmp_path / "home"
    (home / ".ssh").mkdir(parents=True)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    return home


def require_sshd() -> str:
    """Return the path of sshd. Skip the test if no sshd that accepts root logins can be started."""
    if os.geteuid() != 0 or not SSHD or not shutil.which("ssh-keygen"):
        pytest.skip("needs root and an SSH server (openssh-server)")
    return SSHD


@pytest.fixture(scope="session")
def shared_sshd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    """One sshd for all tests that do not modify it."""
    sshd = start_sshd(tmp_path_factory.mktemp("sshd"))
    yield sshd
    stop(sshd.process)


@pytest.fixture
def sshd(shared_sshd: Sshd) -> Sshd:
    """The shared sshd, its key already known."""
    entry = f"[127.0.0.1]:{shared_sshd.port} {shared_sshd.host_key}\n"
    shared_sshd.settings.known_hosts.write_text(entry)
    return shared_sshd


@pytest.fixture
def new_sshd(tmp_path: Path) -> Iterator[Sshd]:
    """A private sshd, whose host key is unknown."""
    directory = tmp_path / "sshd"
    directory.mkdir()
    sshd = start_sshd(directory)
    yield sshd
    stop(sshd.process)
