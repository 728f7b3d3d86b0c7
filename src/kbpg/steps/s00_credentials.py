"""Step 00: the credentials file, generated once, completed where names are missing, never replaced; certificates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from kbpg.backup.agent.catalog import OTHER_KEY
from kbpg.backup.services.backup_state import BackupStateFact
from kbpg.backup.services.pgbackrest import CONFIGURATION, SecretsFact
from kbpg.credentials import file
from kbpg.credentials.certificate_store import Stored, certificate_file, key_file, load, write
from kbpg.credentials.file import Found
from kbpg.credentials.model import BACKUP_KEY, NO_MORE, Wanted
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, LocalFact
from kbpg.engine.model import ABSENT, CONTROLLER, Change, Placed, Resource, Site, Stage, Want
from kbpg.errors import Refused
from kbpg.inventory.model import Host
from kbpg.inventory.types import CA
from kbpg.resources.files import DirectoryFact
from kbpg.services.data_directory import record_path
from kbpg.services.docker import DB_CONTAINERS, LABEL_SPEC, PROXY_CONTAINERS
from kbpg.services.files import FileFact
from kbpg.services.layout import PATRONI, layout
from kbpg.steps import s05_pgvector

# --- The part of step 00 that is about certificates: kept fresh, and no authority made for a cluster that has one ---


AUTHORITY_TITLE = "server.crt"
"""The name of a host's certificate on the host."""


def on_host(context: Context, host: Host, name: str) -> str:
    """Return the path of a file on the host, beside the configuration of the program that shows it to clients."""
    paths = layout(context)
    return f"{paths.patroni if host.role == 'db' else paths.pgbouncer}/tls/{name}"


@dataclass(frozen=True)
class StoredFact(LocalFact[Stored]):
    """What is in the directory of certificates on the controller."""

    directory: Path

    @classmethod
    def of(cls, context: Context) -> StoredFact:
        """Return the question for the inventory's directory."""
        return cls(context.inventory.pki_path)

    def read(self) -> Stored:
        """Read the files; whether others have a right to them was judged when the session was opened."""
        return load(self.directory, lenient=True)


