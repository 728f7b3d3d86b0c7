"""Each proxy's lists of trusted and of revoked client certificates."""

from dataclasses import dataclass
from pathlib import Path

from kbpg.common.errors import CredentialsError
from kbpg.credentials.client_certificates import ClientCertificates, format_bundle, load, parse_bundle
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, LocalFact, NotKnown
from kbpg.engine.model import CONTROLLER, Change, Impact
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.services.files import FileFact
from kbpg.services.layout import OWNER, PGBOUNCER, host_paths
from kbpg.steps.resources.files import File

TRUSTED_FILE, REVOKED_FILE = "clients.crt", "revoked.crt"


@dataclass(frozen=True)
class StoredClientsFact(LocalFact[ClientCertificates]):
    directory: Path

    def read(self) -> ClientCertificates:
        try:
            return load(self.directory)
        except CredentialsError as error:
            raise NotKnown("; ".join(filter(None, (error.message, error.hint)))) from error


def list_fact(context: Context, name: str) -> FileFact:
    return FileFact(f"{host_paths(context).pgbouncer_dir}/{TLS_DIRECTORY}/{name}")


def list_facts(context: Context) -> tuple[FileFact, FileFact]:
    return list_fact(context, TRUSTED_FILE), list_fact(context, REVOKED_FILE)


def on_proxy(context: Context, facts: Facts, proxy: str) -> ClientCertificates:
    """Return a proxy's copy; empty if it could not be read."""
    files = (facts.get_or_none(fact, proxy) for fact in list_facts(context))
    return ClientCertificates(*(parse_bundle((file and file.text) or "") for file in files))


def merged_with_proxies(known: ClientCertificates, context: Context, facts: Facts) -> ClientCertificates:
    for proxy in context.proxy_names:
        known |= on_proxy(context, facts, proxy)
    return known


def list_contents(context: Context, proxy: str, known: ClientCertificates) -> dict[str, bytes]:
    """Return the files by name, in the order in which to write them.

    PgBouncer does not start with an empty list. The host's own certificate, without its issuers, verifies no client.
    """
    own = b"".join(context.pki.hosts[proxy].certificate.partition(b"-----END CERTIFICATE-----")[:2]) + b"\n"
    return {REVOKED_FILE: format_bundle(known.revoked), TRUSTED_FILE: format_bundle(known.trusted) or own}


class ClientCertificateList(File):
    """One of the two lists, with what the controller and all reachable proxies know."""

    def __init__(self, context: Context, proxy: str, name: str) -> None:
        stored = StoredClientsFact(context.inventory.pki_path)

        def content(facts: Facts) -> bytes:
            for fact in list_facts(context):
                facts.get(fact, proxy)  # never replace a list without having read both
            known = merged_with_proxies(facts.get(stored, CONTROLLER), context, facts)
            return list_contents(context, proxy, known)[name]

        sources: list[tuple[str, Fact[object]]] = [(CONTROLLER, stored)]
        sources += [(each, fact) for each in context.proxy_names for fact in list_facts(context)]
        super().__init__(
            list_fact(context, name).path,
            content,
            owner=OWNER,
            mode=0o600,
            marker=host_paths(context).loaded_config_marker(PGBOUNCER),
            impact=Impact.RELOAD,
            sources=sources,
        )

    def diff(self, change: Change, facts: Facts) -> list[str]:
        found = facts.get_or_none(self._fact)
        old, new = (
            parse_bundle((found and found.text) or ""),
            parse_bundle(self.desired_content(facts).decode()),
        )
        return [f"{'+' if each in new else '-'}{each}" for each in sorted(old ^ new)] or change.diff_lines()
