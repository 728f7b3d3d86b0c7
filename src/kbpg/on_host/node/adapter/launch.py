"""Check all hooks, install those that the node needs, and start Patroni."""

from __future__ import annotations

import importlib
import sys
from contextlib import suppress

from patroni.__main__ import main

from kbpg.on_host.node.adapter import (
    etcd_client,
    hooks,
    leases,
    raft,
    replica,
    rewind,
    sessions,
    site,
    slots,
    strict,
)
from kbpg.on_host.node.adapter.features import Feature, Features
from kbpg.on_host.node.adapter.patching import Hook
from kbpg.on_host.node.adapter.release import IS_BEFORE_5
from kbpg.on_host.node.adapter.settings import Settings
from kbpg.on_host.node.clock import SteadyTime

DEFAULT_HOOKS = (*hooks.HOOKS, *rewind.HOOKS)
FEATURE_HOOKS = (*raft.HOOKS, *leases.HOOKS, *site.HOOKS, *strict.HOOKS, *slots.HOOKS, *replica.HOOKS)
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


def all_hooks() -> tuple[Hook, ...]:
    return (*DEFAULT_HOOKS, *etcd_client.load_hooks(), *FEATURE_HOOKS)


def find_mismatches() -> list[str]:
    """Describe the hooks whose method has other parameters. A missing method raises `AttributeError`."""
    return [mismatch for hook in all_hooks() if (mismatch := hook.find_mismatch())]


def _use_steady_clock() -> None:
    steady = SteadyTime()
    for name in TIMED_MODULES:
        with suppress(ImportError):  # only some images have etcd's client
            vars(importlib.import_module(name))["time"] = steady


def _install_raft_hooks() -> None:
    raft.install()
    leases.HOOKS.install()


def install_hooks(settings: Settings, *, replica_only: bool) -> None:
    features = Features(
        [
            Feature("raft", lambda each: each.uses_raft, _install_raft_hooks),
            Feature("site", lambda each: each.other_site is not None, site.HOOKS.install),
            Feature("strict", lambda each: IS_BEFORE_5 and each.is_strict, strict.HOOKS.install),
            Feature("logical-slots", lambda each: each.allows_logical_slots, slots.HOOKS.install),
            Feature("replica-only", lambda _: replica_only, replica.HOOKS.install),
        ]
    )
    features.install_enabled(settings)
    if etcd_client.is_installed():
        etcd_client.load_hooks().install()
    rewind.HOOKS.install()
    hooks.install(features, replica_only=replica_only)


def run(command: list[str], *, replica_only: bool) -> None:
    if IS_BEFORE_5:
        _use_steady_clock()
    sessions.install()
    install_hooks(Settings.read(command[-1]), replica_only=replica_only)
    sys.argv = command
    main()
