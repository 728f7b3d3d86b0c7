"""Find what prevents an upgrade or an import, without changing anything."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

import psycopg

from kbpg.on_host.migration import search_path
from kbpg.on_host.migration.catalog import IN_EXTENSION, list_databases, list_relations
from kbpg.on_host.migration.import_roles import RoleImport
from kbpg.on_host.migration.messages import Image, Obstacle
from kbpg.on_host.migration.rules import (
    DATABASE_RULES,
    IMPORT,
    IMPORTS,
    IN_PLACE,
    LIVE,
    NOT_IN_EXTENSION,
    ONE_OWNER_RULES,
    REPLICATING,
    SERVER_RULES,
    Rule,
    select_tables,
)
from kbpg.on_host.migration.server import Server, SqlConnection

OLDEST_SOURCE = 13
RESTRICTED_REFRESH_SINCE = 17
"""From this version on, REFRESH MATERIALIZED VIEW ignores the session's search path."""


def extension_versions(files: Iterable[str]) -> dict[str, list[str]]:
    """Return the versions that an image can install or update from, by extension, given its file names."""
    names = sorted(files)
    known: dict[str, list[str]] = {
        name.removesuffix(".control"): [] for name in names if name.endswith(".control")
    }
    for name in names:
        extension, *versions = name.removesuffix(".sql").split("--")
        if extension in known and name.endswith(".sql"):
            known[extension] += [each for each in versions if each not in known[extension]]
    return known


def _keyless_tables(session: SqlConnection, mode: str, major: int) -> Iterator[Obstacle]:
    """`major` is the newest version that publishes. A subscriber uses the primary key whatever the identity is."""
    primary = {
        *session.column("select indrelid::regclass::text from pg_index where indisprimary and indimmediate")
    }
    tables = list_relations(session, extensions=mode == LIVE)
    keyless = [each for each in tables if not each.keyed and each.name not in primary]
    incomparable = []
    for table in keyless:
        try:
            # This only parses the query. Planning it would run the functions in the indexes
            session.prepare(f"select distinct * from only {table.name}" if table.columns else "select")
        except psycopg.errors.UndefinedFunction:
            incomparable.append(table.name)
        except psycopg.errors.InsufficientPrivilege:
            pass  # another rule reports it
    if incomparable:
        problem = "tables without a key have a column that cannot be compared, such as json"
        yield Obstacle("no-key", problem, "add a primary key", incomparable)
    if others := [each.name for each in keyless if each.name not in incomparable]:
        problem = (
            "tables without a key get REPLICA IDENTITY FULL until the end, which replicates updates slowly"
        )
        yield Obstacle("no-key", problem, "add a primary key to those that are large", others, blocking=False)
    if major >= 18:
        query = select_tables(
            "relkind = 'r' and exists (select from pg_attribute where attrelid = c.oid and attgenerated <> ''"
            " and coalesce((select bool_or(attnum = any(indkey)) from pg_index where indrelid = c.oid"
            " and case c.relreplident when 'd' then indisprimary and indimmediate when 'i' then "
            "indisreplident end), true))"
        )
        problem = (
            "PostgreSQL 18 rejects updates of published tables whose replica identity has a generated column"
        )
        fix = "use a key without it as the replica identity (not FULL), or use {other}"
        rule = Rule("generated-key", REPLICATING, problem, fix, query)
        yield from rule.check(session, mode)


def _extensions(session: SqlConnection, mode: str, image: Image) -> Iterator[Obstacle]:
    libraries = session.rows(
        "select oid::regprocedure::text, regexp_replace(probin, '^[$]libdir/|[.]so$', '', 'g') || '.so'"
        f" from pg_proc o where probin is not null and {NOT_IN_EXTENSION}"
    )
    if functions := sorted(name for name, library in libraries if library not in image.files):
        problem = "the target's image lacks the libraries of these functions"
        yield Obstacle(
            "library-missing", problem, "add their packages to the inventory, or drop them", functions
        )
    known = extension_versions(image.files)
    installed = session.rows(
        "select extname, extversion from pg_extension where {} or extname <> 'pg_cron' order by 1",
        mode not in IMPORTS,
    )
    if missing := [name for name, _ in installed if name not in known]:
        fix = "add them to the database's extensions in the inventory, or run DROP EXTENSION"
        yield Obstacle("extension-missing", "the target's image lacks extensions", fix, missing)
    if newer := [
        f"{name} {version}" for name, version in installed if version not in known.get(name, [version])
    ]:
        fix = (
            "for pgvector, raise versions.pgvector in the inventory; for an old version, run ALTER EXTENSION "
            "… UPDATE"
        )
        yield Obstacle("extension-version", "the target's image does not support these versions", fix, newer)


