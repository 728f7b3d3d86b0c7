"""pgBackRest: what it reads on each host, and what it says of the backups there are.

It is behind this module, the step 07 and the program in templates/backup alone: another one could take its place.
"""

from __future__ import annotations

import json
import math
import re
import shlex
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from kbpg.credentials.model import BACKUP_KEY
from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.errors import CredentialsError
from kbpg.hosts.host import Output
from kbpg.inventory.backup import DAY
from kbpg.records import dataclass
from kbpg.secret import Secret
from kbpg.services.data import parse_lsn
from kbpg.services.files import NOTHING_THERE, combined
from kbpg.services.layout import Layout, layout
from kbpg.services.templates import render, templates_directory

if TYPE_CHECKING:
    from kbpg.engine.context import Context
    from kbpg.inventory.model import Host


# --- What is on the hosts ---


INSIDE = "/etc/pgbackrest"
"""Where containers have the directory `Layout.backup`."""
CONFIGURATION = "pgbackrest.conf"
PROGRAM = "backup.py"
"""Keeps the schedule and restores copies: see its first lines."""
SCHEDULE = "backup.json"
PUBLIC = frozenset({"archive.sh", PROGRAM, SCHEDULE})
"""Files without a secret, so that a difference may be shown."""
REPOSITORY = "/repository"
"""Where the container on a proxy has the repository that is on its disk."""
PROVEN, FAILED = "proven", "proof-failed"
"""Annotations of a backup, written by PROGRAM."""
OTHER_KEY = "are encrypted with another key than BACKUP_KEY"
"""What PROGRAM says of backups in a repository that it cannot read."""


def mounts(context: Context) -> tuple[str, ...]:
    """Return what a container of a db host needs to reach every repository; nothing without backups."""
    backup = context.inventory.backup
    if backup is None:
        return ()
    shared = [f"{each.path}:{each.path}:rw" for each in backup.repositories if each.type == "directory"]
    return f"{layout(context).backup}:{INSIDE}:ro", *shared


def repository_path(context: Context) -> str:
    """Return the directory of the repository on a proxy's disk."""
    backup = context.inventory.backup
    found = [each.path for each in backup.repositories if each.type == "host"] if backup else []
    return (found[0] if found else None) or f"{layout(context).backup}/repository"


def files(context: Context, host: Host) -> dict[str, bytes]:
    """Return what is in `Layout.backup` on a host, by name; all but `PUBLIC` is secret. Raises `CredentialsError`."""
    backup, inventory = context.inventory.backup, context.inventory
    assert backup is not None  # noqa: S101 (only asked where the inventory has it)
    text = render(
        "backup/pgbackrest.conf.j2",
        host=host,
        backup=backup,
        cluster=inventory.cluster.name,
        days=math.ceil(backup.keep / DAY),
        secrets=context.credentials.backup,
        server=inventory.repository_host,
        port=inventory.ports.backup,
        clients=_common_names(context) if host.role == "proxy" else (),
    )
    found = {CONFIGURATION: text.encode()}
    if host.role == "proxy":
        return found
    for each in backup.repositories:
        for key, name in ((each.key, _KEYS.get(each.type, "")), (each.ca, f"{each.type}-ca.crt")):
            if key:
                found[name] = _read(context, key)
    templates = templates_directory() / "backup"
    version = combined(found.values())
    found |= {name: (templates / name).read_bytes() for name in ("archive.sh", PROGRAM)}
    return found | {SCHEDULE: _schedule(context, version)}


def configured(context: Context, host: Host) -> str:
    """Return the digest of the files that lead a db host to the repositories. Raises `CredentialsError`."""
    return str(json.loads(files(context, host)[SCHEDULE])["configuration"])


_KEYS = {"sftp": "sftp.key", "gcs": "gcs.json"}


def _schedule(context: Context, version: str) -> bytes:
    inventory = context.inventory
    backup = inventory.backup
    assert backup is not None  # noqa: S101 (see `files`)
    found = {
        "cluster": inventory.cluster.name,
        "superuser": inventory.cluster.superuser,
        "port": inventory.ports.postgresql,
        "tls": context.tls.mode == "require",
        "at": backup.at,
        "full_every": backup.full_every,
        "prove_every": backup.prove_every,
        "repositories": len(backup.repositories),
        "streamed": next((n for n, each in enumerate(backup.repositories, 1) if each.type == "host"), 0),
        "configuration": version,
    }
    return (json.dumps(found, indent=1) + "\n").encode()


