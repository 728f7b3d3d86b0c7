"""The obstacles to an upgrade or an import that one catalog query finds."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kbpg.on_host.migration import IMPORT as IMPORT_NAME
from kbpg.on_host.migration.catalog import IN_EXTENSION, USER_RELATIONS
from kbpg.on_host.migration.messages import Obstacle
from kbpg.on_host.migration.server import SqlConnection
from kbpg.on_host.migration.table_triggers import CANNOT_BE_TRUNCATED, TRUNCATE_BLOCK, WRITE_BLOCK

LIVE, IN_PLACE, IMPORT, OFFLINE = "live", "in-place", "import", "offline"
UPGRADES, IMPORTS, REPLICATING = (LIVE, IN_PLACE), (IMPORT, OFFLINE), (LIVE, IMPORT)


@dataclass(frozen=True)
class Rule:
    """`query` lists the objects. `{other}` in `fix` is the option that does without logical replication."""

    id: str
    modes: Sequence[str]
    problem: str
    fix: str
    query: str
    blocking: bool = True

    def check(self, session: SqlConnection, mode: str) -> Iterator[Obstacle]:
        if mode in self.modes and (objects := session.column(self.query)):
            fix = self.fix.format(other="--in-place" if mode == LIVE else "--offline")
            yield Obstacle(self.id, self.problem, fix, sorted(objects), blocking=self.blocking)


def select_tables(condition: str) -> str:
    return f"select c.oid::regclass::text from {USER_RELATIONS} c where {condition}"


_OWN_TABLE = f"relkind in ('r', 'p') and not {IN_EXTENSION}"
NOT_IN_EXTENSION = (
    "o.oid >= 16384 and not exists"
    " (select from pg_depend where classid = o.tableoid and objid = o.oid and deptype in ('e', 'i'))"
)
"""A condition on the row `o` of any catalog."""
_REG_TYPES = "regcollation regconfig regdictionary regnamespace regoper regoperator regproc regprocedure"
_REG_COLUMNS = f"""
with recursive types (oid) as (
  select unnest(string_to_array('{_REG_TYPES}', ' ')::regtype[])::oid
  union select t.oid from types, pg_type t where types.oid in (t.typelem, t.typbasetype)
      or exists (select from pg_attribute where attrelid = t.typrelid and t.oid >= 16384 and atttypid = types.oid))
select c.oid::regclass || '.' || quote_ident(attname) from {USER_RELATIONS} c, pg_attribute
 where attrelid = c.oid and relkind in ('r', 'm') and not attisdropped and atttypid in (select oid from types)"""

OWN_SUBSCRIPTIONS = (
    "from pg_subscription, pg_database d where d.oid = subdbid and datname = current_database()"
)
_SUPERUSER_OBJECTS = {
    "pg_proc": "proleakproof or prokind <> 'a' and prolang in (select oid from pg_language where not lanpltrusted)",
    "pg_cast": "castmethod = 'b' or castsource < 16384 and casttarget < 16384",
    **dict.fromkeys(
        ("pg_am", "pg_language", "pg_opfamily", "pg_ts_parser", "pg_ts_template"),
        "true",
    ),
}

_REORDERED_CHILDREN = """
with recursive columns as (
  select inhrelid, child.attnum, min(inhseqno * 10000 + parent.attnum) as inherited
    from pg_inherits join pg_class c on c.oid = inhrelid and not relispartition
    join pg_attribute child on child.attrelid = inhrelid and child.attnum > 0 and not child.attisdropped
    left join pg_attribute parent on parent.attrelid = inhparent and parent.attname = child.attname group by 1, 2
), reordered (id) as (
  select inhrelid from columns group by 1
  having array_agg(attnum order by attnum) <> array_agg(attnum order by inherited, attnum)
  union select inhrelid from pg_inherits, reordered where inhparent = id)
