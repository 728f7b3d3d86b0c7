"""Roles: attributes, passwords, settings and memberships, and the privileges of kbpg's own roles."""

import hashlib
import re
import typing
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

lazy from psycopg.sql import SQL, Composed, Identifier, Literal

from kbpg.cluster.pooler_reconnect import reconnect_servers
from kbpg.common.errors import HostError, NotConverged
from kbpg.credentials import scram
from kbpg.credentials.model import role_password_name
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import ABSENT, Change, Requirement, Resource, Runtime, State, Want
from kbpg.engine.transport import sql
from kbpg.engine.transport.sql import AUTHENTICATION_FAILED, NO_LOGGING_SETTINGS
from kbpg.inventory.document import SIZE_UNITS
from kbpg.inventory.model import OwnRole, Setting
from kbpg.inventory.types import METRICS_ROLE, POOLER_ROLE, normalize_parameter_units, parse_boolean
from kbpg.services.layout import CONTAINER_UID, PATRONI
from kbpg.services.sql_facts import RolesFact, RowsFact, explain_statement_statistics_error
from kbpg.services.templates import render
from kbpg.steps.resources.databases import PrimaryResource
from kbpg.steps.resources.identity import initialization_facts, is_cluster_initialized

# --- PgBouncer's auth_query function ---


_AUTH_FUNCTION_QUERY = """
select p.prosrc, p.prosecdef, coalesce(array_to_string(p.proconfig, ', '), ''), pg_get_userbyid(p.proowner),
       (select string_agg(coalesce(r.rolname, 'public'), ', ' order by r.rolname)
          from aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a
          left join pg_catalog.pg_authid r on r.oid = a.grantee where a.grantee <> p.proowner),
       (select string_agg(coalesce(r.rolname, 'public'), ', ' order by r.rolname)
          from aclexplode(coalesce(n.nspacl, acldefault('n', n.nspowner))) a
          left join pg_catalog.pg_authid r on r.oid = a.grantee where a.grantee <> n.nspowner)
  from pg_catalog.pg_proc p join pg_catalog.pg_namespace n on n.oid = p.pronamespace
 where n.nspname = 'pgbouncer' and p.proname = 'user_lookup'
"""


def auth_function_fact(context: Context) -> RowsFact:
    return RowsFact(context.superuser_login(), "auth query", _AUTH_FUNCTION_QUERY)


class AuthQuery(PrimaryResource):
    """Schema and function `pgbouncer.user_lookup` in database postgres, usable only by PgBouncer's auth role."""

    id = "function:pgbouncer.user_lookup"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._fact = auth_function_fact(context)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        body = render("sql/pgbouncer_user_lookup.body.sql.j2", inventory=self._context.inventory)
        owner = self._context.inventory.cluster.superuser
        return _auth_function_state(
            body, True, "search_path=pg_catalog, pg_temp", owner, POOLER_ROLE, POOLER_ROLE
        )

    def have(self, facts: Facts) -> Want:
        rows = self.on_primary(facts, self._fact)
        return _auth_function_state(*rows[0]) if len(rows) == 1 else ABSENT

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Recreate the schema and the function in one transaction."""
        text = render("sql/pgbouncer_auth.sql.j2", inventory=self._context.inventory)
        self.execute(runtime, SQL(f"BEGIN; {text}; COMMIT"))


def _auth_function_state(
    source: Any, definer: Any, config: Any, owner: Any, callers: Any, users: Any
) -> dict[str, str | bool]:
    return {
        "definition": hashlib.sha256(str(source).encode()).hexdigest()[:12],
        "security definer": bool(definer),
        "settings": str(config),
        "owner": str(owner),
        "EXECUTE granted to": str(callers),
        "schema USAGE granted to": str(users),
    }


# --- Passwords in pg_stat_statements, which every member of pg_monitor can read ---


PASSWORD_STATEMENT_PATTERN = r"\m(create|alter)\M.*\mpassword\M\s*(=\s*[^\s$]|(e|u&)?['$])"  # noqa: S105 (a pattern)
"""Matches a statement that sets the password of a role, a user mapping or a subscription's connection. Constants in
queries are recorded as $1, but those in such statements are recorded verbatim."""
_ESCAPED_PATTERN = PASSWORD_STATEMENT_PATTERN.replace("'", "''")
_PASSWORD_STATEMENTS_QUERY = f"""
select n.nspname, substring(query_to_xml(
         format('select count(*) as n from %I.pg_stat_statements where query ~* %L', n.nspname, '{_ESCAPED_PATTERN}'),
         false, false, '')::text from '<n>([0-9]+)</n>')::int
  from pg_catalog.pg_extension e join pg_catalog.pg_namespace n on n.oid = e.extnamespace
 where e.extname = 'pg_stat_statements' and current_setting('shared_preload_libraries') ~ 'pg_stat_statements'
