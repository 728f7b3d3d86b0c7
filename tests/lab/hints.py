"""Run the commands that kbpg prints, in the directory of the lab's inventory."""

import re
import shlex
import subprocess
import time

from tests.lab.harness import ENVIRONMENT, KBPG


class Terminal:
    """`output` is that of the last command."""

    def __init__(self, lab):
        self._lab = lab
        self._command = ""
        self.output = ""

    def run(self, command, code=0, stdin=""):
        started = time.monotonic()
        ran = subprocess.run(
            [*KBPG, *shlex.split(command)[1:]],
            cwd=self._lab.directory,
            env=ENVIRONMENT,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        self._command = command
        self.output = ran.stdout + ran.stderr
        print(f"$ {command} ({time.monotonic() - started:.0f} s)\n{self.output}", flush=True)
        assert code in (None, ran.returncode), self.output
        return ran.returncode

    def _printed(self, pattern):
        found = re.search(pattern, self.output)
        assert found, f"{pattern} is not in:\n{self.output}"
        return found[0]

    def follow(self, pattern, code=0):
        """Run the command in the last output that matches."""
        self.run(self._printed(pattern), code)

    def follow_in_shell(self, pattern):
        """Like `follow`, for a command other than kbpg."""
        command = ["sh", "-c", self._printed(pattern)]
        subprocess.run(command, cwd=self._lab.directory, stdin=subprocess.DEVNULL, timeout=60, check=True)

    def add(self, pattern, code=0):
        """Repeat the last command with the option in its output that matches."""
        self.run(f"{self._command} {self._printed(pattern)}", code)
