"""What follows from the key `consensus` alone. For the interface to a running store, see `services/consensus.py`."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from kbpg.inventory.external_etcd import EXTERNAL_ETCD

ETCD_ELECTION_SECONDS = 3.5
"""Up to two election timeouts to notice and elect, one that etcd adds to every lease, and its expiry interval."""
RAFT_PATCHES = ("raft-reconnect.patch", "raft-resent-entries.patch")
EARLY_FAILSAFE = ("etcd-failsafe.patch",)
ETCD_CLIENT = ("python-etcd==0.4.5", "dnspython==2.9.2")


class NewConsensus(StrEnum):
    """The stores that a generated inventory can have."""

    ETCD = "etcd"
    RAFT = "raft"


@dataclass(frozen=True)
class StoreProfile:
    title: str
    ports: Mapping[str, str]
    """The keys under `ports` on which it listens on the db hosts, with their purpose."""
    client_packages: tuple[str, ...] = ()
    """What Patroni's image needs in addition."""
    lock_extension: float = 0.0
    """Seconds by which the leader lock may outlast `ttl`, if the store's own leader is lost with the primary."""
    alerts: tuple[str, ...] = ()
    drills: tuple[str, ...] = ()
    """The alerts, and the drills and soak events, that apply to this store but not to every one."""
    patches: tuple[str, ...] = ()
    """The patches to Patroni that it always needs."""
    failsafe_patches: tuple[str, ...] = ()
    """Those that it needs if the watchdog would fence a primary before failsafe mode begins."""


STORE_PROFILES: Mapping[str, StoreProfile] = {
    "raft": StoreProfile(
        "Raft", {"raft": "Raft"}, drills=("raft-member-loss", "store-loss"), patches=RAFT_PATCHES
    ),
    "etcd": StoreProfile(
        "etcd",
        {"etcd": "etcd", "etcd_peer": "etcd's peers"},
        ETCD_CLIENT,
        ETCD_ELECTION_SECONDS,
        alerts=("EtcdUnreachable",),
        drills=("store-loss",),
        failsafe_patches=EARLY_FAILSAFE,
    ),
    EXTERNAL_ETCD: StoreProfile(
        "etcd", {}, ETCD_CLIENT, alerts=("EtcdUnreachable",), failsafe_patches=EARLY_FAILSAFE
    ),
}