"""  # noqa: S608 (constants)
"""The extension's schema and the number of such statements; no row without the extension. It uses query_to_xml
because the view may not exist. The view shows the statements of all databases, whichever one it is queried in."""


class NoPasswordsInStatStatements(Resource):
    """pg_stat_statements on this node shows no statement that sets a password; each node has its own statistics.

    The view covers all databases. Step 05 creates it in `postgres`; until then, the application's may have it.
    """

    id = "passwords in pg_stat_statements"

    def __init__(self, context: Context) -> None:
        databases = dict.fromkeys(("postgres", context.inventory.cluster.database))
        logins = [context.superuser_login(database) for database in databases]
        self._facts = {
            login.database: RowsFact(login, "recorded passwords", _PASSWORD_STATEMENTS_QUERY)
            for login in logins
        }
        self._context = context
        self.facts = tuple(self._facts.values())

    def want(self, facts: Facts) -> Want:
        return {"statements with a password": 0}

    def have(self, facts: Facts) -> Want:
        if error := facts.get_error(self._facts["postgres"], facts.here):
            raise type(error)(explain_statement_statistics_error(error.reason)) from error
        return {
            "statements with a password": max(
                (count for _, _, count in self._count_by_database(facts)), default=0
            )
        }

    def _count_by_database(self, facts: Facts) -> list[tuple[str, str, int]]:
        """Return each database that has the extension, with its schema and the number of such statements."""
        rows = ((name, facts.get_or_none(fact) or ()) for name, fact in self._facts.items())
        return [(name, str(schema), int(count)) for name, found in rows for schema, count in found]

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Reset the statistics of these statements only. Raises `HostError`."""
        database, schema, _ = max(self._count_by_database(runtime.facts), key=lambda found: found[2])
        forget = SQL(
            "SELECT {0}.pg_stat_statements_reset(userid, dbid, queryid)"
            " FROM {0}.pg_stat_statements WHERE query OPERATOR(pg_catalog.~*) {1}"
        ).format(Identifier(schema), Literal(PASSWORD_STATEMENT_PATTERN))
        sql.execute(runtime.host, self._context.superuser_login(database), forget)


# --- pg_rewind's role reads the primary's files through four functions ---


REWIND_FUNCTIONS = (
    "pg_catalog.pg_ls_dir(text, boolean, boolean)",
    "pg_catalog.pg_stat_file(text, boolean)",
    "pg_catalog.pg_read_binary_file(text)",
    "pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean)",
)
"""From the pg_rewind manual and patroni/postgresql/bootstrap.py, which grants them once."""


class RewindPrivileges(PrimaryResource):
    """The role may execute the functions that pg_rewind needs, so that an old primary can rejoin after a failover."""

    def __init__(self, context: Context, role: str) -> None:
        super().__init__(context)
        self.id = f"grants:{role}"
        self._role = role
        checks = ", ".join(
            f"bool_and(has_function_privilege(r.oid, '{f}', 'execute'))" for f in REWIND_FUNCTIONS
        )
        query = f"select {checks} from pg_catalog.pg_roles r where r.rolname = '{role}'"  # noqa: S608 (constants)
        self._fact = RowsFact(self._login, "pg_rewind privileges", query)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {"pg_rewind functions granted": len(REWIND_FUNCTIONS)}

    def have(self, facts: Facts) -> Want:
        (row,) = self.on_primary(facts, self._fact)
        return {"pg_rewind functions granted": sum(1 for allowed in row if allowed)}

    def fix(self, runtime: Runtime, change: Change) -> None:
        grant = "GRANT EXECUTE ON FUNCTION {} TO {{}}"
        role = Identifier(self._role)
        self.execute(runtime, *(SQL(grant.format(function)).format(role) for function in REWIND_FUNCTIONS))


