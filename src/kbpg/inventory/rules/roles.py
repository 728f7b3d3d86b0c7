"""Rules for roles, memberships and grants."""

from collections.abc import Iterable, Iterator

from kbpg.inventory.access_rules import access_of, groups_of
from kbpg.inventory.document import Loc, format_value
from kbpg.inventory.majors import MAJOR_VERSIONS
from kbpg.inventory.model import PLACEHOLDER_NAME_PREFIX, Inventory
from kbpg.inventory.rules.registry import Violation, find_duplicates, rule
from kbpg.inventory.types import RESERVED_ROLES

ALLOWED_PREDEFINED_ROLES = frozenset(
    {
        "pg_checkpoint",
        "pg_monitor",
        "pg_read_all_data",
        "pg_read_all_settings",
        "pg_read_all_stats",
        "pg_signal_backend",
        "pg_stat_scan_tables",
        "pg_use_reserved_connections",
        "pg_write_all_data",
    }
)
"""PostgreSQL 16's predefined roles (manual, 22.5) that a role may be a member of."""
SUPERUSER_EQUIVALENT_ROLES = frozenset(
    {"pg_execute_server_program", "pg_read_server_files", "pg_write_server_files"}
)
"""The predefined roles whose members can gain superuser privileges (same section of the manual)."""


def _major_version_that_added(role: str) -> int | None:
    versions = (each.number for each in MAJOR_VERSIONS.values() if role in each.newer_predefined_roles)
    return min(versions, default=None)


DATABASE_ACCESS_LEVELS = ("connect", "create", "none")
SCHEMA_ACCESS_LEVELS = ("read", "write", "create", "none")


APPLICATION_TIMEOUTS = {
    "idle_in_transaction_timeout": "app_idle_in_transaction_timeout",
    "statement_timeout": "app_statement_timeout",
}
"""Maps keys of a role's entry to the equivalent `postgresql` keys for the application role."""


@rule("roles", "cluster.app_user", "postgresql")
def check_application_role_entry(inventory: Inventory) -> Iterator[Violation]:
    """The entry for the application role must not disable login or repeat a timeout set under `postgresql`."""
    for index, role in enumerate(inventory.roles):
        if role.name != inventory.cluster.app_user:
            continue
        if not role.login:
            yield ("roles", index, "login"), "must be true or omitted: the application logs in as this role"
        for key, other in APPLICATION_TIMEOUTS.items():
            if getattr(role, key) is not None and other in inventory.postgresql.model_fields_set:
                yield ("roles", index, key), f"also set by postgresql.{other}: remove one of them"


def describe_unknown_role(name: str, known: Iterable[str]) -> str:
    return f"no role {format_value(name)} in this inventory, expected one of {_format_names(known)}"


def _format_names(names: Iterable[str]) -> str:
    return ", ".join(sorted(name for name in names if not name.startswith(PLACEHOLDER_NAME_PREFIX)))


@rule("roles", "proxies")
def check_role_entries(inventory: Inventory) -> Iterator[Violation]:
    """Role names must be unique, not reserved and not the superuser's.

    A connection limit must allow one connection per proxy. Session options require a role that can log in.
    """
    taken = {inventory.cluster.superuser: "cluster.superuser"}
    for index, role in enumerate(inventory.roles):
        place: Loc = ("roles", index, "name")
        if role.name in RESERVED_ROLES:
            yield place, f'"{role.name}" is reserved: {RESERVED_ROLES[role.name]}'
        elif role.name == "postgres":
            yield place, '"postgres" is reserved: by convention it is a superuser, not an application role'
        elif role.name in taken:
            yield place, f'"{role.name}" is also {taken[role.name]}'
        taken.setdefault(role.name, f"the name of roles[{index}]")
        if role.replication and not role.login:
            yield ("roles", index, "replication"), "requires login: true, because members do not inherit it"
        # A role's settings apply to its own sessions, not to those of its members
        given = {key: "this timeout" for key in APPLICATION_TIMEOUTS if getattr(role, key) is not None}
        given |= {"direct_from": "this list"} if role.direct_from else {}
        for key, what in () if role.login else given.items():
            yield ("roles", index, key), f'"{role.name}" cannot log in: set login: true, or remove {what}'
        limit = role.connection_limit
        proxies = len(inventory.proxies)
        if limit is not None and limit < proxies:
            yield (
                ("roles", index, "connection_limit"),
                f"expected {proxies} or more, one for each proxy's PgBouncer, got {limit}",
            )


