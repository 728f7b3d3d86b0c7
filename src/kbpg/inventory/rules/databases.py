"""Rules for databases, and for their extensions, publications and slots."""

from collections.abc import Iterator

from kbpg.inventory.cdc import member_slot_name
from kbpg.inventory.document import Loc, format_value
from kbpg.inventory.extensions import extension_catalog
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.registry import Violation, find_duplicates, rule
from kbpg.inventory.rules.roles import describe_unknown_role
from kbpg.inventory.types import READ_SUFFIX, RESERVED_DATABASES, read_only_database_name

MAX_DATABASE_NAME_LENGTH = 63 - len(READ_SUFFIX)
"""NAMEDATALEN - 1, minus the suffix of PgBouncer's read-only name; names are ASCII."""


def _database_name_error(name: str) -> str | None:
    if name in RESERVED_DATABASES:
        return f'"{name}" is reserved: {RESERVED_DATABASES[name]}'
    if len(name) <= MAX_DATABASE_NAME_LENGTH:
        return None
    return (
        f"expected at most {MAX_DATABASE_NAME_LENGTH} characters (PgBouncer also serves it as "
        f"{read_only_database_name('NAME')}), "
        f"got {len(name)}: {format_value(name)}"
    )


@rule("databases", "cluster.database")
def check_database_names(inventory: Inventory) -> Iterator[Violation]:
    """Database names must not be reserved or too long, and must be unique, including their read-only names.

    One entry may have the name of the application database.
    """
    c = inventory.cluster
    taken = {
        c.database: "cluster.database",
        read_only_database_name(c.database): f"PgBouncer's read-only name for {c.database}",
    }
    for index, database in enumerate(inventory.databases):
        place: Loc = ("databases", index, "name")
        name = database.name
        read_only = read_only_database_name(database.name)
        if name == c.database and taken[name] == "cluster.database":
            taken[name] = f"the name of databases[{index}]"
            continue
        if error := _database_name_error(name):
            yield place, error
        elif name in taken:
            yield place, f'"{name}" is also {taken[name]}'
        elif read_only in taken:
            yield place, f"its read-only name in PgBouncer, {read_only}, is also {taken[read_only]}"
        taken.setdefault(name, f"the name of databases[{index}]")
        taken.setdefault(read_only, f"PgBouncer's read-only name for {name}")


@rule("databases", "cluster.database", "cluster.app_user")
def check_application_database_entry(inventory: Inventory) -> Iterator[Violation]:
    """The entry for the application database must not change its owner or pool size, which are set elsewhere."""
    user = inventory.cluster.app_user
    for index, database in enumerate(inventory.databases):
        if database.name != inventory.cluster.database:
            continue
        if database.owner not in (None, user):
            yield (
                ("databases", index, "owner"),
                f"must be {user} or omitted: the application role owns the application database",
            )
        if database.pool_size is not None:
            yield (
                ("databases", index, "pool_size"),
                "cannot be set for the application database: set pgbouncer.pool_size (per role) and "
                "pgbouncer.read_pool_size instead",
            )


@rule("databases", "roles")
def check_database_owners_and_duplicates(inventory: Inventory) -> Iterator[Violation]:
    known = {
        inventory.cluster.superuser,
        inventory.cluster.app_user,
        *(role.name for role in inventory.roles),
    }
    for index, database in enumerate(inventory.databases):
        if database.owner is not None and database.owner not in known:
            yield ("databases", index, "owner"), describe_unknown_role(database.owner, known)
        for key, names in (("schemas", database.schemas), ("extensions", database.extensions)):
            yield from find_duplicates(("databases", index, key), names)
        for position, schema in enumerate(database.schemas):
            if schema in ("public", "information_schema"):
                yield (
                    ("databases", index, "schemas", position),
                    f'"{schema}" already exists in every database',
                )


@rule("databases", "postgresql.extension_packages")
def check_extensions(inventory: Inventory) -> Iterator[Violation]:
    packaged = (each.name for each in inventory.postgresql.extension_packages)
    yield from find_duplicates(("postgresql", "extension_packages"), packaged)
    first: dict[str, str] = {}
    for index, database in enumerate(inventory.databases):
        for position, name in enumerate(database.extensions):
            if first.setdefault(name, database.name) == database.name:
                continue
            if (setup := extension_catalog(inventory).get(name)) and setup.is_limited_to_one_database:
                yield (
                    ("databases", index, "extensions", position),
                    f"{name} can be in only one database, and is already in {first[name]}",
                )


@rule("databases")
def check_publications(inventory: Inventory) -> Iterator[Violation]:
    """A publication has a unique name in its database, and either lists its contents or has all tables."""
    for index, database in enumerate(inventory.databases):
        place: Loc = ("databases", index, "publications")
        yield from find_duplicates(place, (each.name for each in database.publications))
        for position, each in enumerate(database.publications):
            if each.all_tables == bool(each.tables or each.schemas):
                yield (*place, position), "expected either all_tables: true, or a list of tables or schemas"
            yield from find_duplicates((*place, position, "tables"), each.tables)
            yield from find_duplicates((*place, position, "schemas"), each.schemas)


@rule("databases", "db")
def check_slots(inventory: Inventory) -> Iterator[Violation]:
    taken = {member_slot_name(host.name): f"the slot of db host {host.name}" for host in inventory.db}
    for index, database in enumerate(inventory.databases):
        for position, slot in enumerate(database.slots):
            if slot.name in taken:
                yield ("databases", index, "slots", position, "name"), f'"{slot.name}" is {taken[slot.name]}'
            taken.setdefault(slot.name, f"already a slot of database {database.name}")


@rule()
def check_application_database_name(inventory: Inventory) -> Iterator[Violation]:
    if error := _database_name_error(inventory.cluster.database):
        yield ("cluster", "database"), error