# --- Session defaults of roles and databases ---


_SETTINGS_QUERY = """
select case when s.setdatabase = 0 then 'ROLE' else 'DATABASE' end, coalesce(r.rolname, d.datname), c.entry
  from pg_catalog.pg_db_role_setting s left join pg_catalog.pg_roles r on r.oid = s.setrole
  left join pg_catalog.pg_database d on d.oid = s.setdatabase, unnest(s.setconfig) c(entry)
 where s.setdatabase = 0 or s.setrole = 0
"""
_TIME_UNITS = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "min": 60.0, "h": 3600.0, "d": 86400.0}
"""PostgreSQL's time units in seconds (its manual, 20.1.1)."""
_LIST_SETTINGS = ("search_path", "temp_tablespaces", "local_preload_libraries", "session_preload_libraries")
"""Settings whose value is a list of names; quoted as a whole, it would be a single name (GUC_LIST_QUOTE in
PostgreSQL's guc_tables.c)."""
_PGVECTOR_PREFIXES = ("hnsw.", "ivfflat.")
_TRACKED_SETTINGS = frozenset(
    {
        *("client_encoding", "datestyle", "default_transaction_read_only", "intervalstyle", "search_path"),
        *("standard_conforming_strings", "timezone"),
    }
)
"""Settings that PgBouncer may track per client. It gives new clients the values that a pool's first server connection
had, until RECONNECT."""
NOT_SET = "not set"


def role_settings(context: Context, role: str) -> dict[str, Setting]:
    """Return a role's settings from the inventory, including the timeouts, which have their own keys.

    They include those of the role that it acts as, because PostgreSQL applies only the login role's.
    """
    inventory = context.inventory
    found: dict[str, Setting] = {}
    if role == inventory.cluster.app_user:
        own = inventory.postgresql
        found = _timeout_settings(own.app_idle_in_transaction_timeout, own.app_statement_timeout)
    for each in inventory.roles:
        if each.name == role:
            found |= {
                **(role_settings(context, each.acts_as) if each.acts_as else {}),
                **_timeout_settings(each.idle_in_transaction_timeout, each.statement_timeout),
                **each.settings,
            }
    return found


def _timeout_settings(idle_in_transaction: int | None, statement: int | None) -> dict[str, Setting]:
    desired = {"idle_in_transaction_session_timeout": idle_in_transaction, "statement_timeout": statement}
    return {name: f"{seconds}s" for name, seconds in desired.items() if seconds is not None}


class SessionDefaults(PrimaryResource):
    """A role or a database has these settings; None resets one. Its other settings are kept.

    PostgreSQL applies them at login, so they affect only new sessions. That includes PgBouncer's server connections,
    since a pool is for one role and one database; its old connections close within an hour (`server_lifetime`).
    """

    def __init__(
        self,
        context: Context,
        kind: typing.Literal["ROLE", "DATABASE"],
        name: str,
        settings: Mapping[str, Setting],
    ) -> None:
        super().__init__(context)
        self.id = f"settings:{'database ' if kind == 'DATABASE' else ''}{name}"
        self._kind = kind
        self._name = name
        self._desired = {setting: format_setting_value(setting, value) for setting, value in settings.items()}
        self._fact = RowsFact(self._login, "settings of roles and databases", _SETTINGS_QUERY)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {name: NOT_SET if value is None else value for name, value in self._desired.items()}

    def have(self, facts: Facts) -> Want:
        """Return the primary's values, in the inventory's spelling where they are equivalent."""
        found: dict[str, str] = {}
        for kind, name, entry in self.on_primary(facts, self._fact):
            if (kind, name) == (self._kind, self._name):
                setting, _, value = str(entry).partition("=")
                found[setting.lower()] = value
        return {name: self._comparable_value(name, found.get(name)) for name in self._desired}

    def _comparable_value(self, name: str, found: str | None) -> str:
        desired = self._desired[name]
        if found is None:
            return NOT_SET
        return (
            desired
            if desired is not None
            and _normalize_setting_value(name, found) == _normalize_setting_value(name, desired)
            else found
        )

    def fix(self, runtime: Runtime, change: Change) -> None:
        names = change.changed_keys()
        statements: list[SQL | Composed] = []
        if any(name.startswith(_PGVECTOR_PREFIXES) for name in names):
            statements.append(SQL("LOAD 'vector'"))  # otherwise PostgreSQL accepts any name and value
        for name in names:
            value = self._desired[name]
            alter = SQL("ALTER {} {} ").format(SQL(self._kind), Identifier(self._name))
            setting = Identifier(*name.split("."))
            if value is None:
                statements.append(alter + SQL("RESET {}").format(setting))
                continue
            values = _parse_name_list(name, value) if name in _LIST_SETTINGS else [value]
            written = SQL(", ").join(Literal(each) for each in values)
            statements.append(alter + SQL("SET {} TO {}").format(setting, written))
        self.execute(runtime, *statements)
        if _TRACKED_SETTINGS.intersection(names) and not self._future_primary:
            _reconnect_pgbouncers(runtime)


