"""What the inventories of two sites must have in common, and what each must not use."""

import os
from collections.abc import Iterator
from operator import attrgetter

from kbpg.common.errors import KbpgError
from kbpg.common.secret import MASK, should_mask_setting_value
from kbpg.inventory.document import format_value, version_tuple
from kbpg.inventory.model import Inventory
from kbpg.inventory.pools import pool_sizes, pooled_connections
from kbpg.inventory.rules.maintenance import check_windows_of_sites
from kbpg.inventory.rules.registry import Violation
from kbpg.inventory.site import BEHAVIOR_KEYS, SHARED_KEYS, is_common_key
from kbpg.inventory.types import METRICS_ROLE


def find_unsupported_settings(inventory: Inventory) -> Iterator[Violation]:
    if inventory.tls.mode != "require":
        yield ("tls",), "two sites need tls: require"
    if version_tuple(inventory.versions.patroni) < (4, 1):
        yield ("versions", "patroni"), "two sites need Patroni 4.1 or newer"
    if inventory.repository_host:
        yield (
            ("backup", "repositories"),
            "type host is lost with its site: use storage that both sites can reach",
        )
    if str(inventory.postgresql.parameters.get("max_slot_wal_keep_size", "")).startswith("-"):
        key = ("postgresql", "parameters", "max_slot_wal_keep_size")
        yield key, "without a limit, a standby that is down fills the source's disk"


def find_pairing_errors(own: Inventory, peer: Inventory) -> Iterator[Violation]:
    """Yield the reasons why `peer` cannot be taken for the other site of `own`."""
    back = peer.resolve_path(peer.site.peer) if peer.site else None
    if os.path.realpath(own.directory) == os.path.realpath(peer.directory):
        yield ("site", "peer"), "each site's inventory needs a directory of its own"
        return
    if not back or os.path.realpath(back) != os.path.realpath(own.path):
        yield ("site", "peer"), f"site.peer in {peer.path} must name this file"
    if own.site and peer.site and own.site.name == peer.site.name:
        yield ("site", "name"), f"is also the name in {peer.path}"
    if used := sorted(_host_identities(own) & _host_identities(peer)):
        yield ("site", "peer"), f"both sites have {', '.join(used)}: host names and addresses must differ"
    if _external_store(own) & _external_store(peer):
        yield ("external_etcd",), f"is also used by {peer.path}: each site needs its own consensus store"


def find_mismatches(own: Inventory, peer: Inventory) -> Iterator[Violation]:
    theirs = _shared_settings(peer)
    for key, value in _shared_settings(own).items():
        if value != theirs[key]:
            yield tuple(key.split(".")), f"must be the same as in {peer.path}"
    yield from check_windows_of_sites(own, peer)
    if _heartbeat_file(own) and _heartbeat_file(own) == _heartbeat_file(peer):
        yield ("monitoring", "heartbeat"), f"is also used by {peer.path}: each site needs its own URL"


def _heartbeat_file(inventory: Inventory) -> str | None:
    name = inventory.monitoring.heartbeat if inventory.monitoring else None
    return os.path.realpath(inventory.resolve_path(name)) if name else None


def describe_differences(inventory: Inventory) -> list[str]:
    """Return the settings that differ between the sites, and so would change at a site switchover."""
    peer = inventory.peer
    if not (inventory.site and peer and peer.site) or inventory.peer_is_missing:
        return []
    own, theirs = _behavior_settings(inventory), _behavior_settings(peer)
    lines = []
    for key in {**own, **theirs}:
        if _comparable(own.get(key)) != _comparable(theirs.get(key)):
            here, there = (_format_setting(key, each.get(key)) for each in (own, theirs))
            lines.append(f"{key}: {here} at site {inventory.site.name}, {there} at site {peer.site.name}")
    return lines


def differences_warning(inventory: Inventory) -> KbpgError | None:
    lines = describe_differences(inventory)
    return KbpgError("these settings would change at a site switchover", detail=lines) if lines else None


def _behavior_settings(inventory: Inventory) -> dict[str, object]:
    found: dict[str, object] = {key: attrgetter(key)(inventory) for key in BEHAVIOR_KEYS}
    if not inventory.has_failover:
        found["cluster.synchronous"] = "off"
    for name, value in inventory.postgresql.parameters.items():
        if is_common_key(("postgresql", "parameters", name)):
            found[f"postgresql.parameters.{name.lower()}"] = value
    return found


def _comparable(value: object) -> str:
    """PostgreSQL reads 10 and "10" alike, and so `true` and `on`."""
    text = str(value)
    return {"true": "on", "false": "off"}.get(text.lower(), text)


def _format_setting(key: str, value: object) -> str:
    if value is None:
        return "not set"
    if isinstance(value, tuple):
        return f"[{', '.join(str(getattr(each, 'name', each)) for each in value)}]"
    name = key.partition("postgresql.parameters.")[2]
    return MASK if should_mask_setting_value(name, str(value)) else format_value(value)


def _shared_settings(inventory: Inventory) -> dict[str, object]:
    backup, certificates = inventory.backup, inventory.user_certificates_path
    return {
        **{key: attrgetter(key)(inventory) for key in SHARED_KEYS},
        "databases": _effective_databases(inventory),
        "credentials": os.path.realpath(inventory.credentials_path),
        "tls.certificates": certificates and os.path.realpath(certificates),
        "roles": [role for role in inventory.roles if role.name != METRICS_ROLE],
        "monitoring": inventory.monitoring is not None,
        "query_history": inventory.query_history is not None,
        "backup": backup and backup.model_dump(exclude={"repositories": {"__all__": {"key", "ca"}}}),
    }


def _effective_databases(inventory: Inventory) -> dict[str, object]:
    """One site may spell out a `pool_size` that the other gets by default."""
    return {
        "entries": [each.model_copy(update={"pool_size": None}) for each in inventory.databases],
        "pools": pool_sizes(inventory),
        "connections": pooled_connections(inventory),
    }


def _host_identities(inventory: Inventory) -> set[str]:
    return {text.lower() for host in inventory.hosts for text in (host.name, host.address)}


def _external_store(inventory: Inventory) -> set[str]:
    return set(inventory.external_etcd.endpoints if inventory.external_etcd else ())
