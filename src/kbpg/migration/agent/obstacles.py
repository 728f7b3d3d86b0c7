"""Find what prevents an upgrade or an import, without changing anything."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import psycopg

from kbpg.migration.agent.catalog import IN_EXTENSION, USER_RELATIONS, list_databases, list_relations
from kbpg.migration.agent.server import Server, Session

LIVE, IN_PLACE, IMPORT, OFFLINE = "live", "in-place", "import", "offline"
UPGRADES, IMPORTS, REPLICATING = (LIVE, IN_PLACE), (IMPORT, OFFLINE), (LIVE, IMPORT)
OLDEST_SOURCE = 13


@dataclass(frozen=True)
class Obstacle:
    """One that is not `blocking` only needs the user's attention."""

    id: str
    problem: str
    fix: str
    objects: Sequence[str] = ()
    database: str = ""
    blocking: bool = True


@dataclass(frozen=True)
class Rule:
    """`query` lists the objects. `{other}` in `fix` is the option that does without logical replication."""

    id: str
    modes: Sequence[str]
    problem: str
    fix: str
    query: str
    blocking: bool = True

    def check(self, session: Session, mode: str, database: str = "") -> Iterator[Obstacle]:
        if mode in self.modes and (objects := session.column(self.query)):
            fix = self.fix.format(other="--in-place" if mode == LIVE else "--offline")
            yield Obstacle(self.id, self.problem, fix, sorted(objects), database, self.blocking)


def _tables(condition: str) -> str:
    return f"select c.oid::regclass::text from {USER_RELATIONS} c where {condition}"


_OWN_TABLE = f"relkind = 'r' and not {IN_EXTENSION}"
_REG_TYPES = "regcollation regconfig regdictionary regnamespace regoper regoperator regproc regprocedure"
_REG_COLUMNS = f"""
with recursive types (oid) as (
  select unnest(string_to_array('{_REG_TYPES}', ' ')::regtype[])::oid
  union select t.oid from types, pg_type t where types.oid in (t.typelem, t.typbasetype)
      or exists (select from pg_attribute where attrelid = t.typrelid and t.oid >= 16384 and atttypid = types.oid))
select c.oid::regclass || '.' || quote_ident(attname) from {USER_RELATIONS} c, pg_attribute
 where attrelid = c.oid and relkind in ('r', 'm') and not attisdropped and atttypid in (select oid from types)"""

SERVER_RULES = (
    Rule(
        "prepared-transactions",
        (*UPGRADES, IMPORT),
        "prepared transactions are open",
        "run COMMIT PREPARED or ROLLBACK PREPARED",
        "select gid from pg_prepared_xacts",
    ),
    Rule(
        "logical-slots",
        UPGRADES,
        "logical replication slots cannot be upgraded",
        "let their consumers catch up, remove them from the inventory and run kbpg slots drop; add them "
        "again afterwards",
        "select slot_name::text from pg_replication_slots where slot_type = 'logical'",
    ),
    Rule(
        "subscriptions",
        UPGRADES,
        "subscriptions would lose their position",
        "run DROP SUBSCRIPTION and subscribe again afterwards",
        "select subname::text from pg_subscription",
    ),
    Rule(
        "tablespaces",
        UPGRADES,
        "clusters with tablespaces cannot be upgraded",
        "move their contents to pg_default and drop them, or use kbpg import into a new cluster",
        "select spcname::text from pg_tablespace where spcname !~ '^pg_'",
    ),
    Rule(
        "closed-databases",
        UPGRADES,
        "databases do not allow connections",
        "run ALTER DATABASE … ALLOW_CONNECTIONS true, or drop them",
        "select datname::text from pg_database where datname <> 'template0' and (not datallowconn or "
        "datconnlimit = -2)",
    ),
)
DATABASE_RULES = (
    Rule(
        "reg-columns",
        UPGRADES,
        "pg_upgrade cannot convert columns of reg* types",
        "change their type to text",
        _REG_COLUMNS,
    ),
    Rule(
        "large-objects",
        REPLICATING,
        "large objects are not replicated",
        "store them as bytea, or use {other}",
        "select count(*) || ' large objects' from pg_largeobject_metadata having count(*) > 0",
    ),
    Rule(
        "unlogged-tables",
        REPLICATING,
        "unlogged tables are not replicated",
        "run ALTER TABLE … SET LOGGED, or use {other}",
        _tables("relkind = 'r' and relpersistence = 'u'"),
    ),
    Rule(
        "forced-row-security",
        (LIVE, *IMPORTS),
        "row-level security is forced, so not even the owner can copy all rows",
        "run ALTER TABLE … NO FORCE ROW LEVEL SECURITY until the end",
        _tables("relkind = 'r' and relrowsecurity and relforcerowsecurity"),
    ),
    Rule(
        "replica-triggers",
        REPLICATING,
        "triggers would fire again for replicated rows",
        "run ALTER TABLE … ENABLE TRIGGER without ALWAYS or REPLICA, or use {other}",
        "select quote_ident(tgname) || ' on ' || tgrelid::regclass from pg_trigger where tgenabled in ('A', 'R')",
    ),
    Rule(
        "not-owner",
        (IMPORT,),
        "the user does not own these tables, so it cannot publish them",
        "connect as their owner, or as a member of the owner's role",
        _tables(f"{_OWN_TABLE} and not pg_has_role(relowner, 'usage')"),
    ),
    Rule(
        "not-readable",
        IMPORTS,
        "the user cannot read these relations",
        "grant it SELECT on them and USAGE on their schemas",
        _tables(
            f"relkind in ('r', 'p', 'S', 'm') and not {IN_EXTENSION} and not (has_table_privilege(c.oid, "
            "'select') and has_schema_privilege(relnamespace, 'usage'))"
        ),
    ),
    Rule(
        "not-database-owner",
        (IMPORT,),
        "the user does not own the database, so it cannot make it read-only at the cutover",
        "connect as its owner, or as a member of the owner's role",
        "select datname::text from pg_database where datname = current_database() and not "
        "pg_has_role(datdba, 'usage')",
    ),
    Rule(
        "foreign-servers",
        IMPORTS,
        "foreign servers cannot be imported",
        "drop them, and create them again after the import",
        "select srvname::text from pg_foreign_server",
    ),
    Rule(
        "event-triggers",
        IMPORTS,
        "event triggers are not imported",
        "create them again after the import",
        "select evtname::text from pg_event_trigger",
        blocking=False,
    ),
    Rule(
        "other-roles",
        IMPORTS,
        "the privileges of these roles are not imported; the target database's owner will own everything",
        "add the roles and their grants to the inventory",
        f"select distinct r::regrole::text from {USER_RELATIONS} c, aclexplode(coalesce(relacl, "
        "acldefault('r', relowner))) a, lateral (select a.grantee) g (r) where r not in (0, (select oid "
        f"from pg_roles where rolname = session_user)) and not {IN_EXTENSION}",
        blocking=False,
    ),
    Rule(
        "database-settings",
        IMPORTS,
        "the database's settings are not imported",
        "add them to the database's settings in the inventory",
        "select unnest(setconfig) from pg_db_role_setting, pg_database d where d.oid = setdatabase and "
        "datname = current_database()",
        blocking=False,
    ),
    Rule(
        "logical-slots",
        IMPORTS,
        "logical replication slots are not imported",
        "add them to the inventory, and let their consumers copy the data again",
        "select slot_name::text from pg_replication_slots where database = current_database()",
        blocking=False,
    ),
)