def _reconnect_pgbouncers(runtime: Runtime) -> None:
    for name in (name for name in runtime.context.proxy_names if name in runtime.hosts):
        try:
            reconnect_servers(runtime.context, runtime.hosts[name])
        except HostError as error:
            runtime.report(f"{error.message}; its new clients get the old settings until kbpg reconnect")


def format_setting_value(name: str, value: Setting) -> str | None:
    """Format a value for PostgreSQL. Units are converted only for built-in settings: an extension's may be text."""
    if value is None:
        return None
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, tuple):
        return ", ".join('"' + each.replace('"', '""') + '"' for each in value)
    return normalize_parameter_units(value) if isinstance(value, str) and "." not in name else str(value)


def _parse_name_list(setting: str, text: str) -> list[str]:
    """Split a list of names as PostgreSQL does: folded to lower case, unless they are quoted or file names."""
    found = [match[0].strip() for match in re.finditer(r'(?:"(?:[^"]|"")*"|[^,"])+', text)] or [""]
    plain = str if setting.endswith("_libraries") else str.lower
    return [each[1:-1].replace('""', '"') if each[:1] == '"' else plain(each) for each in found]


def _normalize_setting_value(name: str, text: str) -> object:
    """Return a value that compares equal for equivalent spellings: 10min and 600s, on and true."""
    if name in _LIST_SETTINGS:
        return _parse_name_list(name, text)
    match = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*([a-zA-Z]*)\s*", text)
    if not match:
        return text if (word := parse_boolean(text)) is None else word
    # A timeout without a unit is in milliseconds
    unit = match[2] or ("ms" if name.endswith("_timeout") else "")
    if unit in _TIME_UNITS:
        return float(match[1]) * _TIME_UNITS[unit]
    return float(match[1]) * SIZE_UNITS.get(unit, 1), unit in SIZE_UNITS


# --- Attributes, passwords and memberships ---


_ATTRIBUTES_QUERY = """
select r.rolname, r.rolconnlimit, r.rolcreatedb, r.rolcreaterole, r.rolbypassrls, r.rolinherit,
       array(select distinct g.rolname from pg_catalog.pg_auth_members m
               join pg_catalog.pg_roles g on g.oid = m.roleid where m.member = r.oid order by g.rolname)::text[]
  from pg_catalog.pg_roles r
"""
_GRANTORS_QUERY = """
select r.rolname, g.rolname, w.rolname
  from pg_catalog.pg_auth_members m join pg_catalog.pg_roles r on r.oid = m.member
  join pg_catalog.pg_roles g on g.oid = m.roleid join pg_catalog.pg_roles w on w.oid = m.grantor
 where m.grantor <> 10 order by 1, 2, 3
"""
"""Memberships not granted by the bootstrap superuser (BOOTSTRAP_SUPERUSERID, 10). Since PostgreSQL 16 there is one
row per grantor, and any superuser's GRANT and REVOKE act as the bootstrap superuser."""
PRIVILEGED_ATTRIBUTES = ("createdb", "createrole", "bypassrls")
"""Attributes that inventory roles do not have by default, besides SUPERUSER and REPLICATION."""
NOT_IN_CREDENTIALS_FILE = "not in the credentials file"


