"""Load an inventory's certificates, from the cluster's own CA or from `tls.certificates`."""

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from kbpg.common.secret import Secret
from kbpg.credentials.certificate_store import FORMER_CA_FILE, Pki, load, required_alt_names
from kbpg.credentials.certificates.cluster_ca import complete_pki
from kbpg.credentials.certificates.issuing import certificate_pem
from kbpg.credentials.certificates.parsing import read_certificates
from kbpg.credentials.certificates.user_supplied import load_user_certificates
from kbpg.inventory.model import Inventory


def pki_for_inventory(
    inventory: Inventory,
    *,
    now: datetime | None = None,
    renew: bool = False,
    early: bool = True,
    lenient: bool = False,
    from_hosts: Mapping[str, Secret] = frozendict(),
) -> Pki:
    """Return the inventory's certificates: those the user supplies, or the stored ones, completed in memory.

    `renew` and `early` are as in `complete_pki`. For user-supplied certificates, which are never issued, `early`
    rejects those that have expired or that the cluster's services would reject. `lenient` is as in `load`. The
    files `from_hosts` take the place of stored ones. Raises CredentialsError.
    """
    names = required_alt_names(inventory)
    if inventory.user_certificates_path:
        python = inventory.versions.python
        pki = load_user_certificates(
            inventory.user_certificates_path, names, now=now, dates=early, lenient=lenient, python=python
        )
    else:
        stored = load(inventory.pki_path, lenient=lenient)
        stored = replace(stored, files={**stored.files, **from_hosts})
        pki = complete_pki(stored, names, inventory.cluster.name, now=now, renew=renew, early=early)
        former = stored.files.get(FORMER_CA_FILE, Secret("")).reveal().encode()
        pki = replace(pki, replacement=stored.replacement, former_ca=former)
    ldap = inventory.access.ldap
    return replace(pki, ldap_ca=_read_ldap_ca(inventory.resolve_path(ldap.ca_file))) if ldap else pki


def _read_ldap_ca(path: Path) -> bytes:
    found = read_certificates(path, follow=True, hint="correct access.ldap.ca_file")
    return b"".join(map(certificate_pem, found))
