"""Verify that applications can write, without writing: even an aborted transaction would add WAL.

The catalogs decide for all databases at once. Logins through the proxies catch what the catalogs do not show.
Whether commits finish is measured by the primary's own probes.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.cluster.assessment.promises import Outcome, Promise, Verification
from kbpg.credentials.scram import is_verifier
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, LoginRejected, NotKnown, SqlFact
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.sql import Login
from kbpg.inventory import access_rules
from kbpg.inventory.hba import SCRAM, Connection, first_match
from kbpg.inventory.model import Inventory
from kbpg.services.pgbouncer import Pool, PoolerFact, console_login, is_unanswered
from kbpg.services.psql_command import kbpg_psql_command
from kbpg.services.templates import sql_identifier, sql_literal

READ_ONLY = "default_transaction_read_only"
OBSTACLES = {
    "invalid": ("it is invalid, because DROP DATABASE was interrupted", "DROP DATABASE {database}"),
    "closed": ("it does not allow connections", "ALTER DATABASE {database} ALLOW_CONNECTIONS true"),
    "database limit": ("its connection limit is 0", "ALTER DATABASE {database} CONNECTION LIMIT -1"),
    "role limit": ("the role's connection limit is 0", "ALTER ROLE {role} CONNECTION LIMIT -1"),
    "no login": ("the role cannot log in", "ALTER ROLE {role} LOGIN"),
    "expired": ("the role's password has expired", "ALTER ROLE {role} VALID UNTIL 'infinity'"),
    "no privilege": (
        "the role lacks the CONNECT privilege",
        "GRANT CONNECT ON DATABASE {database} TO {role}",
    ),
    "both": (
        f"the role has {READ_ONLY} there",
        f"ALTER ROLE {{role}} IN DATABASE {{database}} RESET {READ_ONLY}",
    ),
    "role": (f"the role has {READ_ONLY}", f"ALTER ROLE {{role}} RESET {READ_ONLY}"),
    "database": (f"it has {READ_ONLY}", f"ALTER DATABASE {{database}} RESET {READ_ONLY}"),
    "all": (f"all roles have {READ_ONLY}", f"ALTER ROLE ALL RESET {READ_ONLY}"),
    "missing": ("it or the role does not exist", ""),
}
"""By result of `WriteObstaclesFact`: its description, and the statement that removes it."""


@dataclass(frozen=True)
class Application:
    database: str
    role: str

    def __str__(self) -> str:
        return f"database {self.database} as {self.role}"


def list_applications(inventory: Inventory) -> list[Application]:
    """Return each database with its owner, unless the inventory says that this role does not log in or write."""
    exempt = {role.name for role in inventory.roles if not role.login or role.settings.get(READ_ONLY)}
    others = [Application(each.name, inventory.owner_of(each)) for each in inventory.other_databases]
    main = Application(inventory.cluster.database, inventory.cluster.app_user)
    return [main, *(each for each in others if each.role not in exempt)]


@dataclass(frozen=True)
class WriteObstaclesFact(SqlFact[dict[str, str]]):
    """A key of `OBSTACLES` for each database that has one."""

    login: Login
    applications: tuple[Application, ...]
    key = "write obstacles"
    live = True

    @classmethod
    def for_cluster(cls, context: Context) -> WriteObstaclesFact:
        return cls(context.superuser_login(), tuple(list_applications(context.inventory)))

    @property
    def query(self) -> str:
        rows = ", ".join(f"({sql_literal(a.database)}, {sql_literal(a.role)})" for a in self.applications)
        return f"""
select a.database,
       case when d.oid is null or r.oid is null then 'missing'
            when d.datconnlimit = -2 then 'invalid'
            when not d.datallowconn then 'closed'
            when d.datconnlimit = 0 then 'database limit'
            when r.rolconnlimit = 0 then 'role limit'
            when not r.rolcanlogin then 'no login'
            when r.rolvaliduntil < now() then 'expired'
            when not has_database_privilege(r.oid, d.oid, 'connect') then 'no privilege'
            when setting.is_on then setting.scope end
  from (values {rows}) as a (database, role)
  left join pg_catalog.pg_database d on d.datname = a.database
  left join pg_catalog.pg_roles r on r.rolname = a.role
  left join lateral (
    select split_part(entry, '=', 2)::boolean as is_on,
           case when setrole <> 0 and setdatabase <> 0 then 'both' when setrole <> 0 then 'role'
                when setdatabase <> 0 then 'database' else 'all' end as scope
      from pg_catalog.pg_db_role_setting, unnest(setconfig) as entry
     where setrole in (0, r.oid) and setdatabase in (0, d.oid) and split_part(entry, '=', 1) = '{READ_ONLY}'
     order by setrole desc, setdatabase desc limit 1) as setting on true"""  # noqa: S608 (quoted)

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> dict[str, str]:
        return {str(database): obstacle for database, obstacle in rows if obstacle in OBSTACLES}


@dataclass(frozen=True)
class WritableSessionFact(SqlFact[bool]):
    """Whether a new session may write."""

    login: Login
    pooled = True  # also on the direct port: startup options would hide the role's own settings
    live = True
    query = "show transaction_read_only"

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> bool:
        return bool(rows[0][0] == "off")


def pooled_sessions(context: Context) -> list[WritableSessionFact]:
    """Only the application's database, because PgBouncer keeps a server connection for each."""
    login = context.application_login(context.inventory.ports.pgbouncer)
    return [] if is_verifier(login.password) else [WritableSessionFact(login)]