def _too_low(session: SqlConnection, needed: Mapping[str, int]) -> list[str]:
    """Return the settings to change for logical replication, as NAME=VALUE."""
    found = dict(session.rows("select name, setting from pg_settings"))
    level = [] if found["wal_level"] == "logical" else ["wal_level=logical"]
    return level + [
        f"{name}={least}" for name, least in needed.items() if int(found.get(name, least)) < least
    ]


def _settings_obstacle(changes: Sequence[str], other: str) -> Obstacle:
    return Obstacle(
        "wal-level",
        "logical replication needs other settings in this cluster",
        f"kbpg config set {' '.join(changes)}, which is one rolling restart; or use {other}",
        changes,
        inventory="postgresql:\n  parameters:\n"
        + "".join(f"    {each.replace('=', ': ')}\n" for each in changes),
    )


def _subscriber_obstacles(target: SqlConnection) -> Iterator[Obstacle]:
    origins, workers = target.rows(
        "select (select count(*) from pg_replication_origin), (select count(*) from pg_subscription where subenabled)"
    )[0]
    needed = {
        "max_active_replication_origins" if target.major >= 18 else "max_replication_slots": origins + 1,
        "max_logical_replication_workers": workers + 1,
        "max_worker_processes": workers + 2,
    }
    if changes := [each for each in _too_low(target, needed) if not each.startswith("wal_level")]:
        yield _settings_obstacle(changes, "--offline")


def _in_database(name: str, obstacles: Iterable[Obstacle]) -> Iterator[Obstacle]:
    return (replace(each, database=name) for each in obstacles)


def _schema_obstacles(session: SqlConnection, mode: str, image: Image) -> Iterator[Obstacle]:
    for rule in DATABASE_RULES:
        yield from rule.check(session, mode)
    yield from _extensions(session, mode, image)
    if functions := search_path.dependent_functions(
        session, in_views=image.major >= RESTRICTED_REFRESH_SINCE
    ):
        yield Obstacle(
            "search-path",
            "functions in constraints, indexes, generated columns or materialized views depend on the search path",
            "run ALTER FUNCTION … SET search_path FROM CURRENT",
            functions,
            blocking=mode != IN_PLACE,
        )
    if mode in REPLICATING:
        yield from _keyless_tables(session, mode, image.major if mode == LIVE else session.major)


def upgrade_obstacles(server: Server, mode: str, hosts: int, image: Image) -> Iterator[Obstacle]:
    databases = list_databases(server)
    count = len(databases)
    needed = {
        "max_logical_replication_workers": count,
        "max_worker_processes": count + 3,
        "max_replication_slots": count + hosts,
        "max_wal_senders": count + hosts + 2,
    }
    if mode == LIVE and (changes := _too_low(server.main, needed)):
        yield _settings_obstacle(changes, "--in-place")
    for rule in SERVER_RULES:
        yield from rule.check(server.main, mode)
    for name in databases:
        yield from _in_database(name, _schema_obstacles(server.database(name), mode, image))


def _replication_obstacles(source: Server, database: str) -> Iterator[Obstacle]:
    slots, senders = source.main.rows(
        "select (select count(*) from pg_replication_slots), (select count(*) from pg_stat_replication)"
    )[0]
    for_subscription = {"max_replication_slots": slots + 1, "max_wal_senders": senders + 2}
    changes = _too_low(source.main, for_subscription | {"max_replication_slots": slots + 2})
    if _too_low(source.main, for_subscription):
        fix = "change them on the source and restart it, or use --offline"
        yield Obstacle("wal-level", "logical replication needs other settings", fix, changes)
    elif changes:
        problem = "comparing the rows needs a second free replication slot"
        fix = "change this on the source and restart it, or add --skip-checksums to import start and cutover"
        yield Obstacle("verification-slot", problem, fix, changes, blocking=False)
    if source.main.value("select pg_is_in_recovery()"):
        yield Obstacle("standby", "the source is a standby", "connect to its primary, or use --offline")
    try:
        source.connect(database, replication="database").close()
    except psycopg.OperationalError as error:
        fix = "give it the REPLICATION attribute or the provider's replication role, or use --offline"
        yield Obstacle(
            "no-replication",
            "the user cannot open a replication connection",
            fix,
            [" ".join(str(error).split())],
        )


