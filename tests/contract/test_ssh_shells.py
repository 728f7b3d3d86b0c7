"""Commands under various login shells, with startup files that print output."""

import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.contract.conftest import require_sshd, start_sshd, stop
from tests.contract.test_ssh_sudo_password import Screen

from kbpg.engine.lock import HostLocks
from kbpg.engine.transport.attached import run_attached, run_in_terminal
from kbpg.engine.transport.ssh import SshHost, connect

SHELLS = ("bash", "dash", "zsh", "tcsh", "csh", "fish", "ksh")
NASTY = ["", " ", "a b", "'", '"', "\\", "$HOME", "`id`", "*", "~", "!x", "ü€", "a\nb", "-n", ";", "#", "%s"]


class Ask:
    key = "it"
    script = "echo answer; echo error >&2"


@pytest.fixture(scope="module", params=SHELLS)
def shell(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SshHost]:
    """A host with this login shell, which prints to both streams at login and at logout."""
    name = request.param
    require_sshd()
    if not shutil.which(name):
        pytest.skip("needs more login shells (zsh, tcsh, csh, fish, ksh)")
    directory = tmp_path_factory.mktemp(name)
    program = directory / "shell"
    program.write_text(
        "#!/bin/sh\nprintf 'Welcome!\\n0\\nwithout an end'; printf 'a warning' >&2\n"
        f'{name} -c "$SSH_ORIGINAL_COMMAND"\n'
        "status=$?; echo farewell; echo farewell >&2; exit $status\n"
    )
    program.chmod(0o755)
    sshd = start_sshd(directory, f"ForceCommand {program}")
    with connect("db-1", "127.0.0.1", sshd.settings, accept_new=True) as host:
        yield host
    stop(sshd.process)


def test_query_output_excludes_shell_banners(shell: SshHost) -> None:
    answer = shell.read([Ask()])["it"]
    assert (answer.stdout, answer.stderr) == ("answer\n", "error\n")


def test_arguments_output_and_status_are_preserved(shell: SshHost) -> None:
    output = shell.run(
        ["sh", "-c", r'printf "<%s>\n" "$@"; cat; printf x >&2; exit 3', "sh", *NASTY],
        stdin=b"in",
        check=False,
    )
    assert output.stdout == "".join(f"<{word}>\n" for word in NASTY) + "in"
    assert (output.stderr, output.status) == ("x", 3)


def test_shell_neutral_arguments_are_preserved(shell: SshHost) -> None:
    words = [word for word in NASTY if word.isascii() and not set(word) & set("'\\!\n")]
    assert len(words) > 8
    assert shell.run(["printf", "<%s>", *words]).stdout == "".join(f"<{word}>" for word in words)


def test_binary_output_is_preserved(shell: SshHost, tmp_path: Path) -> None:
    content = bytes(range(256)) * 1000 + b"\x01"
    (tmp_path / "file").write_bytes(content)
    assert b"".join(shell.stream(["cat", str(tmp_path / "file")])) == content


def test_background_and_attached_commands_see_no_banner(shell: SshHost, tmp_path: Path) -> None:
    with HostLocks.acquire([shell], who="root@here", doing="apply-all", directory=str(tmp_path)):
        assert shell.run(["cat", str(tmp_path / "kbpg.holder")]).stdout.startswith("who root@here\n")
    with run_attached(shell, ["cat"], shown=("psql",), stdin=b"select 1\n") as running:
        assert list(running.output) == [(1, b"select 1\n")]
    assert running.status == 0


def test_interactive_command_has_a_terminal(shell: SshHost) -> None:
    screen = Screen()
    script = 'echo ready; read -r line; echo "<$line>"; exit 3'
    assert run_in_terminal(shell, ["sh", "-c", script], shown=("psql",), terminal=screen) == 3
    assert b"<typed>" in screen.shown


def test_command_killed_by_a_signal_has_no_output(shell: SshHost) -> None:
    output = shell.run(["sh", "-c", "kill -KILL $$"], check=False)
    assert (output.status, output.stdout, output.stderr) == (137, "", "")


def test_long_command_line_works(shell: SshHost) -> None:
    word = shlex.quote("é" * 5000)
    assert shell.run(["sh", "-c", f"printf %s {word}"]).stdout == "é" * 5000
