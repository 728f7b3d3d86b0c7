"""The backup files on each host, and the stanzas that `pgbackrest info` lists."""

import functools
import json
import math
import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from kbpg.common.errors import CredentialsError, describe_os_error
from kbpg.common.secret import Secret
from kbpg.common.units import DAY
from kbpg.credentials import storage
from kbpg.credentials.model import BACKUP_KEY
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.transport.host import Output
from kbpg.inventory.backup import Backup
from kbpg.inventory.hosts import Host
from kbpg.on_host import backup as agent
from kbpg.on_host.backup.catalog import SeenBackup
from kbpg.on_host.backup.host import MAX_REPOSITORIES, SMALLEST_RESERVE, AgentSettings, ReplicaBackups
from kbpg.on_host.backup.verdict import Verdict
from kbpg.services.agent_zip import build_agent_zip
from kbpg.services.compat_backup_agent import LAUNCHER_ENTRY_POINT
from kbpg.services.files import NOT_FOUND_STATUS, combined_digest
from kbpg.services.layout import PGBACKREST, PGBACKREST_BACKUP, Layout, host_paths
from kbpg.services.templates import render, templates_directory
lazy from kbpg.credentials.certificates.parsing import common_name, parse_certificates

# --- Files on the hosts ---


CONTAINER_CONFIG_DIR = "/etc/pgbackrest"
"""Where `Layout.backup_config_dir` is mounted in the containers."""
CONFIG_FILE = "pgbackrest.conf"
AGENT_LAUNCHER, AGENT_ZIP = "backup.py", "agent.zip"
"""The backup agent's launcher and its code."""
AGENT_SETTINGS_FILE = "backup.json"
UPLOAD_SCRIPTS = ("processes.sh", "push.sh")
ARCHIVE_SCRIPTS = (*UPLOAD_SCRIPTS, "archive.sh")
"""Each is installed before the script that calls it."""
UPLOAD_LOCKS = tuple(f"repo{number + 1}.lock" for number in range(MAX_REPOSITORIES))
"""Their content must never change: replacing a file would end its lock in the middle of an upload."""
PUBLIC_FILES = frozenset(
    {*UPLOAD_LOCKS, *ARCHIVE_SCRIPTS, "restore.sh", "archive.env", AGENT_LAUNCHER, AGENT_SETTINGS_FILE}
)
"""Text files without secrets, whose diff may be shown."""
CONTAINER_REPOSITORY_DIR = "/repository"
"""Where a proxy's repository is mounted in its container."""


def tablespace_mounts(context: Context) -> list[str]:
    """Return the directories that may hold tablespaces: `postgresql.mounts`, except a repository."""
    inventory = context.inventory
    repositories = inventory.backup.repositories if inventory.backup else ()
    shared = {each.path for each in repositories if each.type == "directory"}
    return [path for path in inventory.postgresql.mounts if path not in shared]


def backup_container_name(context: Context) -> str:
    """Return the container that takes backups. Copies run in another one if there may be tablespaces."""
    return PGBACKREST_BACKUP if tablespace_mounts(context) else PGBACKREST


def repository_mounts(context: Context) -> tuple[str, ...]:
    """Return the mounts that a container on a db host needs to reach every repository; none without backups."""
    backup = context.inventory.backup
    if backup is None:
        return ()
    shared = [f"{each.path}:{each.path}:rw" for each in backup.repositories if each.type == "directory"]
    return f"{host_paths(context).backup_config_dir}:{CONTAINER_CONFIG_DIR}:ro", *shared


