"""Copy the certificates, and the other files that the inventory names, back from the hosts."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from kbpg.common.secret import Secret
from kbpg.credentials.apt_keys import apt_key_file_name
from kbpg.credentials.certificate_store import (
    CA_FILE,
    FORMER_CA_FILE,
    certificate_file_name,
    key_file_name,
    normalize_pem,
)
from kbpg.credentials.client_certificates import ClientCertificates, parse_bundle
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.trust import CERTIFICATE, KEY, TLS_DIRECTORY, certificate_directory
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import CLIENT
from kbpg.operations.recover.host_files import HostFiles
from kbpg.operations.recover.inventories import repository_file_name
from kbpg.services import external_etcd
from kbpg.services.layout import ALERTMANAGER, Layout
from kbpg.steps.node import LDAP_CA
from kbpg.steps.resources.client_certificates import REVOKED_FILE, TRUSTED_FILE

FORMER_CA_ON_HOST = "former-ca.crt"


@dataclass
class RecoveredFiles:
    """`missing` are the files that the inventory names, and no reachable host has.

    `disputed` has the hosts whose copies of a file differ without a majority; `contents` has the first one's.
    """

    contents: dict[Path, Secret] = field(default_factory=dict)
    missing: list[Path] = field(default_factory=list)
    disputed: dict[Path, list[str]] = field(default_factory=dict)

    def add(self, copy: _Copy, files: HostFiles, inventory: Inventory) -> None:
        """Only the hosts to which kbpg sends the file count, so that a proxy cannot supply one for the db hosts."""
        names = [copy.proxy] if copy.proxy else [host.name for host in inventory.db]
        copies = {name: text for name, text in files.all_copies(copy.remote).items() if name in names}
        if not copies:
            self.missing.append(copy.local)
            return
        text = files.majority(copy.remote, copies)
        if text is None:
            self.disputed[copy.local] = list(copies)
            text = next(iter(copies.values()))
        self.contents[copy.local] = Secret(
            normalize_pem(text.encode(), copy.pem_suffix) if copy.pem_suffix else text
        )


@dataclass(frozen=True)
class _Copy:
    """A file on the controller, and its copy on the db hosts or `proxy`. `pem_suffix` selects part of a bundle."""

    local: Path
    remote: str
    pem_suffix: str | None = None
    proxy: str | None = None


def recover_named_files(inventory: Inventory, hosts: Mapping[str, Reader]) -> RecoveredFiles:
    copies = list(_named_files(inventory))
    found = RecoveredFiles()
    files = HostFiles(hosts, {each.remote for each in copies})
    for each in copies:
        found.add(each, files, inventory)
    return found


def _named_files(inventory: Inventory) -> Iterator[_Copy]:
    paths = Layout(inventory.cluster.base_dir)
    resolve = inventory.resolve_path
    for repository in inventory.backup.repositories if inventory.backup else ():
        for key, name in (("key", repository.key), ("ca", repository.ca)):
            if name:
                yield _Copy(
                    resolve(name), f"{paths.backup_config_dir}/{repository_file_name(repository.type, key)}"
                )
    for source in inventory.build.apt_sources:
        yield _Copy(resolve(source.key), f"{paths.patroni_dir}/{apt_key_file_name(source.name)}")
    if ldap := inventory.access.ldap:
        yield _Copy(resolve(ldap.ca_file), f"{paths.patroni_dir}/{LDAP_CA}")
    if inventory.monitoring and inventory.monitoring.receivers:
        config = f"{paths.monitoring_service_dir(ALERTMANAGER)}/etc/alertmanager.yml"
        yield _Copy(resolve(inventory.monitoring.receivers), config, proxy=inventory.monitoring.server)
    if inventory.monitoring and inventory.monitoring.heartbeat:
        url = f"{paths.monitoring_service_dir(ALERTMANAGER)}/etc/heartbeat.url"
        yield _Copy(resolve(inventory.monitoring.heartbeat), url, proxy=inventory.monitoring.server)
    etcd = inventory.external_etcd
    if etcd and etcd.ca:
        yield _Copy(resolve(etcd.ca), f"{paths.etcd_client_dir}/{CA_FILE}")
    if etcd and etcd.certificate and etcd.key:
        bundle = f"{paths.etcd_client_dir}/{external_etcd.CLIENT_FILE}"
        yield _Copy(resolve(etcd.certificate), bundle, ".crt")
        yield _Copy(resolve(etcd.key), bundle, ".key")
    shipping = inventory.log_shipping
    if shipping:
        yield _Copy(resolve(shipping.ca), f"{paths.log_shipper_dir}/{CA_FILE}")
    if shipping and shipping.certificate and shipping.key:
        bundle = f"{paths.log_shipper_dir}/client.pem"
        yield _Copy(resolve(shipping.certificate), bundle, ".crt")
        yield _Copy(resolve(shipping.key), bundle, ".key")


def recover_certificates(inventory: Inventory, hosts: Mapping[str, Reader]) -> RecoveredFiles:
    """Return the CA's certificate, and each reachable host's certificate and key."""
    paths = Layout(inventory.cluster.base_dir)
    directory = certificate_directory(inventory)
    on_db, on_proxy = (f"{each}/{TLS_DIRECTORY}" for each in (paths.patroni_dir, paths.pgbouncer_dir))
    names = (CA_FILE, FORMER_CA_ON_HOST, CERTIFICATE, KEY)
    files = HostFiles(hosts, [f"{place}/{name}" for place in (on_db, on_proxy) for name in names])
    db = [name for name in hosts if inventory.is_db(name)]
    found = {FORMER_CA_FILE: files.majority(f"{on_db}/{FORMER_CA_ON_HOST}", db)}
    for host in hosts:
        place = on_db if inventory.is_db(host) else on_proxy
        certificate, key = files.on(host, f"{place}/{CERTIFICATE}"), files.on(host, f"{place}/{KEY}")
        if not (certificate and key):
            continue
        needs_client = (
            inventory.tls.certificates and inventory.is_db(host) and key_file_name(CLIENT) not in found
        )
        for name in (host, CLIENT) if needs_client else (host,):
            found |= {key_file_name(name): key, certificate_file_name(name): certificate}
    recovered = RecoveredFiles({directory / name: Secret(text) for name, text in found.items() if text})
    recovered.add(_Copy(directory / CA_FILE, f"{on_db}/{CA_FILE}"), files, inventory)
    return recovered


def recover_client_certificates(inventory: Inventory, hosts: Mapping[str, Reader]) -> ClientCertificates:
    """Return what any proxy trusts or has revoked."""
    directory = f"{Layout(inventory.cluster.base_dir).pgbouncer_dir}/{TLS_DIRECTORY}"
    paths = (f"{directory}/{TRUSTED_FILE}", f"{directory}/{REVOKED_FILE}")
    files = HostFiles(hosts, paths)
    trusted, revoked = (parse_bundle("".join(files.all_copies(path).values())) for path in paths)
    return ClientCertificates(trusted, revoked)
