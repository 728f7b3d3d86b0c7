"""`kbpg import start --keep-roles`: create the roles that a database uses, without cluster-wide privileges."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from psycopg.sql import Identifier

from kbpg.on_host.migration.messages import Obstacle
from kbpg.on_host.migration.server import SqlConnection

PROVISIONAL = "created by a kbpg import in progress"
"""The comment on the roles that an abort drops."""
_PRIVILEGED = "(rolsuper or rolcreaterole or rolcreatedb or rolreplication)"
# Dependencies on the bootstrap superuser are not recorded
_USED = """
with recursive used (oid) as (
  select 10::oid
  union select refobjid from pg_shdepend, pg_database d
         where datname = current_database() and refclassid = 'pg_authid'::regclass
           and (dbid = d.oid or classid = d.tableoid and objid = d.oid)
  union select member from pg_auth_members, used where roleid = used.oid)
select rolname::text from pg_roles join used using (oid) where rolname !~ '^pg_'"""
_ROLES = f"""
select rolname::text, rolsuper, {_PRIVILEGED}, rolcanlogin and not rolsuper, rolinherit,
       rolbypassrls and not rolsuper, rolconnlimit, coalesce(rolvaliduntil, 'infinity')::text,
       shobj_description(oid, 'pg_authid') from pg_roles"""
_MEMBERSHIPS = """
select pg_get_userbyid(roleid), rolname, bool_or(admin_option),
       bool_or(coalesce((to_jsonb(m) -> 'inherit_option')::bool, rolinherit)),
       bool_or(coalesce((to_jsonb(m) -> 'set_option')::bool, true))
  from pg_auth_members m join pg_roles r on r.oid = member group by 1, 2"""
_FUNCTION_OWNERS = """
select rolname::text from pg_roles where not rolsuper and oid in (select proowner from pg_proc) order by 1"""
_SETTINGS = """
select pg_get_userbyid(setrole), split_part(entry, '=', 1), substr(entry, strpos(entry, '=') + 1)
  from pg_db_role_setting, unnest(setconfig) entry, pg_database d
 where datname = current_database() and setdatabase in (0, d.oid) and setrole <> 0 order by setdatabase"""


@dataclass(frozen=True)
class Role:
    superuser: bool
    privileged: bool
    login: bool
    inherit: bool
    bypassrls: bool
    limit: int
    valid_until: str
    comment: str | None


def _read_roles(session: SqlConnection) -> dict[str, Role]:
    return {name: Role(*rest) for name, *rest in session.rows(_ROLES)}


def _read_memberships(session: SqlConnection) -> dict[tuple[str, str], list[bool]]:
    return {(role, member): options for role, member, *options in session.rows(_MEMBERSHIPS)}


def provisional_roles(session: SqlConnection) -> list[str]:
    return [name for name, role in _read_roles(session).items() if role.comment == PROVISIONAL]


class RoleImport:
    """The roles of the source's database. Those that this cluster already has are used as they are."""

    def __init__(self, source: SqlConnection, target: SqlConnection) -> None:
        self._source = source
        self._target = target
        theirs, self._ours = _read_roles(source), _read_roles(target)
        self._used = {name: theirs[name] for name in sorted(source.column(_USED))}
        self._existing = self._used.keys() & self._ours.keys() - {*provisional_roles(target)}
        self._new = {name: role for name, role in self._used.items() if name not in self._existing}
        self._granted = {key: each for key, each in _read_memberships(source).items() if key[1] in self._used}
        self._present = _read_memberships(target)
        self._passwords: dict[str, str] = {}
        if source.value("select has_table_privilege('pg_authid', 'select')"):
            query = "select rolname::text, rolpassword from pg_authid where rolpassword ~ '^SCRAM-' and not rolsuper"
            self._passwords = dict(source.rows(query))

    def _is_copied(self, role: str, member: str) -> bool:
        if role in self._existing:
            return member in self._new and not self._ours[role].privileged
        return role in self._new

    def _settings(self) -> Iterator[tuple[str, str, str, bool]]:
        """Yield the role, name and value of each setting, and whether it is copied."""
        contexts = dict(self._target.rows("select name, context from pg_settings")) | {"role": "user"}
        for name, setting, value in self._source.rows(_SETTINGS):
            if name in self._used and not self._used[name].superuser:
                yield name, setting, value, contexts.get(setting, "user" if "." in setting else "") == "user"

    def conflicts(self) -> list[str]:
        """Return why roles that exist on both servers could do more here."""
        ordinary = sorted(name for name in self._existing if not self._used[name].superuser)
        return [
            f"{name} is a superuser or has BYPASSRLS"
            for name in ordinary
            if self._ours[name].superuser or self._ours[name].bypassrls > self._used[name].bypassrls
        ] + [
            f"{member} is a member of {role}"
            for role, member in sorted(self._present.keys() - self._granted.keys())
            if member in ordinary and (role in self._existing or role.endswith("_all_data"))
        ]

    def obstacles(self) -> Iterator[Obstacle]:
        if conflicts := self.conflicts():
            problem = "roles of the same name have more privileges in this cluster"
            yield Obstacle("role-conflict", problem, "rename them on the source", conflicts)
        notes = {
            (
                "restored-as-superuser",
                "with --keep-roles, the functions of these roles can run as this cluster's superuser during the copy",
                "import without --keep-roles unless you trust them",
            ): self._source.column(_FUNCTION_OWNERS),
            (
                "roles-exist",
                "these roles exist in this cluster, keep their passwords, and get their namesakes' privileges",
                "rename them on the source if they are other users",
            ): sorted(self._existing),
            (
                "role-attributes",
                "SUPERUSER, CREATEROLE, CREATEDB and REPLICATION are not imported, nor a superuser's login",
                "grant what they need after the import, also for their views and SECURITY DEFINER functions",
            ): [name for name, role in self._new.items() if role.privileged],
            (
                "role-settings",
                "settings that need a superuser are not imported",
                "set them after the import",
            ): [f"{setting} of {name}" for name, setting, _, is_copied in self._settings() if not is_copied],
            ("role-memberships", "these memberships are not imported", "add them to the inventory"): [
                f"{member} in {role}"
                for role, member in sorted(self._granted.keys() - self._present.keys())
                if not self._is_copied(role, member)
            ],
            (
                "role-passwords",
                "these roles get no password, because theirs is not readable or not SCRAM",
                "add them to the inventory before the import, or set it with \\password in kbpg psql",
            ): [name for name, role in self._new.items() if role.login and name not in self._passwords],
        }
        yield from (Obstacle(*text, objects, blocking=False) for text, objects in notes.items() if objects)

    def copy(self) -> None:
        """Create or update the new roles and their memberships."""
        target = self._target
        with target.connection.transaction():
            for name, role in self._new.items():
                if name not in self._ours:
                    target.run("create role {0}; comment on role {0} is {1}", Identifier(name), PROVISIONAL)
                flags = " ".join(
                    each if getattr(role, each) else f"no{each}" for each in ("login", "inherit", "bypassrls")
                )
                alter = f"alter role {{}} {flags} connection limit {{}} valid until {{}}"
                target.run(alter, Identifier(name), role.limit, role.valid_until)
                if name in self._passwords:
                    target.run("alter role {} password {}", Identifier(name), self._passwords[name])
            provisional = {*provisional_roles(target)}
            for key in self._present.keys() - self._granted.keys():
                if provisional & {*key}:
                    target.run("revoke {} from {}", *map(Identifier, key))
            for name in provisional - self._new.keys():  # it has lost its access on the source
                target.run("alter role {} nologin", Identifier(name))
            for key, options in self._granted.items():
                if self._is_copied(*key):
                    target.run(
                        "grant {} to {} with admin {}, inherit {}, set {}", *map(Identifier, key), *options
                    )

    def final_statements(self, database: str) -> Iterator[str]:
        """Yield the statements that give the roles their access to the copy, and their settings in it."""
        quote = self._target.format
        copy = Identifier(database)
        held = (
            "select name, privilege from unnest({}::name[]) name, unnest('{{connect,temporary,create}}'::text[])"
            " privilege where has_database_privilege(name, current_database(), privilege)"
        )
        for name, privilege in self._source.rows(held, list(self._used)):
            yield quote(f"grant {privilege} on database {{}} to {{}}", copy, Identifier(name))
        owner = "select pg_get_userbyid(datdba) from pg_database where datname = current_database()"
        if (former := self._source.value(owner)) != self._target.value(owner) and not self._used[
            former
        ].superuser:
            schemas = "select nspname from pg_namespace where pg_get_userbyid(nspowner) = 'pg_database_owner'"
            for schema in self._source.column(schemas):
                yield quote("grant all on schema {} to {}", Identifier(schema), Identifier(former))
        for name, setting, value, is_copied in self._settings():
            if is_copied:
                alter = quote(
                    "alter role {} in database {} set {}", Identifier(name), copy, Identifier(setting)
                )
                if setting == "search_path":  # a literal would be taken as one name
                    yield (
                        quote("select set_config('search_path', {}, true); ", value) + f"{alter} from current"
                    )
                    yield "set local search_path = pg_catalog, pg_temp"
                else:
                    yield alter + quote(" = {}", value)
        for name, role in self._new.items():
            yield quote("comment on role {} is {}", Identifier(name), role.comment)