def render_backup_files(
    context: Context, host: Host, restoring_into: Context | None = None
) -> dict[str, bytes]:
    """Return a host's files in `Layout.backup_config_dir`, in the order to write them. Raises `CredentialsError`.

    `restoring_into` is the cluster whose host gets them, if that is another one.
    """
    backup = context.inventory.backup
    inventory = context.inventory
    assert backup is not None  # noqa: S101 (only called if the inventory has it)
    numbers = range(1, len(backup.repositories) + 1)

    def render_config(only: int = 0) -> bytes:
        return render(
            "backup/pgbackrest.conf.j2",
            host=host,
            backup=backup,
            only=only,
            cluster=inventory.cluster.name,
            days=math.ceil(backup.keep / DAY),
            secrets=context.credentials.external,
            server=inventory.repository_host,
            port=inventory.ports.backup,
            clients=_db_host_common_names(context) if host.role == "proxy" else (),
        ).encode()

    found = {CONFIG_FILE: render_config()}
    if host.role == "proxy":
        return found
    for each in backup.repositories:
        for key, name in ((each.key, _KEY_FILES.get(each.type, "")), (each.ca, f"{each.type}-ca.crt")):
            if key:
                found[name] = _read_key_file(context, key)
    # archive-push writes to every repository that it knows, so each also has a file of its own
    found |= {f"repo{number}.conf": render_config(number) for number in numbers}
    found[AGENT_SETTINGS_FILE] = _agent_settings_json(
        context, host, combined_digest(found.values()), tablespace_mounts(restoring_into or context)
    )
    found |= archive_script_files(backup)
    return found | {AGENT_ZIP: agent_zip(), AGENT_LAUNCHER: read_script(AGENT_LAUNCHER)}


def archive_script_files(backup: Backup) -> dict[str, bytes]:
    """Return archive_command and restore_command, and the files that they need, in the order to write them."""
    numbers = range(1, len(backup.repositories) + 1)
    found = dict.fromkeys(UPLOAD_LOCKS[: len(numbers)], b"# Written by kbpg. Locked during uploads.\n")
    found |= {name: read_script(name) for name in (*ARCHIVE_SCRIPTS, "restore.sh")}
    found["archive.env"] = (
        f"REPOSITORIES='{' '.join(map(str, numbers))}'\n"
        f"RESERVE_PERCENT={backup.disk_reserve}\nRESERVE_BYTES={SMALLEST_RESERVE}\n"
    ).encode()
    return found


def read_script(name: str) -> bytes:
    return (templates_directory() / "backup" / name).read_bytes()


@functools.cache
def agent_zip() -> bytes:
    """Return the agent as one file, so that it is replaced atomically. The same source gives the same bytes."""
    main = f"from {agent.__name__}.commands import main\n"
    return build_agent_zip(agent, main=main, main_file=LAUNCHER_ENTRY_POINT)


def repository_config_digest(context: Context, host: Host) -> str:
    """Return the digest of a db host's repository configuration. Raises `CredentialsError`."""
    return str(json.loads(render_backup_files(context, host)[AGENT_SETTINGS_FILE])["configuration"])


_KEY_FILES = {"sftp": "sftp.key", "gcs": "gcs.json"}


def _agent_settings_json(context: Context, host: Host, version: str, mounts: Iterable[str]) -> bytes:
    inventory = context.inventory
    backup = inventory.backup
    assert backup is not None  # noqa: S101 (see `render_backup_files`)
    settings = AgentSettings(
        cluster=inventory.cluster.name,
        superuser=inventory.cluster.superuser,
        port=inventory.ports.postgresql,
        tls=context.tls.mode == "require",
        at=backup.at,
        full_every=backup.full_every,
        prove_every=backup.restore_test_every,
        repositories=len(backup.repositories),
        streamed=next((n for n, each in enumerate(backup.repositories, 1) if each.type == "host"), 0),
        configuration=version,
        postgresql=inventory.versions.postgresql,
        keep=backup.keep,
        disk_reserve=backup.disk_reserve,
        mounts=tuple(mounts),
        replica_backups=_replica_backups(context, host),
    )
    return (json.dumps(asdict(settings), indent=1) + "\n").encode()


