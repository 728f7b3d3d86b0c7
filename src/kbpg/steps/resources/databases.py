"""Databases, schemas, extensions and built-in roles, and the base class of all resources inside PostgreSQL."""

import copy
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Self

lazy from psycopg.sql import SQL, Composed, Identifier, Literal

from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.common.secret import Secret
from kbpg.credentials import scram
from kbpg.engine.context import Context
from kbpg.engine.facts import Condition, Fact, Facts, NotKnown
from kbpg.engine.model import ABSENT, Change, Requirement, Resource, Runtime, State, Want
from kbpg.engine.transport.sql import Login
from kbpg.inventory.extensions import extension_catalog
from kbpg.inventory.model import OwnDatabase
from kbpg.inventory.types import METRICS_ROLE, POOLER_ROLE, STREAM_ROLE
from kbpg.services.layout import REPLICATION_USER, REWIND_USER
from kbpg.services.lock_waits import execute_ddl
from kbpg.services.patroni import NodeFact, NodeStatus, primary_from_facts
from kbpg.services.sql_facts import RolesFact, RowsFact
from kbpg.steps.resources.database_owner import FormerObjects, OwnerChange, owner_change_fact
from kbpg.steps.resources.locales import is_same_locale, locale_clause

# Cluster-wide objects are queried on every db host, and the primary's answer is used; changes go to the primary.
# Passwords are compared by recomputing the stored SCRAM verifier, and set as verifiers, so that no plaintext
# reaches the server, its log or `pg_stat_statements`.


def _is_primary(node: NodeStatus) -> bool:
    return node.is_primary


def without_extra_logins[F: Fact[object]](context: Context, fact: F) -> F:
    """Restrict a query to the primary, unless every node has a session in its database anyway."""
    usual = ("postgres", context.inventory.cluster.database)
    if not isinstance(fact, RowsFact) or fact.login.database in usual:
        return fact
    return replace(fact, only_if=Condition(NodeFact(context.inventory.ports.patroni), _is_primary))


class PrimaryResource(Resource):
    """A PostgreSQL object that is read and changed on the primary; statements run in `database`."""

    def __init__(self, context: Context, database: str = "postgres") -> None:
        self._context = context
        self._node = NodeFact(context.inventory.ports.patroni)
        self._future_primary = ""
        self._waits_for_replicas = True
        self._hosts = context.db_names
        self._login = context.superuser_login(database)

    def on_future_primary(self, host: str) -> Self:
        """Return this resource for a writable node that has neither the leader lock nor replicas yet."""
        pinned = self.with_local_commits()
        pinned._future_primary = host
        pinned._hosts = [host]
        return pinned

    def with_local_commits(self) -> Self:
        """Return this resource with changes that wait for no replica."""
        local = copy.copy(self)
        local._waits_for_replicas = False
        return local

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        facts = [fact if self._future_primary else without_extra_logins(context, fact) for fact in self.facts]
        return [(host, fact) for host in self._hosts for fact in (self._node, *facts)]

    def find_primary(self, facts: Facts) -> str:
        """Return the name of the primary. Raises `NotKnown`."""
        return self._future_primary or primary_from_facts(facts, self._node, self._hosts)

    def on_primary[T](self, facts: Facts, fact: Fact[T]) -> T:
        return facts.get(fact, self.find_primary(facts))

    def query_primary(self, runtime: Runtime, fact: RowsFact) -> Sequence[tuple[Any, ...]]:
        """Query the primary now, for data that only `fix` needs. Raises `NotKnown`."""
        leader = self.find_primary(runtime.facts)
        return runtime.refresh_facts({leader: (fact,)}).get(fact, leader)

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return [*change.diff_lines(), *self.plan_notes(facts)]

    def is_on_standby_site(self, facts: Facts) -> bool:
        return not self._future_primary and self.on_primary(facts, self._node).is_standby_leader

    def execute(self, runtime: Runtime, *statements: SQL | Composed, login: Login | None = None) -> None:
        """Run statements on the primary, by default in the resource's database. Raises `HostError`."""
        if self.is_on_standby_site(runtime.facts):
            raise HostError(
                self.find_primary(runtime.facts),
                "this site is the standby, which gets its roles and databases from the source",
                hint="run kbpg apply-all on the source first",
            )
        if not self._waits_for_replicas:
            statements = (SQL("SET synchronous_commit = local"), *statements)
        execute_ddl(runtime, self.find_primary(runtime.facts), login or self._login, statements)