def role_attributes_fact(context: Context) -> RowsFact:
    return RowsFact(context.superuser_login(), "role attributes", _ATTRIBUTES_QUERY)


class ManagedRole(PrimaryResource):
    """A role of the inventory: it has a password if it can log in, and only the attributes that its entry names."""

    def __init__(self, context: Context, role: OwnRole) -> None:
        super().__init__(context)
        self.id = f"role:{role.name}"
        self.name = role.name
        self._role = role
        credentials = context.credentials
        is_application = role.name == credentials.app_user
        self._password = credentials.app_password if is_application else credentials.roles.get(role.name)
        self._made_up = role_password_name(role.name) in credentials.generated
        self._roles = RolesFact(self._login)
        self._attributes = role_attributes_fact(context)
        self.facts = (self._roles, self._attributes)

    def want(self, facts: Facts) -> Want:
        limit = self._role.connection_limit
        attributes = {"replication": self._role.replication, "createdb": self._role.create_databases}
        privileges = ", ".join(name for name, is_granted in attributes.items() if is_granted) or "none"
        shown = self._build_state(self._role.login, "none" if limit is None else limit, privileges)
        return {**shown, "password": "matches"} if self._role.login else shown

    def have(self, facts: Facts) -> Want:
        leader = self.find_primary(facts)
        found = facts.get(self._roles, leader).get(self.name)
        if found is None:
            return ABSENT
        row = next((row for row in facts.get(self._attributes, leader) if row[0] == self.name), None)
        if row is None:
            raise NotKnown(f"could not read the attributes of role {self.name}")
        has = [name for name in ("superuser", "replication") if found[name]]
        has += [name for name, on in zip(PRIVILEGED_ATTRIBUTES, row[2:5], strict=True) if on]
        has += [] if row[5] else ["noinherit"]
        limit = "none" if row[1] < 0 else int(row[1])
        shown = self._build_state(bool(found["login"]), limit, ", ".join(has) or "none", bool(found["valid"]))
        if not self._role.login:
            return shown
        return {**shown, "password": self._compare_password(found["verifier"])}

    def _compare_password(self, verifier: str | None) -> str:
        if self._password is not None and scram.verifier_matches(verifier or "", self._password):
            return "matches"  # a password generated in this run may already have been set
        return NOT_IN_CREDENTIALS_FILE if verifier and self._made_up else "differs"

    def _build_state(
        self, login: bool, limit: str | int, privileges: str, valid: bool = True
    ) -> dict[str, Any]:
        return {"login": login, "connection limit": limit, "attributes": privileges, "valid": valid}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Create or alter the role. Raises `NotConverged` rather than replace a password that kbpg does not know."""
        if change.found("password") == NOT_IN_CREDENTIALS_FILE:
            raise NotConverged(_unknown_password_message(self.name), hint=_unknown_password_hint(self.name))
        limit = self._role.connection_limit
        options: list[SQL | Composed] = [
            SQL("LOGIN" if self._role.login else "NOLOGIN"),
            SQL("NOSUPERUSER REPLICATION" if self._role.replication else "NOSUPERUSER NOREPLICATION"),
            SQL("CREATEDB" if self._role.create_databases else "NOCREATEDB"),
            SQL("NOCREATEROLE NOBYPASSRLS INHERIT"),
        ]
        options.append(SQL("CONNECTION LIMIT {}").format(Literal(-1 if limit is None else limit)))
        if change.have is not ABSENT and "valid" in change.changed_keys():
            options.append(SQL("VALID UNTIL 'infinity'"))
        # A new verifier, even for the same password, would lock out clients that PgBouncer has already authenticated
        if self._password is not None and (change.have is ABSENT or "password" in change.changed_keys()):
            options.append(SQL("PASSWORD {}").format(Literal(scram.make_verifier(self._password))))
        verb = SQL("CREATE") if change.have is ABSENT else SQL("ALTER")
        self.execute(
            runtime, SQL("{} ROLE {} WITH {}").format(verb, Identifier(self.name), SQL(" ").join(options))
        )


class RoleBeforeMemberships(PrimaryResource):
    """The role exists, so that it can join its groups. It cannot log in unless it could before, and is to."""

    def __init__(self, context: Context, role: OwnRole) -> None:
        super().__init__(context)
        self.id = f"role without login:{role.name}"
        self._role = role
        self._roles = RolesFact(self._login)
        self.facts = (self._roles,)

    def want(self, facts: Facts) -> Want:
        return {} if self._role.login else {"login": False}

    def have(self, facts: Facts) -> Want:
        found = self.on_primary(facts, self._roles).get(self._role.name)
        if found is None:
            return ABSENT
        return {} if self._role.login else {"login": bool(found["login"])}

    def fix(self, runtime: Runtime, change: Change) -> None:
        verb = SQL("CREATE" if change.have is ABSENT else "ALTER")
        self.execute(runtime, SQL("{} ROLE {} NOLOGIN").format(verb, Identifier(self._role.name)))


class NoMetricsRole(PrimaryResource):
    """Drops the monitoring role when monitoring is turned off. User-defined roles are never dropped."""

    id = f"role:{METRICS_ROLE}"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._roles = RolesFact(self._login)
        self.facts = (self._roles,)

    def want(self, facts: Facts) -> Want:
        return ABSENT

    def have(self, facts: Facts) -> Want:
        return {"role": METRICS_ROLE} if METRICS_ROLE in self.on_primary(facts, self._roles) else ABSENT

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Drop the role and its database privileges. Its sessions continue until the exporters are removed."""
        name = Identifier(METRICS_ROLE)
        self.execute(runtime, SQL("DROP OWNED BY {}").format(name), SQL("DROP ROLE {}").format(name))


