"""Reconstruct the other site's inventory from this site's configuration, for a record that lacks it.

It has the right hosts and ports, so this site's configuration stays as it is. All other settings are copied.
"""

import json
import os
import re
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Any

import yaml

from kbpg.cluster.records.applied import SiteFiles
from kbpg.cluster.records.snapshot import RECONSTRUCTED_HEADER
from kbpg.credentials.certificate_store import SubjectAltNames
from kbpg.credentials.certificates.parsing import UnusablePemError, parse_certificates, subject_alt_names
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.trust import CERTIFICATE, TLS_DIRECTORY
from kbpg.inventory.document import DocumentError, parse_yaml
from kbpg.inventory.model import Inventory
from kbpg.operations.recover.host_files import HostFiles
from kbpg.services.layout import Layout

FALLBACK_NAME = "peer"
_SERVER_LINE = re.compile(r"^\s+server '?([a-z0-9-]+)'? ([0-9.]+):", re.MULTILINE)


def reconstruct_peer(inventory: Inventory, own: SiteFiles, hosts: Mapping[str, Reader]) -> SiteFiles | None:
    """Return None if no db host has a configuration that names the other site."""
    paths = Layout(inventory.cluster.base_dir)
    patroni, haproxy = f"{paths.patroni_dir}/patroni.yml", f"{paths.haproxy_dir}/haproxy.cfg"
    certificate = f"{paths.patroni_dir}/{TLS_DIRECTORY}/{CERTIFICATE}"
    files = HostFiles(hosts, (patroni, haproxy, certificate))
    config = next((text for name, text in files.all_copies(patroni).items() if inventory.is_db(name)), "")
    site = _site_section(config)
    if not site:
        return None
    names = {address: name for name, address in _SERVER_LINE.findall(files.most_common(haproxy) or "")}
    db = site["peer_db"].split()
    proxies = site["peer_proxies"].split()
    entrances = _entrances_of_peer(inventory, files.most_common(certificate) or "")
    names |= dict(zip(proxies, entrances.dns, strict=False))
    shared = [each for each in map(str, entrances.addresses) if each not in proxies]

    settings: dict[str, Any] = json.loads(json.dumps(inventory.sources.root.value))
    settings["site"] = {"name": _guess_name(own), "peer": os.path.realpath(inventory.path)}
    settings["credentials"] = os.path.realpath(inventory.credentials_path)
    for key, addresses in (("db", db), ("proxies", proxies)):
        settings[key] = [{"name": names.get(each, _name_for(each)), "address": each} for each in addresses]
    if len(db) % 2 == 0:  # the number of voters is odd
        settings["db"][-1]["replica_only"] = True
    settings["ports"] = {**(settings.get("ports") or {})}
    settings["ports"] |= {"postgresql": site["postgresql_port"], "patroni": site["patroni_port"]}
    cluster = settings["cluster"]
    has_virtual_ip = bool(cluster.pop("virtual_ip", None)) or "the other site's virtual IP" in config
    cluster["load_balancer"] = next(iter(entrances.dns[len(proxies) :]), None)
    if shared:
        cluster["virtual_ip" if has_virtual_ip else "load_balancer"] = shared[-1]
    for key in ("server", "receivers", "heartbeat"):
        (settings.get("monitoring") or {}).pop(key, None)
    if settings.pop("external_etcd", None):
        settings.pop("consensus", None)
    return SiteFiles(text=RECONSTRUCTED_HEADER + yaml.safe_dump(settings, sort_keys=False))


def _site_section(config: str) -> dict[str, Any] | None:
    try:
        node = parse_yaml(config)[0].find(("kbpg", "site"))[1]
    except DocumentError:
        return None
    site = node.value if node and isinstance(node.value, dict) else {}
    has_hosts = all(
        isinstance(site.get(key), str) and site[key].split() for key in ("peer_db", "peer_proxies")
    )
    return site if has_hosts and site.keys() >= {"postgresql_port", "patroni_port"} else None


def _entrances_of_peer(inventory: Inventory, certificate: str) -> SubjectAltNames:
    """A db host's certificate covers the proxies of both sites, each followed by its shared addresses."""
    try:
        covered = subject_alt_names(parse_certificates(certificate.encode())[0]).as_strings()
    except UnusablePemError:
        covered = ()
    own = {text for host in inventory.hosts for text in (host.name, host.address)}
    own |= {
        "localhost",
        "127.0.0.1",
        inventory.cluster.load_balancer or "",
        inventory.cluster.virtual_ip or "",
    }
    is_issued_by_kbpg = inventory.tls.certificates is None
    return SubjectAltNames.from_strings(each for each in covered if each not in own and is_issued_by_kbpg)


def _guess_name(own: SiteFiles) -> str:
    """No host knows the other site's name, but its directory often has it."""
    site = parse_yaml(own.text)[0].nearest(("site",))
    directory = PurePosixPath(str(site.nearest(("peer",)).value)).parent.name
    name = directory if re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", directory) else FALLBACK_NAME
    return f"{name}-2" if name == site.nearest(("name",)).value else name


def _name_for(address: str) -> str:
    return f"host-{address.replace('.', '-')}"
