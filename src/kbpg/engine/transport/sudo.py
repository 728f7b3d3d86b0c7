"""Run commands as root: directly for a root login, otherwise through sudo, with a password if sudo needs one.

The password is sent to `sudo -S` on standard input, ahead of the command's own input, and never appears in an
argument, the environment or a file. With `-k`, sudo ignores cached credentials, so every command needs the password.
If sudo does not read it after all, the command must not receive it: PostgreSQL would log it. So sudo always starts a
shell that discards all lines up to a marker and then runs the command (`command.command_line_with_markers`).
"""

import re
import shlex
from collections.abc import Sequence

from kbpg.common.errors import AccessDenied
from kbpg.common.prompts import SUDO_PASSWORD_VARIABLE, Prompter, SudoPasswords
from kbpg.common.secret import Secret
from kbpg.engine.transport.command import WRONG_PASSWORD, SshConnection, Sudo
from kbpg.engine.transport.settings import Target

SUDO_WITHOUT_PASSWORD = ("sudo", "-n", "--")
SUDO_WITH_PASSWORD = ("sudo", "-S", "-k", "-p", "", "--")
INPUT_MARKER = "kbpg: input begins"
"""In a terminal, the line after which the command's own input begins."""
ECHO_OFF_MARKER = "kbpg: a password may come"
"""Printed in a terminal once echo has been turned off."""
_SKIP_TO_MARKER_IN_TERMINAL = (
    'echo "$0"; while IFS= read -r line; do [ "$line" = "$0" ] && stty echo && exec "$@"; done'
)
MAX_PASSWORD_PROMPTS = 3
"""Number of times that the user is prompted for the password."""
_SUDO_TIMEOUT = 15.0
"""Seconds to wait for sudo's response. PAM delays a wrong password by 2 or 3 s."""
_PASSWORD_REQUIRED = re.compile("password|authentication", re.IGNORECASE)
"""Matches the message of `sudo -n` when a password is needed. sudo-rs says "authentication"."""


def sudo_command_for_terminal(argv: Sequence[str]) -> str:
    """Return a command line that runs `argv` through sudo in a terminal, without echoing the password.

    It prints `ECHO_OFF_MARKER` and expects the password. Then it prints `INPUT_MARKER` and expects the same line
    back, because sudo discards pending terminal input after reading the password. The command then takes over.
    """
    command = shlex.join((*SUDO_WITH_PASSWORD, "sh", "-c", _SKIP_TO_MARKER_IN_TERMINAL, INPUT_MARKER, *argv))
    return f"stty -echo && echo {shlex.quote(ECHO_OFF_MARKER)} && LC_ALL=C.UTF-8 exec {command}"


def detect_sudo_method(
    link: SshConnection,
    target: Target,
    *,
    passwords: SudoPasswords | None = None,
    prompter: Prompter | None = None,
) -> Sudo:
    """Determine how to run commands as root on a host: directly or through sudo.

    With `sudo: false` in the inventory, they run directly. If sudo needs a password, this tries the one that another
    host accepted for this user, then the one in the environment, then prompts up to three times through `prompter`.
    Raises `AccessDenied`.
    """
    if target.user == "root":
        return Sudo()
    line = "id -u; LC_ALL=C.UTF-8 sudo -n -- id -u 2>&1" if target.sudo else "id -u"
    answers = _run_for_output_lines(link, line, b"", target.connect_timeout)
    if answers[0] == "0" or not target.sudo:
        return Sudo()
    # There may be other lines: sudo prints a warning and continues if it cannot resolve the host's own name.
    if "0" in answers[1:]:
        return Sudo(SUDO_WITHOUT_PASSWORD)
    messages = [line for line in answers[1:] if line.strip()]
    if passwords is None or not _PASSWORD_REQUIRED.search("\n".join(messages)):
        raise _sudo_denied_error(link, target, messages)
    password = _find_sudo_password(link, target, passwords, prompter, messages)
    return Sudo(SUDO_WITH_PASSWORD, password)


def _find_sudo_password(
    link: SshConnection,
    target: Target,
    passwords: SudoPasswords,
    prompter: Prompter | None,
    messages: list[str],
) -> Secret:
    tried = passwords.accepted_password(target.user)
    if tried and _sudo_accepts_password(link, target, tried):
        return tried
    with passwords.turn:
        # Another host's thread may have prompted in the meantime
        known = passwords.accepted_password(target.user)
        if known and known != tried and _sudo_accepts_password(link, target, known):
            return known
        if passwords.given:
            if _sudo_accepts_password(link, target, passwords.given):
                passwords.remember_accepted(target.user, passwords.given)
                return passwords.given
            passwords.given = None
            passwords.settled = True
            messages = [f"sudo rejected the password in {SUDO_PASSWORD_VARIABLE}"]
        if prompter is None or passwords.settled:
            raise _sudo_denied_error(link, target, messages)
        return _prompt_for_password(link, target, passwords, prompter)


def _prompt_for_password(
    link: SshConnection, target: Target, passwords: SudoPasswords, prompter: Prompter
) -> Secret:
    other = "different " if passwords.accepted_password(target.user) else ""
    question = f"sudo on {link.name} needs a {other}password for {target.user} (not echoed, not saved):"
    for _ in range(MAX_PASSWORD_PROMPTS):
        password = prompter.secret(question)
        if not password:
            break
        passwords.register_for_masking(password)
        if _sudo_accepts_password(link, target, password):
            passwords.remember_accepted(target.user, password)
            return password
        question = f"sudo on {link.name} rejected that password. Password for {target.user}:"
    passwords.settled = True
    raise _sudo_denied_error(link, target, ["no valid sudo password was entered"])


def _sudo_accepts_password(link: SshConnection, target: Target, password: Secret) -> bool:
    """Return whether sudo accepts `password`. Raises `AccessDenied` if it does but still denies access.

    The password is sent alone, without the shell that discards it. sudo's second attempt then reads EOF, so a wrong
    password counts as one failed login instead of three.
    """
    line = f"LC_ALL=C.UTF-8 {shlex.join((*SUDO_WITH_PASSWORD, 'id', '-u'))} 2>&1"
    answers = _run_for_output_lines(
        link, line, f"{password.reveal()}\n".encode(), max(target.connect_timeout, _SUDO_TIMEOUT)
    )
    if "0" in answers:
        return True
    messages = [link.journal.mask(line) for line in answers if line.strip()]
    if not messages or WRONG_PASSWORD.search("\n".join(messages)):
        return False
    raise AccessDenied(
        link.name,
        f"user {target.user} is not allowed to run commands as root with sudo, although the password is correct",
        detail=messages,
        hint=f"add `{target.user} ALL=(ALL) ALL` with visudo, or set `ssh.user: root`",
    )


def _run_for_output_lines(link: SshConnection, line: str, stdin: bytes, timeout: float) -> list[str]:
    output = bytearray()
    with link.open_command_session(("sh", "-c", line), timeout, lambda: line) as session:
        session.send_stdin_and_eof(stdin)
        for _, data in session.iter_output():
            output += data
    return output.decode(errors="replace").split("\n")


def _sudo_denied_error(link: SshConnection, target: Target, messages: list[str]) -> AccessDenied:
    return AccessDenied(
        link.name,
        f"user {target.user} is not allowed to run commands as root with sudo without a password",
        detail=messages,
        hint=f"add `{target.user} ALL=(ALL) NOPASSWD: ALL` with visudo, or set `ssh.user: root`; in a terminal kbpg "
        f"prompts for the password, otherwise set {SUDO_PASSWORD_VARIABLE}",
    )