def _unknown_password_message(name: str) -> str:
    return f"role {name} has a password that is not in the credentials file"


def _unknown_password_hint(name: str) -> str:
    return (
        f"add it to the credentials file as {role_password_name(name)}=…; or, to have a new one generated, run "
        f"ALTER ROLE {name} PASSWORD NULL"
    )


class PasswordKnown(Requirement, PrimaryResource):
    """No password is generated for a role that has or may have one, since applications may be using it."""

    def __init__(self, context: Context, role: str) -> None:
        super().__init__(context)
        self.id = f"role password:{role}"
        self._name = role
        self._made_up = role_password_name(role) in context.credentials.generated
        self._roles = RolesFact(self._login)
        self.facts = (self._roles,)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """For a generated password, also check on all db hosts whether a cluster exists."""
        return [
            *super().required_facts(place, context),
            *(initialization_facts(context) if self._made_up else ()),
        ]

    def problem(self, facts: Facts) -> list[str]:
        if not self._made_up:
            return []
        try:
            found = self.on_primary(facts, self._roles).get(self._name)
        except NotKnown:
            if not is_cluster_initialized(self._context, facts):
                return []
            lacks = f"the credentials file has no password for role {self._name}"
            return [
                f"{lacks}, and without a primary kbpg cannot check whether the role already has one",
                f"hint: add it to the credentials file as {role_password_name(self._name)}=…; or, if the role is "
                "new, remove it from the inventory until the cluster has a primary again",
            ]
        if not (found and found["verifier"]):
            return []
        return [_unknown_password_message(self._name), f"hint: {_unknown_password_hint(self._name)}"]


