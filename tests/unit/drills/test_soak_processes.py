"""The processes that the soak test starts: kbpg's commands, and the guards that end faults."""

import os
import subprocess

import pytest
from tests.fakes.small_cluster import HOSTS, context

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.common.errors import KbpgError, Refused
from kbpg.common.prompts import SudoPasswords
from kbpg.common.secret import Secret
from kbpg.drills.soak import commands, faults
from kbpg.engine.options import Options

pytestmark = pytest.mark.external


def kbpg(**options):
    return commands.Commands(Options(capabilities=CAPABILITIES, **options), context().inventory, print)


def test_the_real_program_accepts_the_global_options(tmp_path):
    inventory = tmp_path / "i.yaml"
    inventory.write_text(f"cluster: {{name: kb}}\n{HOSTS}")
    result = kbpg(chosen=inventory, verbose=1, accept_new_host_keys=True)("credentials", "path")
    assert result["path"].startswith(str(tmp_path))


def test_the_sudo_password_is_passed_in_the_environment_only(monkeypatch):
    monkeypatch.setattr(
        commands, "PROGRAM", ("sh", "-c", """printf '["%s", "%s"]' "$KBPG_SUDO_PASSWORD" "$*" """)
    )
    password, arguments = kbpg(passwords=SudoPasswords(Secret("sesame")))("backup")
    assert password == "sesame"
    assert "sesame" not in arguments


@pytest.mark.parametrize(
    ("stderr", "then", "kind"),
    [
        ("error: no replica is ready", "exit 1", Refused),
        ("error: no such option", "exit 2", KbpgError),
        ("error: half done", "echo {}; exit 1", commands.Incomplete),
        ("internal error: KeyError", "exit 1", KbpgError),
        ("error: unexpected KeyError", "exit 1", KbpgError),
        ("done", "echo not JSON", KbpgError),
    ],
)
def test_only_an_ordinary_error_is_a_refusal(monkeypatch, stderr, then, kind):
    monkeypatch.setattr(commands, "PROGRAM", ("sh", "-c", f"echo {stderr} >&2; {then}"))
    with pytest.raises(KbpgError, match="kbpg switchover") as caught:
        kbpg()("switchover")
    assert caught.type is kind
    assert stderr in caught.value.detail


def test_a_command_that_hangs_is_stopped(monkeypatch):
    monkeypatch.setattr(commands, "PROGRAM", ("sh", "-c", "exec sleep 1000"))
    monkeypatch.setattr(commands, "TIMEOUT", 0.1)
    with pytest.raises(KbpgError, match="timed out"):
        kbpg()("backup")


@pytest.mark.parametrize(
    ("script", "arguments", "stdin", "expected"),
    [
        (faults._POWER_GUARD, ["docker", "start", "a"], b"", ["sleep 5", "docker start a"]),
        (faults._POWER_GUARD, ["docker", "start", "a"], b"\n", []),
        (faults._CONTAINER_GUARD, ["a", "1"], b"", ["docker stop --time 1 a", "docker start a"]),
    ],
)
def test_guards_end_the_fault_when_their_input_closes(tmp_path, script, arguments, stdin, expected):
    log = tmp_path / "log"
    log.touch()
    for name in ("docker", "sleep"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho {name} "$@" >> "{log}"\n')
        (tmp_path / name).chmod(0o700)
    environment = {"PATH": f"{tmp_path}:{os.defpath}"}
    subprocess.run(["sh", "-c", script, "guard", *arguments], input=stdin, env=environment, check=True)
    assert log.read_text().splitlines() == expected