def direct_sessions(context: Context, proxy: str) -> list[WritableSessionFact]:
    """Return one for each application whose password kbpg has, and which the access rules admit this way."""
    inventory = context.inventory
    records = access_rules.pg_hba_records(inventory, "host")
    address = str(inventory.host(proxy).address)
    port = inventory.ports.primary
    logins = []
    for each in list_applications(inventory):
        groups = access_rules.groups_of(inventory, each.role)
        record = first_match(records, Connection(each.role, each.database, address, True, groups))
        if not record or (record.method, record.options) != (SCRAM, ""):
            continue
        if each.role == inventory.cluster.app_user:
            logins.append(context.make_login(each.role, "app_password", each.database, port))
        elif password := context.credentials.roles.get(each.role):
            logins.append(Login(each.role, password, each.database, port))
    return [WritableSessionFact(login) for login in logins if not is_verifier(login.password)]


def write_verifications(context: Context, facts: Facts, primary: str) -> Iterator[Verification]:
    fact = WriteObstaclesFact.for_cluster(context)
    obstacles = facts.get_or_none(fact, primary) if facts.was_queried(fact, primary) else None
    if obstacles is None:
        yield Verification(Promise.WRITES, primary, "databases", Outcome.UNKNOWN, detail="not checked")
        return
    for application in fact.applications:
        yield _catalog_verification(application, obstacles.get(application.database))
    for proxy in context.proxy_names:
        direct = [each for each in direct_sessions(context, proxy) if facts.was_queried(each, proxy)]
        for session in (*pooled_sessions(context), *direct):
            login = session.login
            if login.database not in obstacles:
                subject = f"{Application(login.database, login.user)}, port {login.port}"
                outcome, detail = _session_outcome(facts, session, proxy)
                remedy = ""
                if _waited_for_full_pool(context, facts, session, proxy):
                    outcome = Outcome.FAILED
                    detail = "the connection pool is full"
                    remedy = "{kbpg} top"
                yield Verification(Promise.WRITES, proxy, subject, outcome, detail=detail, remedy=remedy)


def _catalog_verification(application: Application, obstacle: str | None) -> Verification:
    if obstacle is None:
        return Verification(Promise.WRITES, CLUSTER, str(application), Outcome.OK)
    detail, template = OBSTACLES[obstacle]
    statement = template.format(
        database=sql_identifier(application.database), role=sql_identifier(application.role)
    )
    remedy = "{kbpg} apply-all"
    if statement:
        psql = kbpg_psql_command(f"SET {READ_ONLY} = off", statement, database="postgres")
        remedy = f"{psql} && {{kbpg}} reconnect"
    return Verification(
        Promise.WRITES, CLUSTER, str(application), Outcome.FAILED, detail=detail, remedy=remedy
    )


def _session_outcome(facts: Facts, session: WritableSessionFact, proxy: str) -> tuple[Outcome, str]:
    if not facts.was_queried(session, proxy):
        return Outcome.UNKNOWN, "not checked"
    try:
        is_writable = facts.get(session, proxy)
    except NotKnown as error:
        # The application's own sessions may use up its connection limit
        is_refused = isinstance(error, LoginRejected) and "too many connections for" not in error.reason
        return Outcome.FAILED if is_refused else Outcome.UNKNOWN, error.reason
    return (Outcome.OK, "") if is_writable else (Outcome.FAILED, "its transactions are read-only")


def _waited_for_full_pool(context: Context, facts: Facts, session: WritableSessionFact, proxy: str) -> bool:
    pooler = PoolerFact(console_login(context))
    is_pooled = session.login.port == pooler.login.port
    if not (is_pooled and facts.was_queried(session, proxy) and facts.was_queried(pooler, proxy)):
        return False
    if not is_unanswered(facts.get_error(session, proxy)):
        return False
    console = facts.get_or_none(pooler, proxy)
    return console is not None and console.is_full(Pool.for_login(session.login))