class Membership(PrimaryResource):
    """A role is a member of exactly the roles that the inventory lists."""

    def __init__(self, context: Context, role: OwnRole) -> None:
        super().__init__(context)
        self.id = f"membership:{role.name}"
        self._name = role.name
        self._groups = sorted(role.member_of)
        self._cascade = role.cascade
        self._fact = role_attributes_fact(context)
        self.given = RowsFact(self._login, "grantors of memberships", _GRANTORS_QUERY)
        self.facts = (self._fact, self.given)

    def want(self, facts: Facts) -> Want:
        return _membership_state(self._groups)

    def have(self, facts: Facts) -> Want:
        """Return the memberships on the primary, except those that are kept because other grants depend on them."""
        kept = {} if self._cascade else self._dependent_memberships(self.on_primary(facts, self.given))
        return _membership_state([group for group in self._current_groups(facts) if group not in kept])

    def _dependent_memberships(self, given: Sequence[tuple[Any, ...]]) -> dict[str, list[str]]:
        """Return the excess groups that this role has granted to others, each with those members."""
        found: dict[str, list[str]] = {}
        for member, group, grantor in given:
            if grantor == self._name and group not in self._groups:
                found.setdefault(group, []).append(member)
        return found

    def plan_notes(self, facts: Facts) -> list[str]:
        found = self._dependent_memberships(self.on_primary(facts, self.given))
        lines = [(group, ", ".join(members)) for group, members in found.items()]
        if self._cascade:
            return [
                f"membership in {group} is also revoked from {who}, because {self._name} granted it (cascade)"
                for group, who in lines
            ]
        return [
            f"{self._name} remains a member of {group}, because it granted that role to {who}, who would lose it: "
            f"revoke that grant, or set cascade: true for {self._name} in the inventory"
            for group, who in lines
        ]

    def _current_groups(self, facts: Facts) -> list[str]:
        for row in self.on_primary(facts, self._fact):
            if row[0] == self._name:
                return sorted(row[6])
        raise NotKnown(f"waiting for role {self._name} to be created")

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Grant missing memberships, and revoke excess ones whoever granted them."""
        have = self._current_groups(runtime.facts)
        role = Identifier(self._name)
        given = self.query_primary(runtime, self.given)
        kept = {} if self._cascade else self._dependent_memberships(given)
        grant, revoke = SQL("GRANT {} TO {}"), SQL("REVOKE {} FROM {}")
        last = SQL(" CASCADE") if self._cascade else SQL("")
        statements = [grant.format(Identifier(g), role) for g in self._groups if g not in have]
        less = [group for group in have if group not in self._groups and group not in kept]
        statements += [revoke.format(Identifier(g), role) + last for g in less]
        statements += [
            revoke.format(Identifier(group), role) + SQL(" GRANTED BY {}").format(Identifier(grantor)) + last
            for member, group, grantor in given
            if member == self._name and group in less
        ]
        self.execute(runtime, *statements)


def _membership_state(names: Sequence[str]) -> State:
    return {"member of": ", ".join(names) or "none"}


# --- The superuser's password, reset through the container's Unix socket, which needs no password ---
# All other roles are read and altered as the superuser. If its password was edited in the credentials file or has
# expired, PostgreSQL rejects kbpg, and nothing else can be fixed.


class SuperuserAccess(PrimaryResource):
    """PostgreSQL accepts the superuser's password from the credentials file."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._name, self._password = context.credentials.superuser, context.credentials.superuser_password
        self.id = f"access:{self._name}"
        self._fact = RolesFact(self._login)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {"password": "accepted"}

    def have(self, facts: Facts) -> Want:
        """Raises `NotKnown` if the connection fails for any reason other than authentication."""
        if error := facts.get_error(self._fact, self.find_primary(facts)):
            if AUTHENTICATION_FAILED not in error.reason:
                raise error
            return {"password": "refused"}
        return {"password": "accepted"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Set the verifier, without expiry, through the socket, where the container's user is the superuser.

        The statement is not logged. It also works on data that was restored while an upgrade had made it read-only.
        """
        settings = {**NO_LOGGING_SETTINGS, "default_transaction_read_only": "off"}
        preamble = "".join(f"SET {name} = '{value}';\n" for name, value in settings.items())
        statement = SQL("ALTER ROLE {} WITH LOGIN PASSWORD {} VALID UNTIL 'infinity'").format(
            Identifier(self._name), Literal(scram.make_verifier(self._password))
        )
        port = str(runtime.context.inventory.ports.postgresql)
        psql = ["psql", "-X", "-q", "-v", "ON_ERROR_STOP=1", "-U", self._name, "-p", port]
        psql += ["-d", "postgres", "-f", "-"]
        runtime.hosts[self.find_primary(runtime.facts)].run(
            ["docker", "exec", "--interactive", "--user", str(CONTAINER_UID), PATRONI, *psql],
            stdin=f"{preamble}{statement.as_string()};\n".encode(),
        )
