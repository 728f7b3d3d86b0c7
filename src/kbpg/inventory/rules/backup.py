"""Rules for backup repositories, schedules and WAL archiving."""

from collections.abc import Iterator

from kbpg.common.units import DAY, HOUR
from kbpg.inventory.backup import REPOSITORY_KEYS, Repository
from kbpg.inventory.document import Loc, validate_base_dir
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.mounts import base_dir_overlap_error, mount_path_error
from kbpg.inventory.rules.registry import Violation, rule

MAX_REPOSITORIES = 4
ARCHIVE_PARAMETERS = ("archive_mode", "archive_command", "archive_library", "archive_timeout")
"""PostgreSQL settings that `backup:` manages."""
_ARCHIVE_PARAMETER_HINTS = {
    "archive_command": "; WAL that it has already archived stays where it is, see docs/backup.md",
    "archive_timeout": " (backup.archive_timeout)",
}


@rule("backup")
def check_repositories(inventory: Inventory) -> Iterator[Violation]:
    """There must be one to four repositories, one per type, each with the keys of its type."""
    if inventory.backup is None:
        return
    place: Loc = ("backup", "repositories")
    listed = inventory.backup.repositories
    if not listed:
        yield place, 'expected at least one, such as "- type: host", which uses the disk of the last proxy'
    elif len(listed) > MAX_REPOSITORIES:
        yield place, f"expected at most {MAX_REPOSITORIES}, got {len(listed)}"
    seen = set[str]()
    for index, repository in enumerate(listed):
        if repository.type in seen:
            yield (
                (*place, index, "type"),
                f"there is already a repository of type {repository.type}: only one per type is allowed",
            )
        seen.add(repository.type)
        for key, text in _repository_key_errors(repository):
            yield (*place, index, key), text
    if inventory.backup.stream_wal and "host" not in seen:
        yield ("backup", "stream_wal"), "requires a repository of type host, whose proxy receives the WAL"
    if inventory.backup.from_replica and not any(each.allows_replica_backups for each in listed):
        yield (
            ("backup", "from_replica"),
            "requires a repository of another type than host, such as s3 or sftp",
        )


def _repository_key_errors(repository: Repository) -> Iterator[tuple[str, str]]:
    """Yield an error for each key that is missing, or not allowed for this repository type."""
    needed, possible = REPOSITORY_KEYS[repository.type]
    for key, field in Repository.model_fields.items():
        given = key != "type" and getattr(repository, key) != field.default
        if key in needed and not given:
            yield key, f"missing: required for a repository of type {repository.type}"
        elif given and key not in (*needed, *possible):
            owners = " or ".join(
                kind for kind, (must, may) in REPOSITORY_KEYS.items() if key in (*must, *may)
            )
            yield key, f"applies to repositories of type {owners}, not {repository.type}"
    if len(repository.fingerprint) > 1:
        yield (
            "fingerprint",
            "expected only one: that of the server's ECDSA key, or of its Ed25519 key if it has no ECDSA key",
        )


@rule("backup", "db", "proxies", "cluster.base_dir")
def check_repository_locations(inventory: Inventory) -> Iterator[Violation]:
    """A `host` repository must be on a proxy and outside base_dir; a `directory` repository must be mountable."""
    for index, repository in enumerate(inventory.backup.repositories if inventory.backup else ()):
        place: Loc = ("backup", "repositories", index)
        if repository.type == "host" and repository.host:
            name = repository.host
            if inventory.is_db(name) and not inventory.is_proxy(name):
                yield (
                    (*place, "host"),
                    f'"{name}" is a db host, and backups must survive its loss: use a proxy',
                )
            elif not inventory.is_proxy(name):
                yield (*place, "host"), f'no proxy "{name}" in this inventory'
        if repository.type in ("host", "directory") and repository.path:
            unfit = base_dir_overlap_error if repository.type == "host" else mount_path_error
            try:
                why = unfit(inventory, validate_base_dir(repository.path))
            except ValueError as error:
                why = str(error)
            if why:
                yield (*place, "path"), why


@rule("backup.keep", "backup.full_every", "backup.restore_test_every")
def check_backup_intervals(inventory: Inventory) -> Iterator[Violation]:
    """Retention must cover the interval between full backups, and restore tests need time to finish."""
    backup = inventory.backup
    if backup is None:
        return
    if backup.keep < backup.full_every:
        yield (
            ("backup", "keep"),
            f"expected full_every ({_format_days(backup.full_every)}) or more, got {_format_days(backup.keep)}",
        )
    if 0 < backup.restore_test_every < HOUR:
        yield (
            ("backup", "restore_test_every"),
            f"expected an hour or more, or 0 for never, got {backup.restore_test_every} s: write days as 7d",
        )


def _format_days(seconds: int) -> str:
    return f"{round(seconds / DAY, 2):g}d"


@rule("backup")
def check_archive_parameters_unset(inventory: Inventory) -> Iterator[Violation]:
    """Archiving settings that `backup:` manages must not also be set under `postgresql.parameters`."""
    for name in ARCHIVE_PARAMETERS if inventory.backup else ():
        if name in inventory.postgresql.parameters:
            more = _ARCHIVE_PARAMETER_HINTS.get(name, "")
            yield ("postgresql", "parameters", name), f"remove it, because the backup section sets it{more}"
