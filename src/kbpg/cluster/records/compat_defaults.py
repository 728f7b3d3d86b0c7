"""The defaults that have changed since kbpg 0.8, and what that means for a cluster whose inventory omits the key."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import cast

from kbpg.cluster.records.applied import Revision
from kbpg.cluster.records.snapshot import Settings
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import Section


@dataclass(frozen=True)
class ChangedDefault:
    """Its values are written as in a revision's settings."""

    key: str
    former: str
    effects: tuple[str, ...]

    @property
    def current(self) -> str:
        section, name = self.key.split(".")
        model = cast("type[Section]", Inventory.model_fields[section].annotation)
        value = model.model_fields[name].default
        return value if isinstance(value, str) else json.dumps(value)

    def value_in_effect(self, revisions: Sequence[Revision]) -> str:
        """Only a complete run is known to have changed it. A cluster without a record is older than the change."""
        complete = [each for each in revisions if each.result == "applied"]
        for revision in complete[-1:] or revisions[:1]:
            return revision.settings.get(self.key) or revision.defaults.get(self.key, self.former)
        return self.former

    def lines(self) -> list[str]:
        return [
            f"{self.key}: the default has changed from {self.former} to {self.current}",
            *(f"  {effect}" for effect in self.effects),
            f"  to keep the old behaviour, set {self.key}: {self.former}",
        ]


SUPERUSER_ACCESS = ChangedDefault(
    "pgbouncer.superuser_access",
    "true",
    ("PgBouncer rejects the superuser, which must connect to ports.primary instead",),
)
CHANGED_DEFAULTS = (
    ChangedDefault(
        "pgbouncer.isolation",
        "idle",
        (
            "session state ends with each transaction, which costs a round trip",
            "before PostgreSQL 18, a search_path in the connection string is now honoured, and a transaction that "
            "changes or resets search_path (as asyncpg's pool does with RESET ALL) costs a new server connection",
        ),
    ),
    SUPERUSER_ACCESS,
    ChangedDefault(
        "prepare.firewall",
        "off",
        (
            "the db hosts' ports, HAProxy's statistics and the metrics are closed to machines that the inventory "
            "does not name; SSH and the proxies' client ports stay open (docs/firewall.md)",
        ),
    ),
    ChangedDefault(
        "versions.pgvector",
        "0.8.1",
        (
            "the nodes get a new image, with one switchover, and then ALTER EXTENSION vector UPDATE runs in the "
            "inventory's databases; that cannot be undone, and indexes need no rebuild",
            "a base image in build.images.pgvector must have the new version",
        ),
    ),
    ChangedDefault(
        "haproxy.balance",
        "leastconn",
        ("all new connections from one address to ports.replicas go to the same replica",),
    ),
    ChangedDefault(
        "cluster.failsafe_mode",
        "false",
        ("without a quorum in the consensus store, writes continue while the primary reaches every db host",),
    ),
    ChangedDefault(
        "build.patch_patroni",
        "true",
        (
            "Patroni gets only the patches that this inventory needs: the nodes get a new image, with one "
            "switchover, and a failover may take about a second longer",
        ),
    ),
    ChangedDefault(
        "cluster.protect",
        "false",
        ("clients are not affected; an outdated inventory, or removing a host, needs a confirmation",),
    ),
)


def current_defaults() -> dict[str, str]:
    return {each.key: each.current for each in CHANGED_DEFAULTS}


def pending_defaults(revisions: Sequence[Revision], settings: Settings) -> list[ChangedDefault]:
    """Return the defaults that an inventory with these settings would change in an installed cluster."""
    omitted = [each for each in CHANGED_DEFAULTS if each.key not in settings]
    return [each for each in omitted if each.value_in_effect(revisions) == each.former]
