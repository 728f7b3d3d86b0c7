"""How commands become root's: at no cost for a root login, by sudo for others, with a password where that wants one.

The password goes to `sudo -S` on standard input, before what the command is to read: never into an argument, an
environment or a file. With `-k`, sudo uses nothing that it remembers, so each command needs it. Should sudo take none
all the same, the command must not read it for its own: PostgreSQL would log it. So what sudo starts is always a shell
that drops all lines up to a known one, and then runs the command (`command.marked_line`).
"""

from __future__ import annotations

import contextlib
import math
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from kbpg.ask import SUDO_PASSWORD_VARIABLE, Asking, SudoPasswords
from kbpg.errors import AccessDenied, HostError
from kbpg.hosts.command import WRONG_PASSWORD, Link, Sudo, for_any_shell
from kbpg.hosts.settings import Target
from kbpg.secret import Secret

if TYPE_CHECKING:
    from kbpg.hosts.command import Terminal
    from kbpg.hosts.ssh import SshHost


FREE = ("sudo", "-n", "--")
WITH_PASSWORD = ("sudo", "-S", "-k", "-p", "", "--")
BEGIN = "kbpg: input begins"
"""The line after which a command's own input begins, at a terminal."""
SILENT = "kbpg: a password may come"
"""What a terminal shows once it no longer shows what is typed."""
_DROP_AT_TERMINAL = (
    'echo "$0"; while IFS= read -r line; do [ "$line" = "$0" ] && stty echo && exec "$@"; done'
)
TRIES = 3
"""How often somebody may mistype."""
_ANSWER = 15.0
"""Seconds for sudo's answer: PAM makes a wrong password wait for 2 or 3."""
_ASKS = re.compile("password|authentication", re.IGNORECASE)
"""What `sudo -n` says where a password may help; that of sudo-rs speaks of authentication."""


def at_terminal(argv: Sequence[str]) -> str:
    """Return the line that runs `argv` with a password in a terminal, which must not show that.

    It prints `SILENT`, wants the password; it prints `BEGIN`, wants the same line: sudo, having read the password,
    throws away what a terminal holds besides. Then the terminal is the command's.
    """
    command = shlex.join((*WITH_PASSWORD, "sh", "-c", _DROP_AT_TERMINAL, BEGIN, *argv))
    return f"stty -echo && echo {shlex.quote(SILENT)} && LC_ALL=C.UTF-8 exec {command}"


def way_to_root(
    link: Link, target: Target, *, passwords: SudoPasswords | None = None, asking: Asking | None = None
) -> Sudo:
    """Return how commands run as root on a host: as they are, or by sudo.

    As they are too when the inventory says `sudo: false`. A password that sudo wants is the one that another host
    took from this user, the environment's, or `asking` is asked for it; three times at most. Raises `AccessDenied`.
    """
    if target.user == "root":
        return Sudo()
    line = "id -u; LC_ALL=C.UTF-8 sudo -n -- id -u 2>&1" if target.sudo else "id -u"
    answers = _answers(link, line, b"", target.connect_timeout)
    if answers[0] == "0" or not target.sudo:
        return Sudo()
    # Not only: sudo also complains, and goes on, when the host's own name cannot be resolved.
    if "0" in answers[1:]:
        return Sudo(FREE)
    said = [line for line in answers[1:] if line.strip()]
    if passwords is None or not _ASKS.search("\n".join(said)):
        raise _refused(link, target, said)
    password = _password(link, target, passwords, asking, said)
    return Sudo(WITH_PASSWORD, password)


def _password(
    link: Link, target: Target, passwords: SudoPasswords, asking: Asking | None, said: list[str]
) -> Secret:
    """Return the password that sudo takes."""
    tried = passwords.of(target.user)
    if tried and _takes(link, target, tried):
        return tried
    with passwords.turn:
        # Another host's thread may have asked meanwhile
        known = passwords.of(target.user)
        if known and known != tried and _takes(link, target, known):
            return known
        if passwords.given:
            if _takes(link, target, passwords.given):
                passwords.taken(target.user, passwords.given)
                return passwords.given
            passwords.given, passwords.settled = None, True
            said = [f"sudo does not take the password in {SUDO_PASSWORD_VARIABLE}"]
        if asking is None or passwords.settled:
            raise _refused(link, target, said)
        return _asked(link, target, passwords, asking)


def _asked(link: Link, target: Target, passwords: SudoPasswords, asking: Asking) -> Secret:
    other = "another " if passwords.of(target.user) else ""
    question = f"sudo on {link.name} wants {other}password of {target.user} (not shown, not kept):"
    for _ in range(TRIES):
        password = asking.secret(question)
        if not password:
            break
        passwords.told(password)
        if _takes(link, target, password):
            passwords.taken(target.user, password)
            return password
        question = f"sudo on {link.name} did not take that, the password of {target.user}:"
    passwords.settled = True
    raise _refused(link, target, ["sudo was given no password that it takes"])