class PkiSafe(Resource):
    """No authority is made up for a cluster that trusts one: without its key, this host must hold nothing of it."""

    id = "certificates:lost"

    def __init__(self, context: Context, host: Host) -> None:
        self._stored = StoredFact.of(context)
        self._there = FileFact(on_host(context, host, certificate_file(CA)))
        self.facts = (self._there,)

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Ask the controller for its files, the host for an authority."""
        return [(CONTROLLER, self._stored), (place, self._there)]

    def want(self, facts: Facts) -> Want:
        """Return that nothing stands in the way."""
        return {"authority without its key": "none"}

    def have(self, facts: Facts) -> Want:
        """Return what the host trusts, if the key to it is missing."""
        if key_file(CA) in facts.get(self._stored, CONTROLLER).files or facts.get(self._there) is None:
            return self.want(facts)
        return {"authority without its key": self._there.path}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what is there, and what to do."""
        missing = self._stored.directory / key_file(CA)
        return [
            f"{missing} is missing, but this host has the certificate of an authority in {self._there.path}",
            f"hint: restore {self._stored.directory} from a backup; a new authority would lock out every client that "
            "trusts the old one (docs/tls.md says how to make one all the same)",
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("no authority is made while hosts trust another one")


class PkiUnchanged(Resource):
    """The files hold what this run works with: they were read before the hosts were locked."""

    id = "certificates:as read"

    def __init__(self, context: Context) -> None:
        self._pki = context.pki
        self._fact = StoredFact.of(context)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        """Return that nobody changed them."""
        return {"since they were read": "unchanged"}

    def have(self, facts: Facts) -> Want:
        """Return whether somebody did; a leaf that this run renews too does not matter."""
        stored, read = facts.get(self._fact).files, self._pki.files()
        authority = (certificate_file(CA), key_file(CA))
        checked = [name for name in read if name in stored]
        same = all(
            stored[name] == read[name] or (name in self._pki.fresh and name not in authority)
            for name in checked
        )
        return {"since they were read": "unchanged" if same else "changed"}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what happened, and what to do."""
        return [
            f"{self._fact.directory} was changed while this run began",
            "hint: run the same command again",
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("the certificates were changed meanwhile")


class PkiFiles(Resource):
    """Every certificate and key is on the controller, good for its names and for a while."""

    def __init__(self, context: Context) -> None:
        self._pki = context.pki
        self._fact = StoredFact.of(context)
        self.id = f"certificates:{self._fact.directory}"
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        """Return that nothing is missing, and nothing out of date."""
        return {"missing": "none", "outdated": "none"}

    def have(self, facts: Facts) -> Want:
        """Return the names of the files that are."""
        stored = facts.get(self._fact)
        if not stored.files:
            return ABSENT
        found = stored.differing(self._pki)
        return {
            state: ", ".join(name for name, each in found.items() if each == state) or "none"
            for state in ("missing", "outdated")
        }

    def fix(self, site: Site, change: Change) -> None:
        """Write them; what is good stays as it is."""
        write(self._pki, site.facts.get(self._fact))


def requirements(context: Context) -> Iterator[Stage]:
    """Yield what must hold before anything is written; nothing is where the certificates are the user's own."""
    if context.pki.ca_key is None:
        return
    hosts = context.inventory.hosts
    lost = tuple(Placed(host.name, PkiSafe(context, host)) for host in hosts)
    yield Stage("no cluster without its authority", lost, requirement=True, unlimited=True)
    yield Stage("certificates as read", (Placed(CONTROLLER, PkiUnchanged(context)),), requirement=True)


def authority_stages(context: Context) -> Iterator[Stage]:
    """Yield the stage that writes them."""
    if context.pki.ca_key is not None:
        yield Stage("certificates", (Placed(CONTROLLER, PkiFiles(context)),))


# --- The credentials file, and the stages of step 00 ---


@dataclass(frozen=True)
class CredentialsFact(LocalFact[Found | None]):
    """What is in the credentials file; None when there is none."""

    path: Path
    wanted: Wanted = NO_MORE

    @classmethod
    def of(cls, context: Context) -> CredentialsFact:
        """Return the question for the inventory's file, with the passwords that it should have."""
        return cls(context.inventory.credentials_path, Wanted.of(context.inventory))

    @property
    def key(self) -> str:
        """Return the name of the question."""
        return f"credentials:{self.path}"

    def read(self) -> Found | None:
        """Read the file."""
        return file.load(self.path, self.wanted)


class Safe(Resource):
    """No credentials are made up for a cluster that exists: without a file, this host must hold nothing of it."""

    id = "credentials:lost"

    def __init__(self, context: Context) -> None:
        paths = layout(context)
        self._file = CredentialsFact.of(context)
        self._data = DirectoryFact(paths.pgdata)
        self._record = FileFact(record_path(paths.base))
        self.facts: tuple[Fact[object], ...] = (DB_CONTAINERS, self._data, self._record)

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Ask the controller for the file, the host for traces of a cluster."""
        return [(CONTROLLER, self._file), *((place, fact) for fact in self.facts)]

    def want(self, facts: Facts) -> Want:
        """Return that nothing stands in the way."""
        return {"traces of a cluster": "none"}

    def have(self, facts: Facts) -> Want:
        """Return what there is of a cluster, if the file is missing."""
        found = facts.get(self._file, CONTROLLER)
        if found is not None and not found.begun:
            return self.want(facts)
        traces = [name for name, there in self._traces(facts) if there]
        return {"traces of a cluster": ", ".join(traces) or "none"}

    def _traces(self, facts: Facts) -> list[tuple[str, bool]]:
        return [
            (f"container {PATRONI}", PATRONI in facts.get(DB_CONTAINERS)),
            (f"data in {self._data.path}", facts.get(self._data) is not None),
            (f"a record in {self._record.path}", self._claimed(facts)),
        ]

    def _claimed(self, facts: Facts) -> bool:
        """Return whether the host's record names a cluster that was born; a mere claim holds no data."""
        found = facts.get(self._record)
        return found is not None and '"system_identifier": ""' not in (found.text or "")

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what is there, and what to do."""
        return [
            f"{self._file.path} {self._lack(facts)}, but this host holds {'; '.join(self._values(change))}",
            "hint: restore the file from a backup, or kbpg credentials recover; a new one would lock everybody out",
        ]

    def _lack(self, facts: Facts) -> str:
        return (
            "is missing" if facts.get(self._file, CONTROLLER) is None else "has no passwords of the cluster"
        )

    def _values(self, change: Change) -> list[str]:
        return [str(value) for value in change.have.values()] if isinstance(change.have, dict) else []

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("credentials are not generated while a cluster exists")


class SafeProxy(Safe):
    """The same of a proxy: while it serves a cluster, there is one, whatever the db hosts say."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.facts = (PROXY_CONTAINERS,)

    def _traces(self, facts: Facts) -> list[tuple[str, bool]]:
        """Return the containers that kbpg started: somebody else's say nothing of this cluster."""
        found = facts.get(PROXY_CONTAINERS)
        return [
            (f"container {name}", LABEL_SPEC in ((container.get("Config") or {}).get("Labels") or {}))
            for name, container in found.items()
        ]


class BackupKeyKnown(Resource):
    """No key is made up for backups that exist: without it in the file, this host must not make any."""

    id = "backup key:lost"

    def __init__(self, context: Context) -> None:
        self._file = CredentialsFact.of(context)
        self._there = FileFact(f"{layout(context).backup}/{CONFIGURATION}", secret=True)
        self.facts = (self._there,)

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Ask the controller for the file, the host for its configuration of backups."""
        return [(CONTROLLER, self._file), (place, self._there)]

    def want(self, facts: Facts) -> Want:
        """Return that nothing stands in the way."""
        return {"backups without their key": "none"}

    def have(self, facts: Facts) -> Want:
        """Return what makes backups here, if the file lacks their key."""
        found = facts.get(self._file, CONTROLLER)
        if (found is not None and BACKUP_KEY in found.values) or facts.get(self._there) is None:
            return self.want(facts)
        return {"backups without their key": self._there.path}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what is there, and what to do."""
        return [
            f"{self._file.path} has no {BACKUP_KEY}, but this host makes backups already ({self._there.path}): with "
            "another key they could not be read",
            f"hint: restore the line {BACKUP_KEY}=… from your copy of the file; if the backups were never encrypted, "
            "set backup.encrypt to false",
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("no key is made up while there are backups")


class SameBackupKey(Resource):
    """Backups are encrypted with the file's key: if it were another, a run would replace the one that reads them."""

    id = "backup key:another"

    def __init__(self, context: Context) -> None:
        self._path, self._key = context.inventory.credentials_path, context.credentials.backup.get(BACKUP_KEY)
        self._there, self._state = SecretsFact(layout(context).base), BackupStateFact(layout(context).base)
        self.facts = (self._there, self._state)

    def want(self, facts: Facts) -> Want:
        """Return that both are the same."""
        return {"key of backups": "the file's"}

    def have(self, facts: Facts) -> Want:
        """Return whether they are. One that does not open what is in the repository may be replaced."""
        used, state = facts.get(self._there).get(BACKUP_KEY, self._key), facts.known(self._state)
        opens = state is None or OTHER_KEY not in state.error
        return {"key of backups": "another" if used != self._key and opens else "the file's"}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what differs, and what to do."""
        return [
            f"{BACKUP_KEY} in {self._path} is not the key with which this host encrypts backups: with another one "
            "they could not be read",
            f"hint: remove the line {BACKUP_KEY}=… from the file, and kbpg takes the key from the db hosts",
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("the key of backups is not replaced while there are some")


class Unchanged(Resource):
    """The file holds what this run works with: it was read before the hosts were locked."""

    id = "credentials:as read"

    def __init__(self, context: Context) -> None:
        self._values = (context.former or context.credentials).values()
        self._fact = CredentialsFact.of(context)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        """Return that nobody changed it."""
        return {"since it was read": "unchanged"}

    def have(self, facts: Facts) -> Want:
        """Return whether somebody did."""
        found = facts.get(self._fact)
        values = found.values if found else {}
        same = all(self._values.get(name) == value for name, value in values.items() if name in self._values)
        return {"since it was read": "unchanged" if same else "changed"}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what happened, and what to do."""
        return [f"{self._fact.path} was changed while this run began", "hint: run the same command again"]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("the credentials file was changed meanwhile")


class CredentialsFile(Resource):
    """The file has all names, shells can read it, and nobody but its owner may."""

    def __init__(self, context: Context) -> None:
        self._path = context.inventory.credentials_path
        self._context = context
        self._fact = CredentialsFact.of(context)
        self.id = f"file:{self._path}"
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        """Return that nothing is missing, and the mode."""
        return {"missing": "none", "mode": "0600", **self._encoding(facts, "UTF-8, LF")}

    def have(self, facts: Facts) -> Want:
        """Return what the file lacks."""
        found = facts.get(self._fact)
        if found is None:
            return ABSENT
        state = {"missing": ", ".join(found.missing) or "none", "mode": f"{found.mode or 0:04o}"}
        return state | self._encoding(facts, "not as shells read it")

    def _encoding(self, facts: Facts, text: str) -> dict[str, str]:
        """Return how the file is encoded, where that is another way than shells read it; else nothing."""
        found = facts.get(self._fact)
        return {} if found is None or found.for_shells else {"encoding": text}

    def fix(self, site: Site, change: Change) -> None:
        """Write the file, what stands in it untouched."""
        found = site.facts.get(self._fact)
        file.write(self._path, file.render(self._context.credentials, found))


def _backup_key(context: Context) -> Iterator[Stage]:
    """Yield what must hold before a key for backups is written down, here or on the hosts."""
    if BACKUP_KEY in Wanted.of(context.inventory).backup:
        known = BackupKeyKnown if BACKUP_KEY in context.credentials.generated else SameBackupKey
        places = tuple(Placed(name, known(context)) for name in context.db_names)
        yield Stage("no backups without their key", places, requirement=True, unlimited=True)


def stages(context: Context) -> Sequence[Stage]:
    """Return the stages of step 00."""
    lost = [Placed(name, Safe(context)) for name in context.db_names]
    lost += [Placed(name, SafeProxy(context)) for name in context.proxy_names]
    return (
        Stage("no cluster without its credentials", tuple(lost), requirement=True, unlimited=True),
        *_backup_key(context),
        *s05_pgvector.requirements(context),
        Stage("credentials as read", (Placed(CONTROLLER, Unchanged(context)),), requirement=True),
        *requirements(context),
        Stage("file", (Placed(CONTROLLER, CredentialsFile(context)),)),
        *authority_stages(context),
    )