class Role(PrimaryResource):
    """A login role with this password, and optionally the SUPERUSER or REPLICATION attribute."""

    def __init__(
        self,
        context: Context,
        name: str,
        password: Secret,
        *,
        superuser: bool = False,
        replication: bool = False,
    ) -> None:
        super().__init__(context)
        self.id = f"role:{name}"
        self._name = name
        self._password = password
        self._attributes = {"superuser": superuser, "replication": replication}
        self._fact = RolesFact(self._login)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {"login": True, "valid": True, **self._attributes, "password": "matches"}

    def have(self, facts: Facts) -> Want:
        found = self.on_primary(facts, self._fact).get(self._name)
        if found is None:
            return ABSENT
        same = scram.verifier_matches(found["verifier"] or "", self._password)
        shown: State = {key: bool(found[key]) for key in ("login", "valid", "superuser", "replication")}
        return {**shown, "password": "matches" if same else "differs"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        verb = SQL("CREATE") if change.have is ABSENT else SQL("ALTER")
        options = ["LOGIN"]
        options += [name.upper() if on else f"NO{name.upper()}" for name, on in self._attributes.items()]
        if "valid" in change.changed_keys() and change.have is not ABSENT:
            options.append("VALID UNTIL 'infinity'")
        statement = SQL("{} ROLE {} WITH {}").format(verb, Identifier(self._name), SQL(" ".join(options)))
        # A new verifier, even for the same password, would lock out clients that PgBouncer has already authenticated
        if change.have is ABSENT or "password" in change.changed_keys():
            statement += SQL(" PASSWORD {}").format(Literal(scram.make_verifier(self._password)))
        self.execute(runtime, statement)


def databases_fact(context: Context) -> RowsFact:
    """Return the fact that lists all databases: name, encoding, datallowconn, roles with CONNECT, owner, locale."""
    query = (
        "select datname, pg_encoding_to_char(encoding), datallowconn, array(select"
        " coalesce(r.rolname, 'public') from aclexplode(coalesce(datacl, acldefault('d', datdba))) a left"
        " join pg_catalog.pg_authid r on r.oid = a.grantee where a.privilege_type = 'CONNECT')::text[],"
        " pg_get_userbyid(datdba), case datlocprovider when 'c' then datcollate when 'i' then 'icu:' || locale"
        " else 'builtin:' || locale end from pg_catalog.pg_database d,"
        # daticulocale is called datlocale since PostgreSQL 17
        " coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale') as locale"
    )
    return RowsFact(context.superuser_login(), "databases", query)


class Database(PrimaryResource):
    """A database of the inventory, with its owner and without access for PUBLIC. Other grants are kept."""

    def __init__(self, context: Context, database: OwnDatabase) -> None:
        super().__init__(context)
        self.id = f"database:{database.name}"
        self._name = database.name
        self._owner = context.inventory.owner_of(database)
        self._locale = context.inventory.locale_of(database)
        self._names_locale = database.locale or "locale" in context.inventory.postgresql.model_fields_set
        self.databases = self._fact = databases_fact(context)
        self.facts: tuple[Fact[object], ...] = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return self._build_state("UTF8", True, [self._owner], self._owner)

    def have(self, facts: Facts) -> Want:
        for name, encoding, allowed, connect, owner, _ in self.on_primary(facts, self._fact):
            if name == self._name:
                return self._build_state(encoding, allowed, connect, owner)
        return ABSENT

    def plan_notes(self, facts: Facts) -> list[str]:
        found = next((r[5] for r in self.on_primary(facts, self._fact) if r[0] == self._name), None)
        if not self._names_locale or found is None or is_same_locale(found, self._locale):
            return []
        return [
            f"database {self._name} keeps its locale {found}, although the inventory has {self._locale}: a "
            "locale can only be set when a database is created"
        ]

    def _build_state(self, encoding: str, allowed: bool, connect: Sequence[str], owner: str) -> State:
        return {
            "encoding": encoding,
            "allows connections": allowed,
            f"{self._owner} may connect": self._owner in connect,
            "PUBLIC may connect": "public" in connect,
            "owner": owner,
        }

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Create the database, or fix its owner and CONNECT privileges. Raises `NotConverged`."""
        name, owner = Identifier(self._name), Identifier(self._owner)
        if change.have is ABSENT:
            create = SQL("CREATE DATABASE {} OWNER {} ENCODING 'UTF8' {} TEMPLATE template0")
            # By default PostgreSQL only warns about a misspelt ICU locale, and falls back to the root locale
            strict = SQL("SET icu_validation_level = error")
            self.execute(runtime, strict, create.format(name, owner, locale_clause(self._locale)))
        elif "encoding" in change.changed_keys():
            raise NotConverged(
                f"database {self._name} has the wrong encoding: {'; '.join(change.diff_lines())}",
                hint="the encoding cannot be changed in place: dump the database, recreate it and restore the dump",
            )
        if change.have is ABSENT or not change.affects_only("owner"):
            self.execute(
                runtime,
                SQL("ALTER DATABASE {} ALLOW_CONNECTIONS true").format(name),
                SQL("REVOKE CONNECT, TEMPORARY ON DATABASE {} FROM PUBLIC").format(name),
                SQL("GRANT CONNECT, TEMPORARY ON DATABASE {} TO {}").format(name, owner),
            )
        if change.have is not ABSENT and "owner" in change.changed_keys():
            self._change_owner(runtime)

    def _read_owner_change(self, runtime: Runtime) -> OwnerChange:
        [row] = self.query_primary(runtime, owner_change_fact(self._context, self._name, self._owner))
        return OwnerChange(*row)

    def _pending_owner_change(self, runtime: Runtime) -> OwnerChange | None:
        """Return None also if that cannot be read yet."""
        with suppress(NotKnown):
            have = self.have(runtime.facts)
            if have is not ABSENT and have["owner"] != self._owner:
                return self._read_owner_change(runtime)
        return None

    def plan_warnings(self, runtime: Runtime) -> list[str]:
        pending = self._pending_owner_change(runtime)
        return pending.describe(self._context.inventory) if pending else []

    def obstacles(self, runtime: Runtime) -> list[str]:
        pending = self._pending_owner_change(runtime)
        return self._owner_refusal(pending) if pending else []

    def _owner_refusal(self, change: OwnerChange) -> list[str]:
        """Restored data may be older than a change of owner, and nobody is using it yet."""
        inventory = self._context.inventory
        is_refused = change.former_objects(inventory) is FormerObjects.UNUSABLE and not self._future_primary
        return change.describe(inventory) if is_refused else []

    def _change_owner(self, runtime: Runtime) -> None:
        """Use one transaction: once the database has its new owner, a later run cannot find the former one."""
        inventory = self._context.inventory
        change = self._read_owner_change(runtime)
        if refusal := self._owner_refusal(change):
            raise Refused(f"cannot change the owner of database {self._name}", detail=refusal)
        if change.former_objects(inventory) is FormerObjects.STAY:
            statement = change.database_only_statement(inventory)
        else:
            statement = change.transfer_statement()
        self.execute(runtime, statement, login=self._context.superuser_login(self._name))


def schemas_fact(context: Context, database: str) -> RowsFact:
    query = "select nspname, pg_get_userbyid(nspowner) from pg_catalog.pg_namespace"
    return RowsFact(context.superuser_login(database), "schemas", query)


class Schema(PrimaryResource):
    def __init__(self, context: Context, database: str, name: str, owner: str) -> None:
        super().__init__(context, database)
        self.id = f"schema:{database}.{name}"
        self._name = name
        self._owner = owner
        self._fact = schemas_fact(context, database)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {"owner": self._owner}

    def have(self, facts: Facts) -> Want:
        found = dict(self.on_primary(facts, self._fact))
        return {"owner": found[self._name]} if self._name in found else ABSENT

    def fix(self, runtime: Runtime, change: Change) -> None:
        verb = "CREATE SCHEMA {} AUTHORIZATION {}" if change.have is ABSENT else "ALTER SCHEMA {} OWNER TO {}"
        self.execute(runtime, SQL(verb).format(Identifier(self._name), Identifier(self._owner)))


VECTOR_DISTANCE_QUERY = """
select substring(query_to_xml(
         format('select (''[1,2,3]''::%1$I.vector operator(%1$I.<->) ''[1,2,4]'')::text as n', n.nspname),
         false, false, '')::text from '<n>([^<]*)</n>')
  from pg_catalog.pg_extension e join pg_catalog.pg_namespace n on n.oid = e.extnamespace where e.extname = 'vector'
"""
"""Computes a vector distance of 1; returns no row without pgvector. Does not depend on the search path."""


def extensions_fact(context: Context, database: str) -> RowsFact:
    query = "select extname, extversion from pg_catalog.pg_extension"
    return RowsFact(context.superuser_login(database), "extensions", query)


_SET_SEARCH_PATH_SQL = """
SET LOCAL search_path = pg_catalog;
SELECT pg_catalog.set_config('search_path', nspname, false) FROM pg_catalog.pg_namespace WHERE nspname = 'public'
"""
_SET_OWNER_ROLE_SQL = """
SET LOCAL search_path = pg_catalog;
SELECT pg_catalog.set_config('role', {owner}, false)
  FROM pg_catalog.pg_available_extension_versions v JOIN pg_catalog.pg_available_extensions e USING (name)
 WHERE v.name = {name} AND v.trusted AND v.version = coalesce({version}, e.default_version)
"""
"""Run before CREATE EXTENSION. A trusted extension is created as the database's owner: only then can that role update
it, drop it, and comment on it, as restoring a dump does."""


class Extension(PrimaryResource):
    """An extension in a database of the inventory, at this version, or at any if none is given."""

    def __init__(self, context: Context, database: OwnDatabase, name: str, version: str | None) -> None:
        super().__init__(context, database.name)
        self.id = f"extension:{database.name}.{name}"
        self._owner = context.inventory.owner_of(database)
        self._name = name
        self._version = version
        self._fact = extensions_fact(context, database.name)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {"version": self._version or "any"}

    def have(self, facts: Facts) -> Want:
        found = dict(self.on_primary(facts, self._fact))
        if self._name not in found:
            return ABSENT
        return {"version": found[self._name] if self._version else "any"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Create the extension in schema public, or update it. The server reports one that is not available."""
        name = Identifier(self._name)
        version = Literal(self._version)
        if change.have is not ABSENT:
            self.execute(runtime, SQL("ALTER EXTENSION {} UPDATE TO {}").format(name, version))
            return
        role = SQL(_SET_OWNER_ROLE_SQL).format(
            owner=Literal(self._owner), name=Literal(self._name), version=version
        )
        create = SQL("CREATE EXTENSION {}").format(name)
        if self._version:
            create += SQL(" VERSION {}").format(version)
        if (setup := extension_catalog(self._context.inventory).get(self._name)) and setup.schema:
            grant = SQL("; GRANT USAGE ON SCHEMA {} TO {}")  # in the same transaction
            create += grant.format(Identifier(setup.schema), Identifier(self._owner))
        self.execute(runtime, SQL(_SET_SEARCH_PATH_SQL), role, create)


# --- Privileges of PUBLIC: at most connecting, and using objects in schema public ---


_PUBLIC_PRIVILEGES_QUERY = """
select exists (
         select from pg_catalog.pg_database d, aclexplode(coalesce(d.datacl, acldefault('d', d.datdba))) a
          where d.datname = current_database() and a.grantee = 0 and a.privilege_type = 'TEMPORARY'),
       exists (
         select from pg_catalog.pg_namespace n, aclexplode(coalesce(n.nspacl, acldefault('n', n.nspowner))) a
          where n.nspname = 'public' and a.grantee = 0 and a.privilege_type = 'CREATE'),
       not exists (
         select from pg_catalog.pg_database d, pg_catalog.pg_namespace n
          where d.datname = current_database() and n.nspname = 'public'
            and not has_schema_privilege(d.datdba, n.oid, 'CREATE'))
"""


class PublicPrivileges(PrimaryResource):
    """PUBLIC cannot create temporary tables in `database`, nor tables in schema public; the owner can do the latter.

    In databases created by PostgreSQL 15 or newer, schema public already belongs to pg_database_owner. In those
    upgraded from older versions, PUBLIC has CREATE on it, and the owner has that only through PUBLIC.
    """

    def __init__(self, context: Context, database: str) -> None:
        super().__init__(context, database)
        self.id = f"grants:everybody in {database}"
        self._database = database
        self._fact = RowsFact(self._login, "privileges of PUBLIC", _PUBLIC_PRIVILEGES_QUERY)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return self._build_state(temporary=False, tables=False, owner=True)

    def have(self, facts: Facts) -> Want:
        ((temporary, tables, owner),) = self.on_primary(facts, self._fact)
        return self._build_state(temporary=temporary, tables=tables, owner=owner)

    def _build_state(self, *, temporary: bool, tables: bool, owner: bool) -> State:
        return {
            "PUBLIC may create temporary tables": temporary,
            "PUBLIC may create tables in schema public": tables,
            "owner may create tables in schema public": owner,
        }

    def fix(self, runtime: Runtime, change: Change) -> None:
        statements: list[SQL | Composed] = []
        if not change.affects_only(
            "PUBLIC may create temporary tables"
        ):  # the owner also loses what it had through PUBLIC
            statements.append(SQL("GRANT USAGE, CREATE ON SCHEMA public TO pg_database_owner"))
        if "PUBLIC may create temporary tables" in change.changed_keys():
            on = Identifier(self._database)
            statements.append(SQL("REVOKE TEMPORARY ON DATABASE {} FROM PUBLIC").format(on))
        if "PUBLIC may create tables in schema public" in change.changed_keys():
            statements.append(SQL("REVOKE CREATE ON SCHEMA public FROM PUBLIC"))
        self.execute(runtime, *statements)


# --- Objects that are not in the inventory ---


class UnmanagedObjects(Requirement, PrimaryResource):
    """Reports databases and roles that are not, or no longer, in the inventory. They are never dropped."""

    id = "unmanaged databases and roles"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._roles = RolesFact(self._login)
        self._databases = databases_fact(context)
        self.facts = (self._roles, self._databases)

    def problem(self, facts: Facts) -> list[str]:
        return []

    def list_databases_and_roles(self, facts: Facts) -> tuple[list[str], list[str]]:
        try:
            leader = self.find_primary(facts)
            names = [str(row[0]) for row in facts.get(self._databases, leader)]
            roles = list(facts.get(self._roles, leader))
        except NotKnown:
            return [], []
        ours = managed_databases(self._context)
        own = managed_roles(self._context)
        return (
            sorted(name for name in names if name not in ours),
            sorted(name for name in roles if name not in own and not name.startswith("pg_")),
        )

    def plan_notes(self, facts: Facts) -> list[str]:
        names, roles = self.list_databases_and_roles(facts)
        return [
            *(
                f"database {name} is not in the inventory; kbpg neither manages nor drops it"
                for name in names
            ),
            *(f"role {name} is not in the inventory; kbpg neither manages nor drops it" for name in roles),
        ]


def managed_databases(context: Context) -> frozenset[str]:
    """Return PostgreSQL's built-in databases and those of the inventory."""
    return frozenset({"postgres", "template0", "template1", *context.inventory.database_names})


def managed_roles(context: Context) -> frozenset[str]:
    """Return kbpg's own roles and those of the inventory."""
    credentials = context.credentials
    own = {role.name for role in context.inventory.roles}
    fixed = {REPLICATION_USER, REWIND_USER, POOLER_ROLE, METRICS_ROLE, STREAM_ROLE}
    return frozenset({credentials.superuser, credentials.app_user, *fixed, *own})
