"""Run `node.zip verify` at intervals, and store its output for `kbpg status`."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import suppress

from kbpg.on_host.node.adapter.node import Node
from kbpg.on_host.node.threads import repeat

INTERVAL = 300.0
TIMEOUT = 60.0
COMMAND = ("nice", sys.executable, "/etc/patroni/node.zip", "verify", "/etc/patroni")


def start(node: Node) -> None:
    def verify() -> None:
        time.sleep(INTERVAL)  # first, because a node that starts has more urgent work
        if node.postgres.is_running:
            store_results(node)

    repeat(0.0, verify)


def store_results(node: Node) -> None:
    """If this fails, the stored results expire, and kbpg runs the probes itself."""
    file = node.postgres.data_directory.with_name(".verified")
    started = time.time()
    with suppress(OSError, subprocess.SubprocessError):
        argv = [*COMMAND, *node.settings.other_db_hosts]
        file.write_bytes(subprocess.run(argv, capture_output=True, timeout=TIMEOUT, check=True).stdout)
        os.utime(file, (started, started))
