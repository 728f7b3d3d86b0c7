"""Step 00: the credentials file and the certificates. Missing passwords are added; the file is never replaced."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from kbpg.credentials import file
from kbpg.credentials.certificate_store import (
    StoredCertificates,
    certificate_file_name,
    key_file_name,
    load,
    write,
)
from kbpg.credentials.file import ParsedCredentialsFile
from kbpg.credentials.gitignore import prepare_credentials_directory
from kbpg.credentials.model import NO_EXTRA_SECRETS, ExtraSecrets
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, LocalFact
from kbpg.engine.model import (
    ABSENT,
    CONTROLLER,
    Change,
    Placed,
    Requirement,
    Resource,
    Runtime,
    Stage,
    Want,
    on_each,
)
from kbpg.inventory.hosts import Host
from kbpg.inventory.types import CA
from kbpg.services.data_directory import cluster_record_fact
from kbpg.services.docker import DB_CONTAINERS, LABEL_SPEC, PROXY_CONTAINERS
from kbpg.services.installed_certificates import installed_tls_fact
from kbpg.services.layout import PATRONI, host_paths
from kbpg.steps import s05_pgvector
from kbpg.steps.hooks import capability_stages
from kbpg.steps.resources.files import DirectoryFact
from kbpg.steps.stage_list import on_controller, stage_list

# --- Certificates ---


@dataclass(frozen=True)
class StoredFact(LocalFact[StoredCertificates]):
    directory: Path

    def read(self) -> StoredCertificates:
        """Read the files. Their permissions were checked when the session was opened."""
        return load(self.directory, lenient=True)


class CaKeyNotLost(Requirement):
    """Never generate a CA for a cluster that trusts one: without the CA's files, the host must have no CA file."""

    id = "certificates:lost"

    def __init__(self, context: Context, host: Host) -> None:
        self._stored = StoredFact(context.inventory.pki_path)
        self._there = installed_tls_fact(context, host.name, certificate_file_name(CA))
        self.facts = (self._there,)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return [(CONTROLLER, self._stored), (place, self._there)]

    def problem(self, facts: Facts) -> list[str]:
        stored = facts.get(self._stored, CONTROLLER).files
        if (
            key_file_name(CA) in stored
            or certificate_file_name(CA) in stored
            or facts.get(self._there) is None
        ):
            return []
        missing = self._stored.directory / key_file_name(CA)
        return [
            f"{missing} is missing, but this host has a CA certificate in {self._there.path}",
            f"hint: restore {self._stored.directory} from a backup, or run kbpg recover; a new CA would "
            "lock out every client that trusts the old one",
        ]


class PkiUnchanged(Requirement):
    """The certificate files have not changed since this run read them, which was before it locked the hosts."""

    id = "certificates:as read"

    def __init__(self, context: Context) -> None:
        self._pki = context.pki
        self._fact = StoredFact(context.inventory.pki_path)
        self.facts = (self._fact,)

    def problem(self, facts: Facts) -> list[str]:
        """Compare the files, ignoring leaf certificates that this run renews anyway."""
        stored = facts.get(self._fact).files
        read = self._pki.file_contents()
        ca_files = (certificate_file_name(CA), key_file_name(CA))
        changed = [name for name in read if name in stored and stored[name] != read[name]]
        if all(name in self._pki.fresh and name not in ca_files for name in changed):
            return []
        return [
            f"{self._fact.directory} was modified while this command was starting",
            "hint: run the same command again",
        ]


class PkiFiles(Resource):
    """The controller has every certificate and key, with the right names and not close to expiry."""

    def __init__(self, context: Context) -> None:
        self._pki = context.pki
        self._fact = StoredFact(context.inventory.pki_path)
        self.id = f"certificates:{self._fact.directory}"
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {"missing": "none", "outdated": "none"}

    def have(self, facts: Facts) -> Want:
        stored = facts.get(self._fact)
        if not stored.files:
            return ABSENT
        found = stored.missing_or_outdated_files(self._pki)
        return {
            state: ", ".join(name for name, each in found.items() if each == state) or "none"
            for state in ("missing", "outdated")
        }

    def fix(self, runtime: Runtime, change: Change) -> None:
        write(self._pki, runtime.facts.get(self._fact))


def certificate_requirement_stages(context: Context) -> Iterator[Stage]:
    """Yield the checks that must pass before certificates are written; none for user-supplied certificates."""
    if context.pki.is_user_supplied:
        return
    hosts = context.inventory.hosts
    lost = tuple(Placed(host.name, CaKeyNotLost(context, host)) for host in hosts)
    yield Stage("check for an existing CA", lost, requirement=True, unlimited=True)
    yield Stage("certificates unchanged", on_controller(PkiUnchanged(context)), requirement=True)


def certificate_stages(context: Context) -> Iterator[Stage]:
    """Yield the stage that writes the certificates, if kbpg issues them."""
    if not context.pki.is_user_supplied:
        yield Stage("certificates", on_controller(PkiFiles(context)))


# --- The credentials file ---


