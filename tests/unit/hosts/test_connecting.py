"""Connecting to the hosts of an inventory: SSH configuration, timeouts and Ctrl-C."""

import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.fakes.waiting import HANG_TIMEOUT
from tests.unit.session.test_session import write_inventory

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.engine.options import Options
from kbpg.engine.transport.connect import connect_all
from kbpg.engine.transport.options import ConnectDeadline
from kbpg.engine.transport.settings import NullRecorder
from kbpg.inventory.load import load

NAMES = ("db-1", "db-2", "db-3", "proxy-1")


@pytest.fixture
def options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Options:
    """An inventory whose only SSH settings are host aliases, and an empty home directory."""
    lines = ["cluster: {name: test}", "ssh: {connect_timeout: 20}"]
    for index, name in enumerate(NAMES):
        if name in ("db-1", "proxy-1"):
            lines.append("db:" if name == "db-1" else "proxies:")
        lines.append(f"  - {{name: {name}, address: 192.0.2.{index + 1}, ssh: {{host: alias-{name}}}}}")
    path = tmp_path / "inventory.yaml"
    path.write_text("\n".join(lines) + "\n")
    (tmp_path / "home/.ssh").mkdir(parents=True)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return Options(chosen=path, capabilities=CAPABILITIES)


@pytest.mark.external
def test_ssh_config_supplies_settings_missing_from_the_inventory(options: Options, tmp_path: Path) -> None:
    with socket.socket() as closed, ExitStack() as stack:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        (tmp_path / "home/.ssh/config").write_text(f"Host alias-*\n HostName 127.0.0.1\n Port {port}\n")
        hosts, errors = connect_all(load(options.inventory_path), options, NullRecorder(), None, stack)
    assert hosts == {}
    assert [errors[name].reason for name in NAMES] == [f"127.0.0.1:{port} refused the connection"] * 4


@pytest.mark.external
@pytest.mark.parametrize(("ssh", "seconds"), [("{}", "0.3"), ("{connect_timeout: 1}", "1")])
def test_a_quick_command_waits_less_unless_the_inventory_sets_the_timeout(options, tmp_path, ssh, seconds):
    options.inventory_path.write_text(
        options.inventory_path.read_text().replace("{connect_timeout: 20}", ssh)
    )
    with socket.create_server(("127.0.0.1", 0)) as silent, ExitStack() as stack:
        port = silent.getsockname()[1]
        (tmp_path / "home/.ssh/config").write_text(f"Host alias-*\n HostName 127.0.0.1\n Port {port}\n")
        _, errors = connect_all(
            load(options.inventory_path), options, NullRecorder(), None, stack, deadline=ConnectDeadline(0.3)
        )
    assert all(
        f"SSH handshake with 127.0.0.1:{port} timed out after {seconds} s" in errors[name].reason
        for name in NAMES
    )


@pytest.mark.external
def test_ctrl_c_exits_while_hosts_are_unresponsive(tmp_path: Path) -> None:
    with ExitStack() as stack:
        silent = {name: stack.enter_context(socket.create_server(("127.0.0.1", 0))) for name in NAMES}
        options = write_inventory(
            tmp_path, {name: server.getsockname()[1] for name, server in silent.items()}
        )
        text = options.inventory_path.read_text()
        options.inventory_path.write_text(text.replace("connect_timeout: 2", "connect_timeout: 120"))
        argv = [sys.executable, "-m", "kbpg", "--inventory", str(options.inventory_path), "plan"]
        program = stack.enter_context(subprocess.Popen(argv, stderr=subprocess.PIPE, text=True))
        stack.callback(program.kill)
        for server in silent.values():
            server.settimeout(HANG_TIMEOUT)
            stack.enter_context(server.accept()[0])
        program.send_signal(signal.SIGINT)
        _, said = program.communicate(timeout=HANG_TIMEOUT)
    assert program.returncode == 130
    assert said.startswith("interrupted; ")
    assert len(said.splitlines()) == 1


def test_connections_are_closed_if_the_connected_callback_fails(
    options: Options, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed: list[str] = []

    class Connected:
        def __init__(self, name: str) -> None:
            self.name, self.trust = name, None

        def close(self) -> None:
            closed.append(self.name)

    def cannot(host: object) -> None:
        if getattr(host, "name", "") == "db-2":
            raise RuntimeError("can't start new thread")

    monkeypatch.setattr("kbpg.engine.transport.connect.connect", lambda name, *_, **__: Connected(name))
    with ExitStack() as stack, pytest.raises(RuntimeError, match="new thread"):
        connect_all(load(options.inventory_path), options, NullRecorder(), None, stack, connected=cannot)
    assert sorted(closed) == sorted(NAMES)
