"""List, take, check and expire backups, through the backup agent on the primary."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from kbpg.capabilities.backup.operations.repository_repair import repair_repositories
from kbpg.capabilities.backup.operations.restore_copy import await_archived, current_primary
from kbpg.capabilities.backup.services import agent
from kbpg.capabilities.backup.services.pgbackrest import (
    CONTAINER_REPOSITORY_DIR,
    Stanza,
    backup_container_name,
    parse_stanzas,
)
from kbpg.capabilities.backup.services.restore_state import connected_db_hosts
from kbpg.capabilities.backup.services.wal_stream import SafeFact
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import HostError, Refused
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.inventory.backup import Backup
from kbpg.on_host.backup.catalog import SeenBackup
from kbpg.on_host.backup.messages import (
    NO_BACKUP_YET,
    CheckArchiving,
    Expire,
    ListBackups,
    ListPastBackups,
    RecordPredecessor,
    RepairArchive,
    TakeBackup,
)
from kbpg.services.layout import repository_server_name


@dataclass(frozen=True)
class RepositoryContents:
    """What the repositories hold of this cluster (`own`), and of `former` clusters with its name.

    `repositories` are their types, in the inventory's order. `window` and `gaps` are as in docs/json.md. `surviving`
    is the latest recovery target if all db hosts were lost now.
    """

    own: Stanza
    former: Sequence[Stanza]
    repositories: Sequence[str]
    window: Sequence[Mapping[str, str | None]] = ()
    gaps: Sequence[Mapping[str, str | None]] = ()
    surviving: datetime | None = None

    def repository_type(self, backup: SeenBackup) -> str:
        number = backup.repository
        return self.repositories[number - 1] if number <= len(self.repositories) else str(number)


def require_backups(runtime: Runtime) -> Backup:
    if runtime.context.inventory.backup is None:
        raise Refused(
            "this cluster has no backups",
            hint="add `backup: {repositories: [{type: host}]}` to the inventory, then: kbpg apply-all",
        )
    return runtime.context.inventory.backup


def _primary_host(runtime: Runtime) -> Writer:
    require_backups(runtime)
    return runtime.hosts[find_primary(runtime)]


def read_repository_contents(runtime: Runtime, as_of: str | None = None) -> RepositoryContents:
    """Query the repositories from the primary or, without one, from any db host. Raises `Refused`, `HostError`."""
    require_backups(runtime)
    names = connected_db_hosts(runtime)
    with suppress(Refused):
        names = [find_primary(runtime)]
    if not names:
        raise Refused("no db host is reachable", hint="kbpg diagnose")
    for name in names[:-1]:
        with suppress(HostError):
            return _read_repository_contents_from(runtime, name, as_of)
    return _read_repository_contents_from(runtime, names[-1], as_of)


def _read_repository_contents_from(runtime: Runtime, name: str, as_of: str | None) -> RepositoryContents:
    found = agent.call_agent(runtime.hosts[name], ListPastBackups(as_of) if as_of else ListBackups())
    every = parse_stanzas(found.info)
    own = next((each for each in every if each.name == found.stanza), Stanza(found.stanza))
    fact = SafeFact(runtime.context.superuser_login())
    reaches_now = any(not each["to"] for each in found.window)
    safe = runtime.read(fact, name) if reaches_now else None
    if safe and found.spooled:  # PostgreSQL counts these segments as archived
        safe = replace(safe, archived=None)
    problems = [
        f"repository {each.repository}: {each.problem or f'the backups were not verified: {each.obstacle}'}"
        for each in found.verdicts
        if each.repository not in own.unread and (each.problem or each.obstacle not in (None, NO_BACKUP_YET))
    ]
    return RepositoryContents(
        replace(own.with_verdicts(found.verdicts), problems=(*own.problems, *problems)),
        [each for each in every if each is not own],
        [each.type for each in require_backups(runtime).repositories],
        found.window,
        found.gaps,
        safe.recoverable_until(datetime.now(UTC)) if safe else None,
    )


def back_up(
    runtime: Runtime, progress: agent.OnProgress, *, full: bool = False
) -> tuple[SeenBackup, list[str]]:
    """Take a backup in every repository. Return the last one, and the relations with corrupt pages."""
    request = TakeBackup("full" if full else "incr")
    result = agent.run_job(_primary_host(runtime), request, progress, backup_container_name(runtime.context))
    return SeenBackup.parse(result.backup), result.corrupt


def check_wal_archiving(runtime: Runtime) -> None:
    agent.call_agent(_primary_host(runtime), CheckArchiving(), backup_container_name(runtime.context))


def expire(runtime: Runtime, keep_full: int = 0) -> list[str]:
    """Apply the retention policy now, or keep only `keep_full` full backups. Return the expired backups."""
    container = backup_container_name(runtime.context)
    return agent.call_agent(_primary_host(runtime), Expire(keep_full), container)


def record_predecessor(runtime: Runtime, identifier: str) -> None:
    """Let the backups of the cluster with this system identifier expire, because an upgrade has replaced it."""
    agent.call_agent(_primary_host(runtime), RecordPredecessor(identifier))


@dataclass(frozen=True)
class RepairResult:
    """`restored` describes files and permissions, and `replaced` names WAL segments."""

    restored: list[str]
    replaced: list[str]


def repair(runtime: Runtime) -> RepairResult:
    backup = require_backups(runtime)
    restored = repair_repositories(runtime, backup.repositories)
    primary, _ = current_primary(runtime)
    return RepairResult(restored, repair_wal_archive(runtime) if primary else [])


def repair_wal_archive(runtime: Runtime) -> list[str]:
    """Replace archived WAL segments that differ from the primary's, and return their names."""
    primary = _primary_host(runtime)
    server = runtime.context.inventory.repository_host
    found = agent.call_agent(primary, RepairArchive())
    if server and (paths := [f"{CONTAINER_REPOSITORY_DIR}/{path}" for path in found.on_server]):
        runtime.hosts[server.name].run(
            ["docker", "exec", repository_server_name(runtime.context), "rm", "-f", *paths]
        )
    if found.segments:
        await_archived(runtime, primary.name, found.segments[-1])
    return found.segments