def _keyless_tables(session: Session, database: str, mode: str, major: int) -> Iterator[Obstacle]:
    keyless = [each for each in list_relations(session, extensions=mode == LIVE) if not each.keyed]
    incomparable = []
    for table in keyless:
        try:
            session.run(f"explain select distinct * from only {table.name}" if table.columns else "select")
        except psycopg.errors.UndefinedFunction:
            incomparable.append(table.name)
        except psycopg.errors.InsufficientPrivilege:
            pass  # another rule reports it
    if incomparable:
        problem = "tables without a key have a column that cannot be compared, such as json"
        yield Obstacle("no-key", problem, "add a primary key", incomparable, database)
    if others := [each.name for each in keyless if each.name not in incomparable]:
        problem = (
            "tables without a key get REPLICA IDENTITY FULL until the end, which replicates updates slowly"
        )
        yield Obstacle(
            "no-key", problem, "add a primary key to those that are large", others, database, blocking=False
        )
    if major >= 18:
        query = _tables(
            "relkind = 'r' and exists (select from pg_attribute where attrelid = c.oid and attgenerated <> ''"
            " and coalesce((select bool_or(attnum = any(indkey)) from pg_index where indrelid = c.oid"
            " and case c.relreplident when 'd' then indisprimary and indimmediate when 'i' then "
            "indisreplident end), true))"
        )
        problem = (
            "PostgreSQL 18 rejects updates of published tables whose replica identity has a generated column"
        )
        rule = Rule("generated-key", REPLICATING, problem, "add a key without it, or use {other}", query)
        yield from rule.check(session, mode, database)


def _extensions(session: Session, database: str, known: Mapping[str, Sequence[str]]) -> Iterator[Obstacle]:
    installed = session.rows("select extname, extversion from pg_extension order by 1")
    if missing := [name for name, _ in installed if name not in known]:
        fix = "add them to the database's extensions in the inventory, or run DROP EXTENSION"
        yield Obstacle("extension-missing", "the target's image lacks extensions", fix, missing, database)
    if newer := [
        f"{name} {version}" for name, version in installed if version not in known.get(name, [version])
    ]:
        fix = (
            "for pgvector, raise versions.pgvector in the inventory; for an old version, run ALTER EXTENSION "
            "… UPDATE"
        )
        yield Obstacle(
            "extension-version", "the target's image does not support these versions", fix, newer, database
        )