@dataclass(frozen=True)
class CredentialsFact(LocalFact[ParsedCredentialsFile | None]):
    """The contents of the credentials file; None if it does not exist."""

    path: Path
    extra_secrets: ExtraSecrets = NO_EXTRA_SECRETS

    @classmethod
    def from_context(cls, context: Context) -> CredentialsFact:
        """The session has checked that the file has the variables that the command needs."""
        extra_secrets = replace(ExtraSecrets.from_inventory(context.inventory), used=frozenset())
        return cls(context.inventory.credentials_path, extra_secrets)

    @property
    def key(self) -> str:
        return f"credentials:{self.path}"

    def read(self) -> ParsedCredentialsFile | None:
        return file.load(self.path, self.extra_secrets)


class CredentialsNotLost(Requirement):
    """Never generate credentials for an existing cluster: without the file, the host must have no trace of one."""

    id = "credentials:lost"

    def __init__(self, context: Context) -> None:
        paths = host_paths(context)
        self._file = CredentialsFact.from_context(context)
        self._data = DirectoryFact(paths.pgdata)
        self._record = cluster_record_fact(context.inventory)
        self.facts: tuple[Fact[object], ...] = (DB_CONTAINERS, self._data, self._record)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return [(CONTROLLER, self._file), *((place, fact) for fact in self.facts)]

    def problem(self, facts: Facts) -> list[str]:
        found = facts.get(self._file, CONTROLLER)
        if found is not None and not found.has_only_external_secrets:
            return []
        traces = list(self._signs_of_cluster(facts))
        if not traces:
            return []
        lacks = "is missing" if found is None else "has no cluster passwords"
        return [
            f"{self._file.path} {lacks}, but this host has {', '.join(traces)}",
            "hint: restore the file from a backup, or run kbpg credentials recover; new passwords would lock "
            "everybody out",
        ]

    def _signs_of_cluster(self, facts: Facts) -> Iterator[str]:
        if PATRONI in facts.get(DB_CONTAINERS):
            yield f"container {PATRONI}"
        if facts.get(self._data) is not None:
            yield f"data in {self._data.path}"
        if self._has_initialized_record(facts):
            yield f"an ownership record in {self._record.path}"

    def _has_initialized_record(self, facts: Facts) -> bool:
        """Return whether the host's record names an initialized cluster; a mere claim has no data."""
        found = facts.get(self._record)
        return found is not None and '"system_identifier": ""' not in (found.text or "")


class ProxyCredentialsNotLost(CredentialsNotLost):
    """The same check on a proxy: its containers show that a cluster exists, even if the db hosts are empty."""

    id = "credentials:lost on proxy"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.facts = (PROXY_CONTAINERS,)

    def _signs_of_cluster(self, facts: Facts) -> Iterator[str]:
        """Count only containers that kbpg started: others say nothing about this cluster."""
        for name, container in facts.get(PROXY_CONTAINERS).items():
            labels = (container.get("Config") or {}).get("Labels") or {}
            if LABEL_SPEC in labels:
                yield f"container {name}"


class CredentialsUnchanged(Requirement):
    """The credentials file has not changed since this run read it, which was before it locked the hosts."""

    id = "credentials:as read"

    def __init__(self, context: Context) -> None:
        self._values = (context.credentials.previous or context.credentials).values()
        self._fact = CredentialsFact.from_context(context)
        self.facts = (self._fact,)

    def problem(self, facts: Facts) -> list[str]:
        found = facts.get(self._fact)
        values = found.values if found else {}
        if all(self._values.get(name) == value for name, value in values.items() if name in self._values):
            return []
        return [
            f"{self._fact.path} was modified while this command was starting",
            "hint: run the same command again",
        ]


class CredentialsFile(Resource):
    """The credentials file is complete, can be sourced by a shell, and is readable only by its owner."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._fact = CredentialsFact.from_context(context)
        self.id = f"file:{self._fact.path}"
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {"missing": "none", "mode": "0600", **self._encoding_state(facts, "UTF-8, LF")}

    def have(self, facts: Facts) -> Want:
        found = facts.get(self._fact)
        if found is None:
            return ABSENT
        mode = 0o600 if found.is_encrypted else found.mode or 0
        state = {"missing": ", ".join(found.missing_names) or "none", "mode": f"{mode:04o}"}
        return state | self._encoding_state(facts, "not shell-compatible")

    def _encoding_state(self, facts: Facts, text: str) -> dict[str, str]:
        """Return the state entry for the encoding, only if a shell could not read the file."""
        found = facts.get(self._fact)
        return {} if found is None or found.for_shells else {"encoding": text}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Write the file, keeping its existing entries."""
        found = runtime.facts.get(self._fact)
        prepare_credentials_directory(self._context.inventory)
        file.write(self._fact.path, file.render(self._context.credentials, found))


@stage_list
def stages(context: Context) -> Iterator[Stage]:
    on_db_hosts = on_each(context.db_names, CredentialsNotLost(context))
    on_proxies = on_each(context.proxy_names, ProxyCredentialsNotLost(context))
    yield Stage("check for an existing cluster", on_db_hosts + on_proxies, requirement=True, unlimited=True)
    yield from capability_stages(context, lambda hooks: hooks.credential_requirements)
    yield from s05_pgvector.role_password_requirements(context)
    yield Stage("credentials unchanged", on_controller(CredentialsUnchanged(context)), requirement=True)
    yield from certificate_requirement_stages(context)
    yield Stage("file", on_controller(CredentialsFile(context)))
    yield from certificate_stages(context)
