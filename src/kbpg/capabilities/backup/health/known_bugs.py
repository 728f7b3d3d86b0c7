"""pgBackRest's part of the notice about versions with known bugs."""

from collections.abc import Iterable

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact
from kbpg.engine.model import CLUSTER
from kbpg.health.check import Observation
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.pgbackrest import release_numbers
from kbpg.services.pgbackrest_version import SERVICE_VERSION

FIXED_SUBKEYS = "2.59.3"
"""Earlier versions ignore OpenSSL's failure to get random data: https://pgbackrest.org/news.html#weak-encryption"""


def known_bug_queries(context: Context) -> tuple[Fact[object], ...]:
    """Return what to read on each db host. Its backup agent generates the subkeys of every type of repository."""
    return (SERVICE_VERSION,) if _encrypts(context) else ()


def check_pgbackrest_known_bugs(snapshot: Snapshot) -> Iterable[Observation]:
    if not _encrypts(snapshot.context):
        return
    affected = {}
    for host, version in snapshot.on_nodes(SERVICE_VERSION).items():
        if version and release_numbers(version) < release_numbers(FIXED_SUBKEYS):
            affected[host] = version
    if affected:
        yield Observation(
            CLUSTER,
            f"pgBackRest before {FIXED_SUBKEYS} can generate weak encryption subkeys",
            tuple(f"{host} runs {version}" for host, version in affected.items()),
            why="this happens if OpenSSL gets no random data, which is rare; whoever guesses such a subkey can "
            "read backups or WAL without BACKUP_KEY, and an update does not replace it",
            remedy="update pgBackRest (docs/backup.md#change-the-pgbackrest-version), "
            "then check the repositories (CHANGELOG.md#check-for-weak-encryption-subkeys)",
            subject="pgbackrest",
        )


def _encrypts(context: Context) -> bool:
    backup = context.inventory.backup
    return backup is not None and backup.encrypt