def _takes(link: Link, target: Target, password: Secret) -> bool:
    """Return whether sudo takes `password`. Raises `AccessDenied` where it does and refuses nevertheless.

    Sent alone, and without what drops it: the end of the input is sudo's second try, so a wrong password is one
    failure of the account and not three.
    """
    line = f"LC_ALL=C.UTF-8 {shlex.join((*WITH_PASSWORD, 'id', '-u'))} 2>&1"
    answers = _answers(link, line, f"{password.reveal()}\n".encode(), max(target.connect_timeout, _ANSWER))
    if "0" in answers:
        return True
    said = [link.journal.mask(line) for line in answers if line.strip()]
    if not said or WRONG_PASSWORD.search("\n".join(said)):
        return False
    raise AccessDenied(
        link.name,
        f"{target.user} may not become root, even with the right password",
        detail=said,
        hint=f"with visudo add `{target.user} ALL=(ALL) ALL`, or set `ssh.user: root`",
    )


def _answers(link: Link, line: str, stdin: bytes, timeout: float) -> list[str]:
    """Return the lines that the sh command `line` prints."""
    output = bytearray()
    with link.session(("sh", "-c", line), timeout, lambda: line) as session:
        session.feed(stdin)
        for _, data in session.output():
            output += data
    return output.decode(errors="replace").split("\n")


def _refused(link: Link, target: Target, said: list[str]) -> AccessDenied:
    return AccessDenied(
        link.name,
        f"{target.user} may not become root without a password",
        detail=said,
        hint=f"with visudo add `{target.user} ALL=(ALL) NOPASSWD: ALL`, or set `ssh.user: root`; at a terminal kbpg "
        f"asks for the password, elsewhere {SUDO_PASSWORD_VARIABLE} may hold it",
    )


# --- A command that a person is attached to: it has no deadline, and its output comes as it is written ---
# It changes nothing on its own account, so it is not under the lock. The journal gets `shown`, not what was typed.


START_TIMEOUT = 30.0
"""Seconds until the command is started."""


class Attached:
    """A running command; `status` is its exit status once `output` has ended."""

    def __init__(self, output: Iterator[tuple[int, bytes]]) -> None:
        self.output = output
        self.status = -1


@contextlib.contextmanager
def attached(
    host: SshHost, argv: Sequence[str], *, shown: Sequence[str], stdin: bytes | Iterable[bytes] | None = None
) -> Iterator[Attached]:
    """Run `argv` as root on `host`; `stdin` None keeps its standard input open, so its end means: let go.

    `output` yields (1 or 2, bytes). At the end of the context the command loses its input and its output.
    Raises `ConnectionLost`, `HostError`.
    """
    link = host._link
    with (
        link.recorded(shown) as record,
        link.session(argv, START_TIMEOUT, lambda: shlex.join(shown)) as session,
    ):
        record.session = session
        session.expire_at(math.inf)
        if stdin is not None:
            session.feed(stdin)
        running = Attached(iter(()))

        def output() -> Iterator[tuple[int, bytes]]:
            yield from session.output()
            running.status = record.status = session.status()

        running.output = output()
        yield running


def interact(host: SshHost, argv: Sequence[str], *, shown: Sequence[str], terminal: Terminal) -> int:
    """Run `argv` as root on `host` in a terminal of its own, joined to `terminal`; return its exit status.

    Raises `ConnectionLost` when the connection ends before the command does, `HostError`.
    """
    import paramiko

    link = host._link
    password = link.sudo.password
    line = for_any_shell(at_terminal(argv) if password else shlex.join((*link.sudo.words, *argv)))
    with link.recorded(shown) as record:
        try:
            channel = link.transport.open_session(timeout=START_TIMEOUT)
            with contextlib.closing(channel):
                columns, rows = terminal.size()
                channel.get_pty(terminal.kind, columns, rows)
                channel.exec_command(line)
                if password:
                    _let_in(channel, host, password)
                terminal.join(channel, link)
                if not channel.exit_status_ready() or channel.exit_status < 0:
                    raise link.lost(shlex.join(shown))
                record.status = int(channel.exit_status)
        except (paramiko.SSHException, EOFError) as exc:
            if not link.alive:
                raise link.lost(shlex.join(shown)) from exc
            raise HostError(host.name, f"sshd gives no terminal: {exc}") from exc
        return int(record.status)


def _let_in(channel: Any, host: SshHost, password: Secret) -> None:
    """Give sudo its password, as `at_terminal` wants it. Raises `HostError`."""
    channel.settimeout(START_TIMEOUT)
    for wanted, answer in ((SILENT, password.reveal()), (BEGIN, BEGIN)):
        shown = bytearray()
        while f"{wanted}\r\n".encode() not in shown:
            try:
                data = channel.recv(1 << 15)
            except TimeoutError:
                data = b""
            if not data:
                said = host._link.journal.mask(shown.decode(errors="replace"))
                raise HostError(host.name, "sudo did not start the command", detail=said.split("\r\n"))
            shown += data
        channel.sendall(f"{answer}\n".encode())
    channel.settimeout(None)