@rule("roles", "versions.postgresql")
def check_memberships(inventory: Inventory) -> Iterator[Violation]:
    """Memberships must name known roles, must not lead to superuser privileges, and must not form a cycle."""
    c = inventory.cluster
    known = {c.app_user, *(role.name for role in inventory.roles)}
    for index, role in enumerate(inventory.roles):
        yield from find_duplicates(("roles", index, "member_of"), role.member_of)
        for position, group in enumerate(role.member_of):
            place: Loc = ("roles", index, "member_of", position)
            if group in SUPERUSER_EQUIVALENT_ROLES or group == c.superuser:
                yield place, f"members of {group} can become superuser"
            elif since := _major_version_that_added(group):
                if inventory.versions.postgresql < since:
                    yield place, f"{group} requires PostgreSQL {since} or newer"
            elif group not in known | ALLOWED_PREDEFINED_ROLES:
                yield (
                    place,
                    f"{describe_unknown_role(group, known)}, or a predefined role: "
                    f"{_format_names(ALLOWED_PREDEFINED_ROLES)}",
                )
            elif role.name == group or role.name in groups_of(inventory, group):
                yield place, f"{role.name} would be a member of itself"


@rule("roles")
def check_role_setting(inventory: Inventory) -> Iterator[Violation]:
    """A role with the setting `role` must be a member of that role, and have an access rule if that one has."""
    for index, role in enumerate(inventory.roles):
        if role.acts_as is None:
            continue
        place: Loc = ("roles", index, "settings", "role")
        if role.acts_as not in groups_of(inventory, role.name):
            yield place, f"{role.name} is not a member of {format_value(role.acts_as)}: add it to member_of"
        elif access_of(inventory, role.acts_as).is_restricted and not role.access.is_restricted:
            yield place, f"the access rule of {role.acts_as} does not apply to {role.name}: give it one too"


@rule("roles", "databases")
def check_grants(inventory: Inventory) -> Iterator[Violation]:
    """Grants must name a known database or schema, only once, with an access level that applies to it."""
    schemas = {database.name: {"public", *database.schemas} for database in inventory.all_databases}
    schemas[inventory.cluster.database].add(inventory.cluster.app_user)
    owners = {database.name: inventory.owner_of(database) for database in inventory.all_databases}
    for index, role in enumerate(inventory.roles):
        yield from find_duplicates(("roles", index, "grants"), (grant.on for grant in role.grants))
        for position, grant in enumerate(role.grants):
            place: Loc = ("roles", index, "grants", position)
            database, _, schema = grant.on.partition(".")
            if database not in schemas:
                names = _format_names(schemas)
                yield (*place, "on"), f'no database "{database}" in this inventory, expected one of {names}'
            elif schema and schema not in schemas[database]:
                names = ", ".join(sorted(schemas[database]))
                yield (
                    (*place, "on"),
                    f'no schema "{schema}" of {database} in this inventory, expected one of {names}',
                )
            elif owners.get(database) == role.name:
                yield (*place, "on"), f"{role.name} owns {database} and already has all privileges on it"
            allowed = SCHEMA_ACCESS_LEVELS if schema else DATABASE_ACCESS_LEVELS
            if grant.access not in allowed:
                where = "on a schema" if schema else "on a database"
                yield (*place, "access"), f"expected one of {', '.join(allowed)} {where}, got {grant.access}"


@rule()
def check_reserved_role_names(inventory: Inventory) -> Iterator[Violation]:
    c = inventory.cluster
    for key, value in (("superuser", c.superuser), ("app_user", c.app_user)):
        if value in RESERVED_ROLES:
            yield ("cluster", key), f'"{value}" is reserved: {RESERVED_ROLES[value]}'
    if c.app_user == "postgres":
        yield (
            ("cluster", "app_user"),
            '"postgres" is reserved: by convention it is a superuser, not an application role',
        )


@rule("cluster.superuser", "cluster.app_user")
def check_app_user_is_not_superuser(inventory: Inventory) -> Iterator[Violation]:
    if inventory.cluster.superuser == inventory.cluster.app_user:
        yield (
            ("cluster", "app_user"),
            "must differ from cluster.superuser: the application must not be a superuser",
        )