def import_obstacles(
    source: Server, target: Server, into: str, mode: str, image: Image, *, keep_roles: bool = False
) -> Iterator[Obstacle]:
    database = source.parameters["dbname"]
    theirs = source.main.major
    ours = target.main.major
    if not OLDEST_SOURCE <= theirs <= ours:
        fix = f"upgrade {'the source' if theirs < OLDEST_SOURCE else 'this cluster'} first"
        yield Obstacle(
            "version", f"the source has PostgreSQL {theirs}; expected {OLDEST_SOURCE} to {ours}", fix
        )
        return
    has_column_versions = "select from pg_attribute where attoptions::text ~ 'pg_attver=' limit 1"
    if source.main.rows(has_column_versions) and not target.main.value(
        "select to_regproc('binary_upgrade_set_next_attribute_versions')"
    ):
        problem = "the source is a newer minor release, whose columns this cluster's pg_dump cannot dump"
        yield Obstacle("version", problem, "run kbpg images update")
    if contents := user_data(target.database(into)):
        fix = "choose an empty database with --database; kbpg app NAME creates one"
        yield Obstacle("not-empty", "the target database is not empty", fix, contents, into)
    if mode == IMPORT:
        yield from _replication_obstacles(source, database)
        yield from _subscriber_obstacles(target.main)
    for rule in SERVER_RULES:
        yield from rule.check(source.main, mode)
    yield from _in_database(database, _schema_obstacles(source.main, mode, image))
    yield from _in_database(database, _collations(source.main, target.database(into)))
    if keep_roles:
        yield from RoleImport(source.main, target.main).obstacles()
    else:
        yield from _in_database(database, _one_owner_obstacles(source.main, target.main, mode))


def _one_owner_obstacles(source: SqlConnection, target: SqlConnection, mode: str) -> Iterator[Obstacle]:
    for rule in ONE_OWNER_RULES:
        yield from rule.check(source, mode)
    in_policies = "select distinct rolname::text from pg_policy, pg_roles r where r.oid = any(polroles)"
    if roles := set(source.column(in_policies)) - set(target.column("select rolname::text from pg_roles")):
        problem = "policies name roles that this cluster lacks"
        yield Obstacle("policy-roles", problem, "add them to the inventory", sorted(roles))


def _collations(source: SqlConnection, target: SqlConnection) -> Iterator[Obstacle]:
    default = (
        "select coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale', datcollate)"
        " from pg_database d where datname = current_database()"
    )
    before = source.value(default)
    after = target.value(default)
    if before.lower().replace("-", "") != after.lower().replace("-", ""):
        fix = "to keep it, import into a database with that locale in the inventory"
        yield Obstacle(
            "collation", f"text will be sorted by {after} instead of {before}", fix, blocking=False
        )
    system = "select collname::text from pg_collation where collnamespace = 'pg_catalog'::regnamespace"
    used = (
        f"{system} and oid in (select attcollation from pg_attribute union select unnest(indcollation) from "
        "pg_index)"
    )
    if missing := set(source.column(used)) - set(target.column(system)):
        fix = "change the columns and indexes to a collation that this cluster has"
        yield Obstacle("collation", "this cluster lacks collations that are in use", fix, sorted(missing))


def user_data(session: SqlConnection) -> list[str]:
    """Return the relations, functions and large objects of a database that no extension owns."""
    return session.column(f"""
{select_tables(f"relkind in ('r', 'p', 'm', 'v', 'f', 'S') and not {IN_EXTENSION}")}
union all select oid::regprocedure::text from pg_proc p where oid >= 16384
   and not exists (select from pg_depend where classid = 'pg_proc'::regclass and objid = p.oid and deptype = 'e')
union all (select 'large objects' from pg_largeobject_metadata limit 1)""")
