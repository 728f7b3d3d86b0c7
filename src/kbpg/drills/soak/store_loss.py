"""Soak event: the consensus store loses all its data while one replica is behind."""

from __future__ import annotations

from random import Random

from kbpg.drills.soak.state import Soak
from kbpg.inventory.model import Inventory
from kbpg.services.layout import ETCD, PATRONI, host_paths

_ERASE = f'docker kill {PATRONI} {ETCD}; rm -rf "$1"/* "$2"/data'


def lose_store(soak: Soak, random: Random) -> str:
    """The replica that is behind starts first."""
    ground = soak.ground
    paths = host_paths(ground.context)
    names = ground.context.db_names
    primary = ground.current_primary()
    behind = random.choice([name for name in names if name != primary])
    ground.links.call_on_host(behind, lambda host: host.run(["docker", "kill", PATRONI]))
    soak.clients.await_commits()
    erase = ["sh", "-c", _ERASE, "kbpg-drill", paths.raft_dir, paths.etcd_data_dir]
    for name in names:
        ground.links.call_on_host(name, lambda host: host.run(erase))
    ground.links.call_on_host(behind, lambda host: host.run(["docker", "start", PATRONI]))
    soak.kbpg("apply-all")
    return f"{behind} was behind"


def skip_reason(inventory: Inventory, lab: bool) -> str:
    if "store-loss" not in inventory.store_profile.drills:
        return "kbpg does not manage the consensus store"
    return "" if lab else "an interruption would leave the cluster without a primary"
