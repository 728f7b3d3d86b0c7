"""Add the hosts and the inventory of a second site to the lab."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from kbpg.common.errors import UsageError
from kbpg.common.local import replace_file
from kbpg.drills.lab import lab
from kbpg.drills.lab.images import Report
from kbpg.inventory.document import parse_yaml
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.sites import find_unsupported_settings

HostNames = Mapping[str, Sequence[str]]
HOSTS = {"db": ("standby-db-01", "standby-db-02", "standby-db-03"), "proxies": ("standby-proxy-01",)}


def add_standby_site(directory: Path, report: Report) -> tuple[Path, Path]:
    """Return both inventories, in the order in which to apply them. Those of an existing pair are kept."""
    first, second = directory / lab.INVENTORY, directory / lab.STANDBY_INVENTORY
    if not (directory / lab.CREDENTIALS).exists():
        raise UsageError(
            "the lab has no cluster yet", hint=f"kbpg lab up --dir {directory}; kbpg -i {first} apply-all"
        )
    inventory = load(first)
    if problems := [text for _, text in find_unsupported_settings(inventory)]:
        raise UsageError(f"{first} does not allow a second site", detail=problems)
    lab.up(directory, extra=(*HOSTS["db"], *HOSTS["proxies"]), report=report)
    if not inventory.site:
        write_inventories(inventory, HOSTS, {host.name: host.address for host in lab.status(directory).hosts})
    return first, second


def write_inventories(source: Inventory, hosts: HostNames, addresses: dict[str, str]) -> None:
    """Write the standby's inventory, and add `site:` to the source's."""
    second = source.directory / lab.STANDBY_INVENTORY
    settings = _standby_settings(source, hosts, addresses)
    second.parent.mkdir(exist_ok=True)
    replace_file(second, yaml.safe_dump(settings, sort_keys=False).encode(), mode=0o644)
    text = f"{source.path.read_text().rstrip()}\nsite:\n  name: first\n  peer: {lab.STANDBY_INVENTORY}\n"
    replace_file(source.path, text.encode(), mode=0o644)


def _standby_settings(source: Inventory, hosts: HostNames, addresses: dict[str, str]) -> dict[str, Any]:
    settings: dict[str, Any] = json.loads(json.dumps(parse_yaml(source.path.read_bytes())[0].value))
    repositories = (settings.get("backup") or {}).get("repositories", ())
    for section in (settings.get("ssh") or {}, settings.get("build") or {}, *repositories):
        for key in filter(section.get, ("key", "known_hosts", "ca", "ca_bundle", "wheels")):
            section[key] = str(source.resolve_path(section[key]))
    for key in ("virtual_ip", "load_balancer"):
        settings["cluster"].pop(key, None)
    if source.monitoring_host:
        settings["monitoring"]["server"] = hosts["proxies"][0]
    return {
        **settings,
        **{
            key: [{"name": name, "address": addresses[name]} for name in names]
            for key, names in hosts.items()
        },
        "credentials": str(source.credentials_path),
        "site": {"name": "second", "peer": f"../{lab.INVENTORY}"},
    }