def _common_names(context: Context) -> list[str]:
    """Return how the server of a repository knows the db hosts: by name, where kbpg issues their certificates.

    Raises `CredentialsError`.
    """
    if context.pki.ca_key is not None:
        return context.db_names
    from kbpg.credentials.certificates import common_name, parse_certificates

    names = {
        host.name: common_name(parse_certificates(context.pki.hosts[host.name].certificate)[0])
        for host in context.inventory.db
    }
    for host, name in names.items():
        if not name:
            raise CredentialsError(
                f"the certificate of {host} has no common name, by which pgBackRest tells who may write backups",
                hint="have it issued with one, or take another type of repository",
            )
    return list(dict.fromkeys(names.values()))


def _read(context: Context, path: str) -> bytes:
    file = context.inventory.resolve(path)
    try:
        return file.read_bytes()
    except OSError as error:
        raise CredentialsError(
            f"{file}: {(error.strerror or str(error)).lower()}",
            hint="correct backup.repositories in the inventory",
        ) from error


_SECRETS = {
    "cipher-pass": BACKUP_KEY,
    "s3-key": "BACKUP_S3_KEY",
    "s3-key-secret": "BACKUP_S3_SECRET",
    "azure-key": "BACKUP_AZURE_KEY",
}
"""Options of a repository that hold a secret, and its name in the credentials file."""
_SECRET_LINE = re.compile(rf"^repo\d+-({'|'.join(_SECRETS)})=(.+)$", re.MULTILINE)


@dataclass(frozen=True)
class SecretsFact(ShellFact[Mapping[str, Secret]]):
    """The secrets in the configuration of a db host below `base`, by their names in the credentials file."""

    base: str

    @property
    def script(self) -> str:
        """Return the fragment."""
        path = shlex.quote(f"{Layout(self.base).backup}/{CONFIGURATION}")
        return f"[ -e {path} ] || exit {NOTHING_THERE}; cat {path}"

    def parse(self, output: Output) -> Mapping[str, Secret]:
        """Read the answer; empty where this host makes no backups."""
        if output.status not in (0, NOTHING_THERE):
            raise NotKnown(f"its configuration of backups cannot be read: {output.stderr.strip()}")
        return {_SECRETS[name]: Secret(value) for name, value in _SECRET_LINE.findall(output.stdout)}


# --- What it says of the backups ---


@dataclass(frozen=True)
class SeenBackup:
    """One backup. Sizes in bytes: of the data, and of what the repository holds for this one alone.

    `proven` is when it was restored and checked, and `proof_seconds` how long it took to be ready; `damaged` is what
    was wrong with it.
    """

    label: str
    kind: str
    started: datetime
    ended: datetime
    timeline: int
    stop_lsn: int
    size: int
    stored: int
    repository: int = 1
    error: bool = False
    proven: datetime | None = None
    proof_seconds: float = 0.0
    damaged: str = ""

    @property
    def usable(self) -> bool:
        """Return whether nothing is known to be wrong with it."""
        return not self.error and not self.damaged


@dataclass(frozen=True)
class Stanza:
    """What the repositories hold of one cluster: `name` has its system identifier.

    `unread` are the numbers of those with a problem: what they hold is not known.
    """

    name: str
    backups: tuple[SeenBackup, ...] = ()
    problems: tuple[str, ...] = ()
    unread: tuple[int, ...] = ()


def stanzas(info: Iterable[Mapping[str, Any]]) -> list[Stanza]:
    """Return what `pgbackrest info --output=json` says."""
    return [_stanza(each) for each in info]


def _stanza(info: Mapping[str, Any]) -> Stanza:
    problems = {
        int(each["key"]): f"repository {each['key']}: {str(each['status']['message']).partition(chr(10))[0]}"
        for each in info.get("repo") or ()
        if each["status"]["code"] not in (0, 2)  # 2: no backups yet
    }
    found = sorted((_backup(each) for each in info.get("backup") or ()), key=lambda each: each.ended)
    return Stanza(str(info["name"]), tuple(found), tuple(problems.values()), tuple(problems))


def _backup(info: Mapping[str, Any]) -> SeenBackup:
    notes, proof = info.get("annotation") or {}, dict[str, Any]()
    if notes.get(PROVEN):
        proof = json.loads(notes[PROVEN])
    stored = info["info"].get("repository") or {}
    return SeenBackup(
        label=str(info["label"]),
        kind="incremental" if info["type"] == "incr" else str(info["type"]),
        started=datetime.fromtimestamp(info["timestamp"]["start"], UTC),
        ended=datetime.fromtimestamp(info["timestamp"]["stop"], UTC),
        timeline=int(str(info["archive"]["stop"])[:8], 16),
        stop_lsn=parse_lsn(info["lsn"]["stop"]),
        size=int(info["info"]["size"]),
        stored=int(stored.get("delta") or 0),
        repository=int(info["database"].get("repo-key") or 1),
        error=bool(info.get("error")),
        proven=datetime.fromisoformat(proof["at"]) if proof else None,
        proof_seconds=float(proof.get("seconds") or 0),
        damaged=str(notes.get(FAILED) or ""),
    )
