"""Rules for the hosts' roles and zones."""

from collections.abc import Iterator

from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.registry import Violation, rule

CLUSTER_WIDE_PARAMETERS = frozenset(
    {
        *("max_wal_senders", "max_replication_slots", "max_worker_processes", "max_locks_per_transaction"),
        *("max_prepared_transactions", "track_commit_timestamp", "wal_level", "wal_keep_size"),
        *("archive_mode", "archive_command", "archive_library", "shared_preload_libraries"),
    }
)
"""Patroni ignores most of these in a node's own file; backups and extensions need the others on every node."""


@rule("db")
def check_replica_settings(inventory: Inventory) -> Iterator[Violation]:
    for index, host in enumerate(inventory.db):
        for key in ("memory", "parameters"):
            if host.is_voter and getattr(host, key):
                yield (
                    ("db", index, key),
                    f"requires replica_only: true; hosts that can become the primary share postgresql.{key}",
                )
        for name in host.parameters.keys() & CLUSTER_WIDE_PARAMETERS:
            yield ("db", index, "parameters", name), "must be the same on all nodes"
        if not host.delay:
            continue
        if host.replica_only is False:
            yield (
                ("db", index, "replica_only"),
                "a delayed replica never becomes the primary: remove this key",
            )
        if host.reads:
            yield ("db", index, "reads"), "a delayed replica would serve outdated data: remove this key"
        if "hot_standby_feedback" in host.parameters:
            yield (
                ("db", index, "parameters", "hot_standby_feedback"),
                "is always off on a delayed replica, which would otherwise delay vacuum on the primary",
            )


@rule("db", "haproxy.read_fallback")
def check_read_port_has_a_replica(inventory: Inventory) -> Iterator[Violation]:
    if (
        inventory.haproxy.read_fallback == "none"
        and len(inventory.db) > 1
        and not inventory.topology.has_read_replica
    ):
        yield (
            ("haproxy", "read_fallback"),
            "none needs a replica that serves reads, whichever host is the primary",
        )


@rule("db", "proxies")
def check_zones(inventory: Inventory) -> Iterator[Violation]:
    """Either every host has a zone, or none. A combined host has it under `db`."""
    if not any(host.zone for host in (*inventory.db, *inventory.proxies)):
        return
    for key, hosts in (("db", inventory.db), ("proxies", inventory.proxies)):
        for index, host in enumerate(hosts):
            if key == "proxies" and inventory.is_db(host.name):
                if host.zone not in (None, inventory.host(host.name).zone):
                    yield (key, index, "zone"), f"set this under db, where {host.name} is listed too"
            elif not host.zone:
                yield (key, index, "zone"), "missing: other hosts have a zone, so every host needs one"
