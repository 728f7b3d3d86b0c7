"""The certificates that the hosts have, and whether the controller's files can work with them."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from cryptography import x509

from kbpg.common.errors import CredentialsError, Refused
from kbpg.common.local import format_kbpg_command
from kbpg.common.secret import Secret
from kbpg.credentials.certificate_store import CA_FILE, certificate_file_name, key_file_name
from kbpg.credentials.certificates.cluster_ca import lost_ca_key_error
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.credentials.certificates.parsing import UnusablePemError, is_issued_by, parse_certificates
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactsByHost, NotKnown
from kbpg.engine.transport.host import Writer
from kbpg.engine.transport.trust import CERTIFICATE, KEY, TLS_DIRECTORY, certificate_directory
from kbpg.services.files import FileFact
from kbpg.services.layout import host_paths
from kbpg.services.state_file import StateFile

CA_RELOAD_STATE = StateFile("ca-reload")
"""Exists on any host that may have the files of a new CA without having loaded them."""
RENEWED_STATE = StateFile("renewed.crt")
"""On every host: all certificates as of the last unattended renewal, kbpg's client certificate included."""


def installed_tls_fact(context: Context, host: str, name: str) -> FileFact:
    """Return the fact for a TLS file of Patroni or, on a host that is only a proxy, of PgBouncer."""
    paths = host_paths(context)
    directory = paths.patroni_dir if context.inventory.is_db(host) else paths.pgbouncer_dir
    return FileFact(f"{directory}/{TLS_DIRECTORY}/{name}")


def certificate_facts(context: Context) -> FactsByHost:
    return {
        name: (
            installed_tls_fact(context, name, CERTIFICATE),
            installed_tls_fact(context, name, CA_FILE),
            CA_RELOAD_STATE.fact(context),
        )
        for name in context.host_names
    }


def parse_or_empty(pem: bytes) -> list[x509.Certificate]:
    try:
        return parse_certificates(pem)
    except UnusablePemError:
        return []


def _installed(context: Context, facts: Facts, host: str, name: str) -> list[x509.Certificate]:
    file = facts.get_or_none(installed_tls_fact(context, host, name), host)
    return parse_or_empty(((file and file.text) or "").encode())


def _verifies(trusted: Sequence[x509.Certificate], chain: Sequence[x509.Certificate]) -> bool:
    return any(is_issued_by(each, issuer) for each in chain for issuer in trusted)


def host_certificates(context: Context, facts: Facts) -> dict[str, x509.Certificate]:
    chains = {name: _installed(context, facts, name, CERTIFICATE) for name in context.host_names}
    return {name: chain[0] for name, chain in chains.items() if chain}


def empty_hosts(context: Context, facts: Facts) -> list[str]:
    """Return the hosts that are known to have neither a certificate nor a CA, and thus run no service."""

    def lacks(host: str, name: str) -> bool:
        try:
            return facts.get(installed_tls_fact(context, host, name), host) is None
        except NotKnown:
            return False

    return [host for host in context.host_names if lacks(host, CERTIFICATE) and lacks(host, CA_FILE)]


def are_nodes_trusted(context: Context, facts: Facts) -> bool:
    """Return whether the controller's CA verifies the certificate of any db host."""
    trusted = parse_or_empty(context.pki.ca)
    return any(_verifies(trusted, _installed(context, facts, name, CERTIFICATE)) for name in context.db_names)


def hosts_behind(context: Context, facts: Facts) -> list[str]:
    """Return the hosts that have missed a stage of the CA's replacement, so that a rollout would cut them off."""
    pki = context.pki

    def is_behind(name: str, certificate: x509.Certificate) -> bool:
        if facts.get_or_none(CA_RELOAD_STATE.fact(context), name):
            return True
        if not _verifies(parse_or_empty(pki.ca), [certificate]):
            return True
        trusted_there = _installed(context, facts, name, CA_FILE)
        return name not in pki.unavailable and not _verifies(
            trusted_there, parse_or_empty(pki.hosts[name].certificate)
        )

    certificates = host_certificates(context, facts) if pki.former_ca else {}
    return [name for name, certificate in certificates.items() if is_behind(name, certificate)]


def missed_replacement_error(context: Context, facts: Facts, *, installs: bool) -> Refused | None:
    """Return why a command cannot work with these hosts. One that `installs` nothing needs only some of the nodes."""
    hint = format_kbpg_command(context.inventory.path, "credentials", "replace-ca", "finish")
    behind = hosts_behind(context, facts)
    if behind and (installs or not are_nodes_trusted(context, facts)):
        return Refused(f"the replacement of the CA has not reached {', '.join(behind)}", hint=hint)
    if installs and context.inventory.site and not host_certificates(context, facts):
        return Refused("a site cannot be installed while the replacement of the CA is unfinished", hint=hint)
    return None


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
