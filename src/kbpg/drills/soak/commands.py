"""Run kbpg's commands as subprocesses, as a user would. Each takes the host lock itself."""

import json
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from tempfile import TemporaryFile
from typing import Any

from kbpg.common.errors import Exit, KbpgError, Refused
from kbpg.common.prompts import SUDO_PASSWORD_VARIABLE, subprocess_environment
from kbpg.engine.options import Options
from kbpg.inventory.model import Inventory

PROGRAM = (sys.executable, "-P", "-m", "kbpg")
TIMEOUT = 900.0
"""Seconds for a command; the cluster holds almost no data."""
INTERRUPT_TIMEOUT = 30.0
"""Seconds for an interrupted command to clean up."""


class Incomplete(KbpgError):
    """A command printed its result, and exited with code 1 because that lists problems."""


class Commands:
    """Runs commands with the global options of this one. With `--verbose`, `log` receives their standard error."""

    def __init__(self, options: Options, inventory: Inventory, log: Callable[[str], None]) -> None:
        self._log = log if options.verbose else lambda line: None
        self._argv = [*PROGRAM, "--inventory", str(options.inventory_path), "--json", "--yes"]
        self._argv += ["--verbose"] * options.verbose
        if options.accept_new_host_keys:
            self._argv.append("--accept-new-host-keys")
        self._environment = subprocess_environment()
        user = inventory.ssh_settings_for(inventory.db[0]).user or ""
        if password := options.passwords.given or options.passwords.accepted_password(user):
            self._environment[SUDO_PASSWORD_VARIABLE] = password.reveal()

    def __call__(self, *words: str) -> Any:
        """Run a command and return its JSON output.

        If it exits with code 1, raises `Incomplete` after a result, and `Refused` after only an ordinary error
        message. Raises `KbpgError` for any other failure.
        """
        code, output, errors = self._execute(words)
        command = shlex.join(("kbpg", *words))
        lines = errors.splitlines()
        if code == Exit.OK:
            for line in lines:
                self._log(line)
            try:
                return json.loads(output)
            except ValueError:
                raise KbpgError(
                    f"`{command}` printed no JSON", detail=[*lines, *output.splitlines()]
                ) from None
        if code is None:
            raise KbpgError(f"`{command}` timed out after {TIMEOUT:g} s", detail=lines)
        ordinary = any(
            line.startswith("error: ") and not line.startswith("error: unexpected ") for line in lines
        )
        kind = KbpgError
        if code == Exit.FAILED and output:
            kind = Incomplete
        elif code == Exit.FAILED and ordinary:
            kind = Refused
        raise kind(f"`{command}` exited with code {code}", detail=[*lines, *output.splitlines()])

    def _execute(self, words: Sequence[str]) -> tuple[int | None, str, str]:
        # With files instead of pipes, the command can finish if this process is killed
        with TemporaryFile("w+", errors="replace") as output, TemporaryFile("w+", errors="replace") as errors:
            process = subprocess.Popen(
                [*self._argv, *words],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                env=self._environment,
                start_new_session=True,  # Ctrl-C reaches it only once, from here
            )
            try:
                code = process.wait(TIMEOUT)
            except subprocess.TimeoutExpired:
                code = None
            finally:
                _interrupt(process)
            output.seek(0)
            errors.seek(0)
            return code, output.read(), errors.read()


def _interrupt(process: subprocess.Popen[bytes]) -> None:
    """Stop the process if it is still running."""
    process.send_signal(signal.SIGINT)
    with suppress(subprocess.TimeoutExpired):
        process.wait(INTERRUPT_TIMEOUT)
    process.kill()
    process.wait()
