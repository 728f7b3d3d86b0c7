"""Interactive and streaming commands, such as psql and logs. They have no deadline and do not take the lock.

The journal records `shown`, never the user's input.
"""

import contextlib
import math
import shlex
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import paramiko

from kbpg.common.errors import HostError
from kbpg.common.secret import Secret
from kbpg.engine.transport.command import Terminal, encode_for_any_shell
from kbpg.engine.transport.ssh import SshHost
from kbpg.engine.transport.sudo import ECHO_OFF_MARKER, INPUT_MARKER, sudo_command_for_terminal

START_TIMEOUT = 30.0
"""Seconds to wait for the command to start."""


class AttachedCommand:
    """A running command. `status` is its exit status once `output` is exhausted."""

    def __init__(self, output: Iterator[tuple[int, bytes]]) -> None:
        self.output = output
        self.status = -1


@contextlib.contextmanager
def run_attached(
    host: SshHost, argv: Sequence[str], *, shown: Sequence[str], stdin: bytes | Iterable[bytes] | None = None
) -> Iterator[AttachedCommand]:
    """Run `argv` as root on `host`. If `stdin` is None, standard input stays open, so EOF tells the command to exit.

    `output` yields (1 or 2, bytes). The command's input and output are closed when the block exits. Raises
    `ConnectionLost` and `HostError`.
    """
    link = host._link
    with (
        link.record_in_journal(shown) as record,
        link.open_command_session(argv, START_TIMEOUT, lambda: shlex.join(shown)) as session,
    ):
        record.session = session
        session.deadline = math.inf
        if stdin is not None:
            session.send_stdin_and_eof(stdin)
        running = AttachedCommand(iter(()))

        def output() -> Iterator[tuple[int, bytes]]:
            yield from session.iter_output()
            running.status = record.status = session.wait_for_exit_status()

        running.output = output()
        yield running


def run_in_terminal(host: SshHost, argv: Sequence[str], *, shown: Sequence[str], terminal: Terminal) -> int:
    """Run `argv` as root on `host` in a pseudo-terminal connected to `terminal`, and return its exit status.

    Raises `ConnectionLost` if the connection closes before the command exits, and `HostError`.
    """
    link = host._link
    password = link.sudo.password
    line = encode_for_any_shell(
        sudo_command_for_terminal(argv) if password else shlex.join((*link.sudo.words, *argv))
    )
    with link.record_in_journal(shown) as record:
        try:
            channel = link.transport.open_session(timeout=START_TIMEOUT)
            with contextlib.closing(channel):
                columns, rows = terminal.size()
                channel.get_pty(terminal.term_type, columns, rows)
                channel.exec_command(line)
                if password:
                    _send_sudo_password(channel, host, password)
                terminal.relay_to_channel(channel, link)
                if not channel.exit_status_ready() or channel.exit_status < 0:
                    raise link.connection_lost_error(shlex.join(shown))
                record.status = int(channel.exit_status)
        except (paramiko.SSHException, EOFError) as exc:
            if not link.alive:
                raise link.connection_lost_error(shlex.join(shown)) from exc
            raise HostError(host.name, f"could not allocate a terminal over SSH: {exc}") from exc
        return int(record.status)


def _send_sudo_password(channel: Any, host: SshHost, password: Secret) -> None:
    """Send the password to sudo, following the protocol of `sudo_command_for_terminal`. Raises `HostError`."""
    channel.settimeout(START_TIMEOUT)
    unread = b""
    for marker, answer in ((ECHO_OFF_MARKER, password.reveal()), (INPUT_MARKER, INPUT_MARKER)):
        marker_line = f"{marker}\r\n".encode()
        while marker_line not in unread:
            try:
                data = channel.recv(1 << 15)
            except TimeoutError:
                data = b""
            if not data:
                output = host._link.journal.mask(unread.decode(errors="replace"))
                raise HostError(host.name, "sudo did not start the command", detail=output.split("\r\n"))
            unread += data
        unread = unread.partition(marker_line)[2]  # both markers arrive together if sudo needs no password
        channel.sendall(f"{answer}\n".encode())
    channel.settimeout(None)
