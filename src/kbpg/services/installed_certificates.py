"""The certificates that the hosts have, and whether the controller's files can work with them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from kbpg.credentials.certificate_store import certificate_file_name, key_file_name
from kbpg.credentials.certificates import (
    UnusablePemError,
    is_issued_by,
    lost_ca_key_error,
    parse_certificates,
    pki_for_inventory,
)
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.errors import CredentialsError
from kbpg.hosts.host import Writer
from kbpg.hosts.trust import CERTIFICATE, KEY, TLS_DIRECTORY, certificate_directory
from kbpg.secret import Secret
from kbpg.services.files import FileFact
from kbpg.services.layout import host_paths


def installed_tls_fact(context: Context, host: str, name: str) -> FileFact:
    """Return the fact for a TLS file of Patroni or, on a host that is only a proxy, of PgBouncer."""
    paths = host_paths(context)
    directory = paths.patroni_dir if context.inventory.is_db(host) else paths.pgbouncer_dir
    return FileFact(f"{directory}/{TLS_DIRECTORY}/{name}")


def are_nodes_trusted(context: Context, facts: Facts) -> bool:
    """Return whether the controller's CA verifies the certificate of any db host."""
    trusted = parse_certificates(context.pki.ca)
    for name in context.db_names:
        file = facts.get_or_none(installed_tls_fact(context, name, CERTIFICATE), name)
        try:
            chain = parse_certificates(((file and file.text) or "").encode())
        except UnusablePemError:
            continue
        if any(is_issued_by(each, issuer) for each in chain for issuer in trusted):
            return True
    return False


def with_certificates_from_hosts(context: Context, hosts: Mapping[str, Writer], *, early: bool) -> Context:
    """Return the context with these hosts' own certificates in place of placeholders. Raises `KbpgError`."""
    inventory, pki = context.inventory, context.pki
    directory = certificate_directory(inventory)
    missing = sorted(pki.unavailable & hosts.keys())
    if not missing:
        return context
    if not pki.ca_key_lost:
        pki_for_inventory(inventory)  # raises the reason: a missing file of the user's, or an expired CA
        raise CredentialsError(f"{directory} was modified while this command was starting")
    files = {}
    for name in missing:
        for local, remote in ((certificate_file_name(name), CERTIFICATE), (key_file_name(name), KEY)):
            output = hosts[name].run(["cat", installed_tls_fact(context, name, remote).path], check=False)
            if output.ok:
                files[local] = Secret(output.stdout)
    pki = pki_for_inventory(inventory, early=early, from_hosts=files)
    if missing := sorted(pki.unavailable & hosts.keys()):
        raise lost_ca_key_error(directory, f"issue a certificate for {', '.join(missing)}")
    return replace(context, pki=pki)
