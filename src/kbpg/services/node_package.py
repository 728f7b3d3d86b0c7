"""The package `kbpg.on_host.node` as the one file that is shipped to the db hosts, and the command that runs it."""

from collections.abc import Sequence
from functools import cache
from pathlib import PurePosixPath

from kbpg.common import durable, secret, wal
from kbpg.on_host import checkpointer, log_parsing, node, own_sessions
from kbpg.services.agent_zip import build_agent_zip

NODE_ZIP = "node.zip"
NODE_REVISION = 10
"""A changed package is always installed, but only a new revision restarts Patroni.
tests/unit/services/test_script_revisions.py fails until each edit has been classified."""
GUARD = "guard"
REPLICA_GUARD = "replica_guard"

_MAIN = """\
import os
import sys

# kbpg may replace the file while this process runs. Python would read the new one at the offsets of the old one.
sys.path[0] = f"/proc/self/fd/{os.open(sys.path[0], os.O_RDONLY)}"

from kbpg.on_host.node.main import main

main()
"""


@cache
def node_zip() -> bytes:
    return build_agent_zip(
        node, shared=(checkpointer, durable, log_parsing, own_sessions, secret, wal), main=_MAIN
    )


def patroni_command(*, replica_only: bool) -> tuple[str, ...]:
    run = ("python3", f"/etc/patroni/{NODE_ZIP}")
    guard = REPLICA_GUARD if replica_only else GUARD
    return (*run, "watchdog", *run, guard, "patroni", "/etc/patroni")


def guard_of(command: Sequence[str] | None) -> str | None:
    """Return the guard in a container's command. Earlier kbpg versions ran a script of that name, or no guard."""
    names = (PurePosixPath(word).stem for word in command or ())
    return next((name for name in names if name in (GUARD, REPLICA_GUARD)), None)