def _replica_backups(context: Context, host: Host) -> ReplicaBackups | None:
    inventory = context.inventory
    if not (inventory.backup and inventory.backup.from_replica):
        return None
    repositories = enumerate(inventory.backup.repositories, 1)
    return ReplicaBackups(
        port=inventory.ports.backup_replica,
        own_address=host.address,
        clients=_db_host_common_names(context),
        addresses={name: inventory.host(name).address for name in inventory.topology.current},
        repositories=[number for number, each in repositories if each.allows_replica_backups],
    )


def _db_host_common_names(context: Context) -> list[str]:
    """Return the common names of the db hosts' certificates. If kbpg issues them, these are the host names.

    Raises `CredentialsError`.
    """
    if context.pki.ca_key is not None:
        return [host.name for host in context.inventory.db]
    names = {
        host.name: common_name(parse_certificates(context.pki.hosts[host.name].certificate)[0])
        for host in context.inventory.db
    }
    for host, name in names.items():
        if not name:
            raise CredentialsError(
                f"the certificate of {host} has no common name, which pgBackRest needs to authorize the host",
                hint="reissue it with a common name, or use another type of repository",
            )
    return list(dict.fromkeys(names.values()))


def _read_key_file(context: Context, path: str) -> bytes:
    file = context.inventory.resolve_path(path)
    try:
        return storage.read(file)
    except OSError as error:
        raise CredentialsError(
            f"{file}: {describe_os_error(error)}",
            hint="correct backup.repositories in the inventory",
        ) from error


_SECRETS = {
    "cipher-pass": BACKUP_KEY,
    "s3-key": "BACKUP_S3_KEY",
    "s3-key-secret": "BACKUP_S3_SECRET",
    "azure-key": "BACKUP_AZURE_KEY",
}
"""The repository options that hold a secret, each with its name in the credentials file."""
_SECRET_LINE = re.compile(rf"^repo\d+-({'|'.join(_SECRETS)})=(.+)$", re.MULTILINE)


@dataclass(frozen=True)
class SecretsFact(ShellFact[Mapping[str, Secret]]):
    """The secrets in the configuration of a db host below `base`, by their names in the credentials file."""

    base: str

    @property
    def script(self) -> str:
        path = shlex.quote(f"{Layout(self.base).backup_config_dir}/{CONFIG_FILE}")
        return f"[ -e {path} ] || exit {NOT_FOUND_STATUS}; cat {path}"

    def parse(self, output: Output) -> Mapping[str, Secret]:
        """Return no secrets if this host takes no backups."""
        if output.status not in (0, NOT_FOUND_STATUS):
            raise NotKnown(f"could not read the backup configuration: {output.stderr.strip()}")
        return {_SECRETS[name]: Secret(value) for name, value in _SECRET_LINE.findall(output.stdout)}


# --- Output of `pgbackrest info` ---


@dataclass(frozen=True)
class Stanza:
    """The backups of one cluster in all repositories. `name` includes the cluster's system identifier.

    `unread` has the numbers of the repositories that reported a problem, whose contents are unknown.
    """

    name: str
    backups: tuple[SeenBackup, ...] = ()
    problems: tuple[str, ...] = ()
    unread: tuple[int, ...] = ()

    def with_verdicts(self, verdicts: Iterable[Verdict]) -> Stanza:
        backups = self.backups
        for verdict in verdicts:
            backups = tuple(verdict.mark(backups))
        return replace(self, backups=backups)


def parse_stanzas(info: Iterable[Mapping[str, Any]]) -> list[Stanza]:
    return [_parse_stanza(each) for each in info]


def _parse_stanza(info: Mapping[str, Any]) -> Stanza:
    problems = {
        int(each["key"]): f"repository {each['key']}: {str(each['status']['message']).partition(chr(10))[0]}"
        for each in info.get("repo") or ()
        if each["status"]["code"] not in (0, 2)  # 2: no backups yet
    }
    found = sorted((SeenBackup.parse(each) for each in info.get("backup") or ()), key=lambda each: each.ended)
    return Stanza(str(info["name"]), tuple(found), tuple(problems.values()), tuple(problems))
