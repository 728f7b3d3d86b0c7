"""Check and install all hooks, and start Patroni."""

from __future__ import annotations

import importlib
import sys
from contextlib import suppress

from patroni.__main__ import main

from kbpg.node.adapter import hooks, leases, raft, rewind
from kbpg.node.clock import SteadyTime

ALL_HOOKS = (*hooks.HOOKS, *raft.HOOKS, *leases.HOOKS, *rewind.HOOKS)
TIMED_MODULES = (
    "patroni.__main__",
    "patroni.api",
    "patroni.dcs.etcd",
    "patroni.dcs.etcd3",
    "patroni.dcs.raft",
    "patroni.ha",
    "patroni.postgresql",
    "patroni.utils",
)
"""They pass readings of the clock to each other. `patroni.dcs` keeps the system clock, for `dcs_last_seen`."""


def find_mismatches() -> list[str]:
    """Describe the hooks whose method has other parameters. A missing method already fails this module's import."""
    return [mismatch for hook in ALL_HOOKS if (mismatch := hook.find_mismatch())]


def _use_steady_clock() -> None:
    steady = SteadyTime()
    for name in TIMED_MODULES:
        with suppress(ImportError):  # only some images have etcd's client
            vars(importlib.import_module(name))["time"] = steady


def run(command: list[str], *, replica_only: bool) -> None:
    _use_steady_clock()
    raft.install()
    leases.HOOKS.install()
    rewind.HOOKS.install()
    hooks.install(replica_only=replica_only)
    sys.argv = command
    main()