select id::regclass::text from reordered"""

SERVER_RULES = (
    Rule(
        "prepared-transactions",
        (*UPGRADES, IMPORT),
        "prepared transactions are open",
        "run COMMIT PREPARED or ROLLBACK PREPARED",
        "select encode(textsend(gid), 'escape') from pg_prepared_xacts",  # it may be in any encoding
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
        "run ALTER TABLE … SET LOGGED (drop circular foreign keys meanwhile), or use {other}",
        select_tables("relkind = 'r' and relpersistence = 'u'"),
    ),
    Rule(
        "forced-row-security",
        (LIVE, *IMPORTS),
        "row-level security is forced, so not even the owner can copy all rows",
        "run ALTER TABLE … NO FORCE ROW LEVEL SECURITY until the end",
        select_tables("relkind = 'r' and relrowsecurity and relforcerowsecurity"),
    ),
    Rule(
        "replica-triggers",
        REPLICATING,
        "triggers would fire again for replicated rows",
        "run ALTER TABLE … ENABLE TRIGGER without ALWAYS or REPLICA, or use {other}",
        "select quote_ident(tgname) || ' on ' || tgrelid::regclass from pg_trigger where tgenabled in ('A', 'R')"
        f" and tgname not in ('{TRUNCATE_BLOCK}', '{WRITE_BLOCK}')",
    ),
    Rule(
        "owner-privileges",
        REPLICATING,
        "changes are applied as the table's owner, which lacks a privilege on these tables",
        "grant it what the other roles have until the end, or use {other}",
        select_tables(
            "relkind = 'r' and exists (select from unnest(relacl) item, aclexplode(array[item])"
            " where privilege_type in ('INSERT', 'UPDATE', 'DELETE', 'TRUNCATE')"
            " and not has_table_privilege(relowner, c.oid, privilege_type))"
        ),
    ),
    Rule(
        "partitioned-tables",
        (LIVE,),
        "creating, attaching, detaching or dropping a partition of these tables fails until you finish or undo the "
        "upgrade, as does other DDL, also in a job queue or a scheduled job; a row without a partition is rejected",
        "create the partitions and queues that you will need beforehand, or use {other}",
        select_tables("relkind = 'p' and not relispartition"),
        blocking=False,
    ),
    Rule(
        "no-truncate",
        REPLICATING,
        "TRUNCATE of these tables is rejected until the end, because a partitioned table references them",
        "use DELETE meanwhile, or {other}",
        CANNOT_BE_TRUNCATED,
        blocking=False,
    ),
    Rule(
        "materialized-views",
        (LIVE, *IMPORTS),
        "materialized views are refreshed on the target, so they can have newer rows than the source's",
        "copy a view into a table if its present rows must be kept",
        select_tables("relkind = 'm' and relispopulated"),
        blocking=False,
    ),
    Rule(
        "invalid-indexes",
        (*UPGRADES, *IMPORTS),
        "invalid indexes are not copied",
        "run REINDEX or DROP INDEX",
        select_tables("relkind = 'i' and oid in (select indexrelid from pg_index where not indisvalid)"),
        blocking=False,
    ),
    Rule(
        "operator-families",
        (*UPGRADES, *IMPORTS),
        "pg_dump and pg_upgrade omit what was added to built-in operator families",
        "run these statements, and add the members again afterwards",
        " union all ".join(
            f"select format('ALTER OPERATOR FAMILY %s DROP {kind} %s (%s, %s)',"
            f" (pg_identify_object('pg_opfamily'::regclass, {prefix}family, 0)).identity, {prefix}{number},"
            f" {prefix}lefttype::regtype, {prefix}righttype::regtype) from pg_{prefix} o"
            f" where {prefix}family < 16384 and {NOT_IN_EXTENSION} and not exists (select from pg_depend"
            f" where classid = 'pg_type'::regclass and objid in ({prefix}lefttype, {prefix}righttype)"
            " and deptype = 'e')"
            for kind, prefix, number in (("OPERATOR", "amop", "strategy"), ("FUNCTION", "amproc", "num"))
        ),
    ),
    Rule(
        "inherited-not-null",
        (*UPGRADES, *IMPORTS),
        "columns allow nulls although their parent's do not, which a dump cannot reproduce",
        "run ALTER TABLE … ALTER … SET NOT NULL",
        "select distinct inhrelid::regclass || '.' || quote_ident(child.attname)"
        " from pg_inherits, pg_attribute parent, pg_attribute child"
        " where parent.attrelid = inhparent and child.attrelid = inhrelid and parent.attname = child.attname"
        " and parent.attnotnull and not child.attnotnull and current_setting('server_version_num')::int < 180000",
    ),
    Rule(
        "subscriptions",
        IMPORTS,
        "subscriptions are not imported",
        "run ALTER SUBSCRIPTION … DISABLE just before the cutover, and afterwards subscribe here to the same slot",
        f"select subname::text {OWN_SUBSCRIPTIONS}",
        blocking=False,
    ),
    Rule(
        "column-order",
        IMPORTS,
        "in the copy of these tables, the inherited columns come first",
        "name the columns in SELECT, INSERT and COPY",
        _REORDERED_CHILDREN,
        blocking=False,
    ),
    Rule(
        "not-imported",
        IMPORTS,
        "publications, security labels and tablespaces are not imported",
        "create them again after the import",
        f"select format('publication %I', pubname) from pg_publication where pubname <> '{IMPORT_NAME}'"
        " union select 'security label on ' || pg_describe_object(classoid, objoid, objsubid) from pg_seclabel"
        f" union select format('tablespace %I', spcname) from pg_tablespace t, {USER_RELATIONS} c"
        " where t.oid = reltablespace",
        blocking=False,
    ),
    Rule(
        "system-privileges",
        IMPORTS,
        "grants on built-in objects are not imported, because they can expose the other databases",
        "grant them again after the import",
        "select distinct pg_describe_object(class, id, 0) from ("
        " select tableoid, oid, 0, proacl from pg_proc where pronamespace = 11"
        " union all select tableoid, oid, 0, relacl from pg_class where relnamespace = 11"
        " union all select 'pg_class'::regclass, attrelid, attnum, attacl from pg_attribute where attrelid < 16384"
        ") o (class, id, sub, acl) left join pg_init_privs on (classoid, objoid, objsubid) = (class, id, sub)"
        " where id < 16384 and not acl <@ coalesce(initprivs, acldefault('f', 10))",
        blocking=False,
    ),
    Rule(
        "public-create",
        IMPORTS,
        "PUBLIC loses CREATE on this schema, as in every database of the inventory",
        "grant it to the roles that need it",
        "select nspname::text from pg_namespace"
        " where nspname = 'public' and has_schema_privilege('public', oid, 'create')",
        blocking=False,
    ),
    Rule(
        "cron-jobs",
        IMPORTS,
        "pg_cron's jobs are not imported",
        "list pg_cron under the database's extensions in the inventory, and run cron.schedule after the cutover",
        "select 'cron.job' from pg_extension where extname = 'pg_cron'",
        blocking=False,
    ),
    Rule(
        "not-owner",
        (IMPORT,),
        "the user does not own these tables, so it cannot publish them",
        "connect as their owner, or as a member of the owner's role",
        select_tables(f"{_OWN_TABLE} and not pg_has_role(relowner, 'usage')"),
    ),
    Rule(
        "not-readable",
        IMPORTS,
        "the user cannot read these relations",
        "grant it SELECT on them and USAGE on their schemas",
        select_tables(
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
        "foreign-data-wrappers",
        IMPORTS,
        "foreign-data wrappers outside of extensions cannot be imported, because a superuser must own them",
        "drop them, and create them again after the import",
        f"select quote_ident(fdwname) from pg_foreign_data_wrapper o where {NOT_IN_EXTENSION}",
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
        "database-settings",
        IMPORTS,
        "the database's settings are not imported",
        "add them to the database's settings in the inventory",
        # A custom setting may hold a secret
        "select regexp_replace(unnest(setconfig), '^([^=]*[.][^=]*)=.*', '\\1') from pg_db_role_setting,"
        " pg_database d where d.oid = setdatabase and datname = current_database()",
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


ONE_OWNER_RULES = (
    Rule(
        "row-security",
        IMPORTS,
        "the target database's owner would own these tables, and so bypass their row-level security",
        "add --keep-roles",
        select_tables(f"relrowsecurity and not {IN_EXTENSION}"),
    ),
    Rule(
        "security-definer",
        IMPORTS,
        "SECURITY DEFINER functions would run as the owner of everything, with more privileges than now",
        "add --keep-roles",
        f"select oid::regprocedure::text from pg_proc o where prosecdef and {NOT_IN_EXTENSION}"
        f" and exists (select from {USER_RELATIONS} c where {_OWN_TABLE}"
        " and not pg_has_role(proowner, relowner, 'usage'))",
    ),
    Rule(
        "superuser-objects",
        IMPORTS,
        "only a superuser can create these objects",
        "add --keep-roles",
        " union all ".join(
            f"select pg_describe_object(tableoid, oid, 0) from {catalog} o where ({condition}) and {NOT_IN_EXTENSION}"
            for catalog, condition in _SUPERUSER_OBJECTS.items()
        ),
    ),
    Rule(
        "other-roles",
        IMPORTS,
        "the privileges of these roles are not imported; the target database's owner will own everything",
        "add --keep-roles, or add the roles and their grants to the inventory",
        f"select distinct r::regrole::text from {USER_RELATIONS} c, aclexplode(coalesce(relacl, "
        "acldefault('r', relowner))) a, lateral (select a.grantee) g (r) where r not in (0, (select oid "
        f"from pg_roles where rolname = session_user)) and not {IN_EXTENSION}",
        blocking=False,
    ),
)
"""For an import without --keep-roles."""
