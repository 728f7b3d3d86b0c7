"""A host whose agent is a local process."""

import os
import subprocess
import sys

from kbpg.engine.transport.host import Output

ISOLATED = "-I" if "COVERAGE_PROCESS_START" in os.environ else "-IS"
"""Hosts have only the standard library, but coverage starts from site-packages."""


class LocalHost:
    """With a `launcher`, that script stands for the one in the backup container."""

    name = "db-1"

    def __init__(self, launcher=None):
        self._launcher = launcher

    def run(self, argv, *, stdin, timeout, check):
        if self._launcher:
            words = argv[argv.index("/etc/pgbackrest/backup.py") + 1 :]
            argv = [sys.executable, ISOLATED, self._launcher, *words]
        done = subprocess.run(argv, input=stdin, capture_output=True, check=check)
        return Output(done.returncode, done.stdout.decode(), done.stderr.decode())
