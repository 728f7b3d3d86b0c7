"""Use the certificates that a maintenance window has renewed, so that the controller's files stay current."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime

from cryptography import x509

from kbpg.cli.session.outdated_files import BACKGROUND_READ_TIMEOUT
from kbpg.credentials.certificates.parsing import UnusablePemError, parse_certificates
from kbpg.credentials.renewal import adopt_renewals, due_files, renewed_client
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.gather import gather
from kbpg.engine.model import CONTROLLER
from kbpg.engine.needs import Access, Needs
from kbpg.engine.transport.host import Writer
from kbpg.engine.transport.trust import CERTIFICATE
from kbpg.services.installed_certificates import RENEWED_STATE, installed_tls_fact
lazy from kbpg.health.batch import query_hosts

SLOW_READ_TIMEOUT = 15.0
"""Seconds. Without an answer, the controller's expired files would be reported as a fault of the cluster."""


def with_renewed_certificates(context: Context, hosts: Mapping[str, Writer], needs: Needs) -> Context:
    """The hosts are queried only if one of the controller's certificates is due for renewal."""
    now = datetime.now(UTC)
    stored = due_files(context.pki, context.inventory.pki_path, now)
    if not stored or needs.access is Access.SALVAGE:
        return context
    candidates = _read_candidates(context, hosts, BACKGROUND_READ_TIMEOUT if needs.diagnoses else None)
    has_expired_files = any(each.not_valid_after_utc <= now for each in stored.values())
    if needs.diagnoses and has_expired_files and not candidates:
        candidates = _read_candidates(context, hosts, SLOW_READ_TIMEOUT)
    client = renewed_client(context.pki, context.inventory.pki_path, candidates, now)
    for host in hosts.values():
        if host.trust:
            host.trust.renewed_client = client
    pki = adopt_renewals(context.pki, stored, candidates, now)
    return replace(context, pki=pki) if pki.renewed else context


def _read_candidates(
    context: Context, hosts: Mapping[str, Writer], timeout: float | None
) -> list[x509.Certificate]:
    queries = {name: [RENEWED_STATE.fact(context)] for name in hosts}
    if context.inventory.maintenance:  # a colleague's apply-all may have renewed them before the window
        for name in hosts:
            queries[name].append(installed_tls_fact(context, name, CERTIFICATE))
    if timeout:
        facts = query_hosts(hosts, queries, deadline=timeout)
    else:
        known = FactStore()
        gather(hosts, known, queries)
        facts = Facts(known, CONTROLLER)
    files = [facts.get_or_none(fact, name) for name in queries for fact in queries[name]]
    candidates = []
    for text in {file.text for file in files if file and file.text}:
        with suppress(UnusablePemError):
            candidates += parse_certificates(text.encode())
    return candidates
