"""Rules for PostgreSQL's parameters: the cluster's, and those of a role or database."""

from collections.abc import Iterator, Mapping

from kbpg.inventory.document import Loc, format_value
from kbpg.inventory.model import Inventory, Setting
from kbpg.inventory.rules.registry import Violation, rule
from kbpg.inventory.rules.roles import APPLICATION_TIMEOUTS
from kbpg.inventory.services import MANAGED_PARAMETERS
from kbpg.inventory.types import normalize_parameter_units

FORBIDDEN_SESSION_SETTINGS = {"session_authorization": "sessions must run as the role that logged in"}
FORBIDDEN_SESSION_SETTINGS |= {
    name: why for name, why in MANAGED_PARAMETERS.items() if name != "default_transaction_read_only"
}
"""Settings that cannot be set on any role or database, and why."""
FORBIDDEN_SHARED_SETTINGS = {
    "role": "only an additional role can act as another",
    "default_transaction_read_only": "kbpg and the application need to write",
    "idle_session_timeout": "it would terminate PgBouncer's idle server connections",
}
"""Settings that cannot be set on a database or on the application role, and why."""
TIMEOUTS = {
    "idle_in_transaction_session_timeout": "idle_in_transaction_timeout",
    "statement_timeout": "statement_timeout",
}
"""Maps the settings that have a dedicated key in a role's entry to that key."""


@rule("databases", "roles", "cluster.database", "cluster.app_user", "cluster.synchronous")
def check_role_and_database_settings(inventory: Inventory) -> Iterator[Violation]:
    """Role and database settings must not break kbpg or PgBouncer, or duplicate a dedicated key."""
    for index, database in enumerate(inventory.databases):
        application = database.name == inventory.cluster.database
        yield from _check_settings(
            inventory, ("databases", index), database.settings, FORBIDDEN_SHARED_SETTINGS, application
        )
    for index, role in enumerate(inventory.roles):
        place: Loc = ("roles", index)
        application = role.name == inventory.cluster.app_user
        yield from _check_settings(
            inventory, place, role.settings, FORBIDDEN_SHARED_SETTINGS if application else {}, application
        )
        if role.settings and not role.login:
            yield (
                (*place, "settings"),
                f'"{role.name}" cannot log in: set login: true, or remove the settings',
            )
        for name, key in TIMEOUTS.items():
            if name not in role.settings:
                continue
            if getattr(role, key) is not None:
                yield (*place, "settings", name), f"also set by this role's {key}: remove one of them"
            elif application and APPLICATION_TIMEOUTS[key] in inventory.postgresql.model_fields_set:
                other = f"postgresql.{APPLICATION_TIMEOUTS[key]}"
                yield (*place, "settings", name), f"also set by {other}: remove one of them"


def _check_settings(
    inventory: Inventory,
    place: Loc,
    settings: Mapping[str, Setting],
    more: Mapping[str, str],
    application: bool,
) -> Iterator[Violation]:
    refused = {**FORBIDDEN_SESSION_SETTINGS, **more}
    for name, value in settings.items():
        where = (*place, "settings", name)
        if value is None:
            continue
        if name in refused:
            yield where, f"cannot be set here: {refused[name]}"
        elif name == "synchronous_commit" and application and _can_lose_commits(inventory, value):
            yield where, _describe_commit_loss(value)
        elif isinstance(value, str) and "." not in name:
            try:
                normalize_parameter_units(value)
            except ValueError as error:
                yield where, str(error)


PATRONI_MINIMUMS = {
    "max_wal_senders": 3,
    "max_replication_slots": 4,
    "max_worker_processes": 2,
    "max_locks_per_transaction": 32,
    "max_prepared_transactions": 0,
}
"""From `CMDLINE_OPTIONS` in patroni/postgresql/config.py; Patroni replaces a lower value with its default."""

WAL_LEVELS = ("replica", "logical")
"""The `wal_level` values that `CMDLINE_OPTIONS` allows; Patroni replaces any other with its default."""


@rule("cluster.synchronous", "postgresql.parameters.synchronous_commit")
def check_synchronous_commit(inventory: Inventory) -> Iterator[Violation]:
    value = inventory.postgresql.parameters.get("synchronous_commit", "on")
    if _can_lose_commits(inventory, value):
        yield ("postgresql", "parameters", "synchronous_commit"), _describe_commit_loss(value)


def _can_lose_commits(inventory: Inventory, value: Setting) -> bool:
    weak = str(value).lower() in {"off", "local", "false", "0", "no"}
    return weak and inventory.cluster.synchronous != "off"


def _describe_commit_loss(value: Setting) -> str:
    return (
        f'"{str(value).lower()}" can lose acknowledged commits in a failover: if that is intended, '
        "set cluster.synchronous to off"
    )


@rule("postgresql.parameters.wal_level")
def check_wal_level(inventory: Inventory) -> Iterator[Violation]:
    value = inventory.postgresql.parameters.get("wal_level")
    where = ("postgresql", "parameters", "wal_level")
    if value == "replica" and any(each.slots or each.publications for each in inventory.databases):
        yield where, "slots and publications need logical: remove this setting"
    elif value is not None and value not in WAL_LEVELS:
        why = ": replication would not work" if value == "minimal" else ""
        yield where, f"expected replica or logical, got {format_value(value)}{why}"


@rule("postgresql.parameters")
def check_parameter_minimums(inventory: Inventory) -> Iterator[Violation]:
    for name, minimum in PATRONI_MINIMUMS.items():
        value = inventory.postgresql.parameters.get(name)
        if value is None:
            continue
        where: Loc = ("postgresql", "parameters", name)
        if isinstance(value, bool) or not str(value).isdecimal():
            yield where, f"expected a whole number, got {format_value(value)}"
        elif int(value) < minimum:
            yield where, f"expected {minimum} or more, got {value}: Patroni ignores lower values"


@rule("postgresql.parameters.track_commit_timestamp")
def check_track_commit_timestamp(inventory: Inventory) -> Iterator[Violation]:
    """Reject values that Patroni's parse_bool cannot parse: it would silently leave the setting off."""
    value = inventory.postgresql.parameters.get("track_commit_timestamp")
    if value is not None and str(value).lower() not in ("on", "true", "yes", "1", "off", "false", "no", "0"):
        yield (
            ("postgresql", "parameters", "track_commit_timestamp"),
            f"expected on or off, got {format_value(value)}",
        )
