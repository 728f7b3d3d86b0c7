"""Copy changes to roles, and detect changes to databases. Neither is replicated, or blocked by event triggers."""

from __future__ import annotations

from typing import Any

from psycopg.sql import SQL, Identifier

from kbpg.migration.agent.fence import FENCED, READ_ONLY
from kbpg.migration.agent.server import Server

_FLAGS = ("superuser", "inherit", "createrole", "createdb", "login", "replication", "bypassrls")
_ROLES = """
select rolname, rolsuper, rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolreplication, rolbypassrls,
       rolconnlimit, rolpassword, coalesce(rolvaliduntil, 'infinity')::text from pg_authid where rolname !~ '^pg_'"""
_MEMBERSHIPS = """
select pg_get_userbyid(roleid), pg_get_userbyid(member), pg_get_userbyid(grantor),
       admin_option, inherit_option, set_option
  from pg_auth_members where pg_get_userbyid(member) !~ '^pg_' order by oid"""
_DATABASES = f"""
select format('database %I with owner %s and privileges %s', datname, datdba::regrole,
              array(select unnest(coalesce(datacl, acldefault('d', datdba)))::text order by 1))
  from pg_database where datname not in ('template0', 'template1')
union all
select format('setting %s for role %s in database %s', entry, setrole::regrole, coalesce(datname, '-'))
  from pg_db_role_setting left join pg_database d on d.oid = setdatabase, unnest(setconfig) entry
 where split_part(entry, '=', 1) not in ('{FENCED}', 'kbpg.versions')
   and not (setrole = 0 and split_part(entry, '=', 1) = '{READ_ONLY}')"""


def copy_roles(source: Server, target: Server) -> None:
    """Make the target's roles, passwords and memberships equal to the source's."""
    wanted, found = ({row[0]: row for row in each.main.rows(_ROLES)} for each in (source, target))
    for name, row in wanted.items():
        if found.get(name) != row:
            flags = " ".join(flag if on else f"no{flag}" for flag, on in zip(_FLAGS, row[1:8], strict=True))
            verb = "alter" if name in found else "create"
            statement = f"{verb} role {{}} {flags} connection limit {{}} password {{}} valid until {{}}"
            target.main.run(statement, Identifier(name), *row[8:])
    granted, present = source.main.rows(_MEMBERSHIPS), target.main.rows(_MEMBERSHIPS)
    for row in (each for each in present if each not in granted):
        target.main.run("revoke {} from {} granted by {} cascade", *map(Identifier, row[:3]))
    present = target.main.rows(_MEMBERSHIPS)
    for role, member, grantor, *options in (each for each in granted if each not in present):
        names: list[Any] = [Identifier(role), Identifier(member), *options, Identifier(grantor)]
        target.main.run("grant {} to {} with admin {}, inherit {}, set {} granted by {}", *names)
    if dropped := sorted(found.keys() - wanted.keys()):
        target.main.run("drop role {}", SQL(", ").join(map(Identifier, dropped)))


def database_differences(source: Server, target: Server) -> list[str]:
    """Return the databases and settings that only one of the servers has."""
    ours, theirs = set(source.main.column(_DATABASES)), set(target.main.column(_DATABASES))
    return [
        *(f"only on the cluster that serves clients: {each}" for each in sorted(ours - theirs)),
        *(f"only on the other cluster: {each}" for each in sorted(theirs - ours)),
    ]
