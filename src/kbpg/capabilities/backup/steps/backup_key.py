"""The requirement of step 00 that protects the key of existing backups."""

from collections.abc import Iterable, Iterator

from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.capabilities.backup.services.pgbackrest import CONFIG_FILE, SecretsFact
from kbpg.credentials.model import BACKUP_KEY, ExtraSecrets
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.model import CONTROLLER, Requirement, Stage, on_each
from kbpg.on_host.backup.catalog import OTHER_KEY
from kbpg.services.files import FileFact
from kbpg.services.layout import host_paths
from kbpg.steps.s00_credentials import CredentialsFact


class BackupKeyNotLost(Requirement):
    """Never generate a key for existing backups: if the file has none, the host must have no backup configuration."""

    id = "backup key:lost"

    def __init__(self, context: Context) -> None:
        self._file = CredentialsFact.from_context(context)
        self._there = FileFact(f"{host_paths(context).backup_config_dir}/{CONFIG_FILE}", secret=True)
        self.facts = (self._there,)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return [(CONTROLLER, self._file), (place, self._there)]

    def problem(self, facts: Facts) -> list[str]:
        found = facts.get(self._file, CONTROLLER)
        if (found is not None and BACKUP_KEY in found.values) or facts.get(self._there) is None:
            return []
        return [
            f"{self._file.path} has no {BACKUP_KEY}, but this host already takes backups ({self._there.path}), which "
            "would be unreadable with a new key",
            f"hint: restore the line {BACKUP_KEY}=… from your copy of the file; if the backups were never encrypted, "
            "set backup.encrypt to false",
        ]


class SameBackupKey(Requirement):
    """The host's backup key is the one in the file. Otherwise a run would overwrite the key to the backups."""

    id = "backup key:another"

    def __init__(self, context: Context) -> None:
        self._path = context.inventory.credentials_path
        self._scope = context.scope
        self._key = context.credentials.external.get(BACKUP_KEY)
        self._there = SecretsFact(host_paths(context).base)
        self._state = BackupStateFact(host_paths(context).base)
        self.facts = (self._there, self._state)

    def problem(self, facts: Facts) -> list[str]:
        """A key that cannot decrypt the repository may be replaced. A host that `--host` excludes may be down."""
        if facts.here not in self._scope and facts.get_or_none(self._there) is None:
            return []
        used = facts.get(self._there).get(BACKUP_KEY, self._key)
        state = facts.get_or_none(self._state)
        if used == self._key or (state is not None and OTHER_KEY in state.error):
            return []
        return [
            f"{BACKUP_KEY} in {self._path} differs from the key that this host encrypts backups with, so they would "
            "become unreadable",
            f"hint: remove the line {BACKUP_KEY}=… from the file, and kbpg will read the key from the db hosts",
        ]


def backup_key_requirement(context: Context) -> Iterator[Stage]:
    """Yield the check that must pass before a backup key is written, on the controller or on the hosts."""
    if BACKUP_KEY in ExtraSecrets.from_inventory(context.inventory).external:
        known = BackupKeyNotLost if BACKUP_KEY in context.credentials.generated else SameBackupKey
        places = on_each(context.db_names, known(context))
        yield Stage("check the backup key", places, requirement=True, unlimited=True)
