"""A host whose agent is a local process."""

import subprocess
import sys

from kbpg.engine.transport.host import Output


class LocalHost:
    """With a `launcher`, that script stands for the one in the backup container."""

    name = "db-1"

    def __init__(self, launcher=None):
        self._launcher = launcher

    def run(self, argv, *, stdin, timeout, check):
        if self._launcher:
            words = argv[argv.index("/etc/pgbackrest/backup.py") + 1 :]
            argv = [sys.executable, "-I", "-S", self._launcher, *words]
        done = subprocess.run(argv, input=stdin, capture_output=True, check=check)
        return Output(done.returncode, done.stdout.decode(), done.stderr.decode())