def _too_low(session: Session, needed: Mapping[str, int]) -> list[str]:
    """Return the settings to change for logical replication, as NAME=VALUE."""
    found = dict(session.rows("select name, setting from pg_settings"))
    level = [] if found["wal_level"] == "logical" else ["wal_level=logical"]
    return level + [
        f"{name}={least}" for name, least in needed.items() if int(found.get(name, least)) < least
    ]


def _in_database(
    session: Session, database: str, mode: str, major: int, extensions: Mapping[str, Sequence[str]]
) -> Iterator[Obstacle]:
    for rule in DATABASE_RULES:
        yield from rule.check(session, mode, database)
    yield from _extensions(session, database, extensions)
    if mode in REPLICATING:
        yield from _keyless_tables(session, database, mode, major)


def upgrade_obstacles(
    server: Server, mode: str, major: int, hosts: int, extensions: Mapping[str, Sequence[str]]
) -> Iterator[Obstacle]:
    """`major` is the new version, and `extensions` are the versions that its image knows."""
    databases = list_databases(server)
    count = len(databases)
    needed = {
        "max_logical_replication_workers": count,
        "max_worker_processes": count + 3,
        "max_replication_slots": count + hosts,
        "max_wal_senders": count + hosts + 2,
    }
    if mode == LIVE and (changes := _too_low(server.main, needed)):
        fix = f"kbpg config set {' '.join(changes)}, which is a rolling restart; or use --in-place"
        yield Obstacle("wal-level", "logical replication needs other settings", fix, changes)
    for rule in SERVER_RULES:
        yield from rule.check(server.main, mode)
    for name in databases:
        yield from _in_database(server.database(name), name, mode, major, extensions)


def _replication_obstacles(source: Server, database: str) -> Iterator[Obstacle]:
    slots, senders = source.main.rows(
        "select (select count(*) from pg_replication_slots), (select count(*) from pg_stat_replication)"
    )[0]
    if changes := _too_low(source.main, {"max_replication_slots": slots + 1, "max_wal_senders": senders + 2}):
        fix = "change them on the source and restart it, or use --offline"
        yield Obstacle("wal-level", "logical replication needs other settings", fix, changes)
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
    source: Server, target: Server, into: str, mode: str, extensions: Mapping[str, Sequence[str]]
) -> Iterator[Obstacle]:
    database = source.parameters["dbname"]
    theirs, ours = (each.main.connection.info.server_version // 10000 for each in (source, target))
    if not OLDEST_SOURCE <= theirs <= ours:
        fix = f"upgrade {'the source' if theirs < OLDEST_SOURCE else 'this cluster'} first"
        yield Obstacle(
            "version", f"the source has PostgreSQL {theirs}; expected {OLDEST_SOURCE} to {ours}", fix
        )
        return
    if contents := user_data(target.database(into)):
        fix = "choose an empty database with --database; kbpg app add creates one"
        yield Obstacle("not-empty", "the target database is not empty", fix, contents, into)
    if mode == IMPORT:
        yield from _replication_obstacles(source, database)
    for rule in SERVER_RULES:
        yield from rule.check(source.main, mode)
    yield from _in_database(source.main, database, mode, theirs, extensions)
    in_policies = "select distinct rolname::text from pg_policy, pg_roles r where r.oid = any(polroles)"
    if roles := set(source.main.column(in_policies)) - set(
        target.main.column("select rolname::text from pg_roles")
    ):
        yield Obstacle(
            "policy-roles",
            "policies name roles that this cluster lacks",
            "add them to the inventory",
            sorted(roles),
            database,
        )
    yield from _collations(source.main, target.database(into), database)


def _collations(source: Session, target: Session, database: str) -> Iterator[Obstacle]:
    default = (
        "select coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale', datcollate)"
        " from pg_database d where datname = current_database()"
    )
    before, after = source.value(default), target.value(default)
    if before.lower().replace("-", "") != after.lower().replace("-", ""):
        fix = "to keep it, import into a database with that locale in the inventory"
        yield Obstacle(
            "collation",
            f"text will be sorted by {after} instead of {before}",
            fix,
            (),
            database,
            blocking=False,
        )
    system = "select collname::text from pg_collation where collnamespace = 'pg_catalog'::regnamespace"
    used = (
        f"{system} and oid in (select attcollation from pg_attribute union select unnest(indcollation) from "
        "pg_index)"
    )
    if missing := set(source.column(used)) - set(target.column(system)):
        fix = "change the columns and indexes to a collation that this cluster has"
        yield Obstacle(
            "collation", "this cluster lacks collations that are in use", fix, sorted(missing), database
        )


def user_data(session: Session) -> list[str]:
    """Return the relations, functions and large objects of a database that no extension owns."""
    return session.column(f"""
{_tables(f"relkind in ('r', 'p', 'm', 'v', 'f', 'S') and not {IN_EXTENSION}")}
union all select oid::regprocedure::text from pg_proc p where oid >= 16384
   and not exists (select from pg_depend where classid = 'pg_proc'::regclass and objid = p.oid and deptype = 'e')
union all (select 'large objects' from pg_largeobject_metadata limit 1)""")
