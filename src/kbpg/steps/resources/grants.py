"""Privileges of roles: on databases, on current and future objects in schemas, and on what other roles create."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

lazy from psycopg.sql import SQL, Composed, Identifier

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Change, Runtime, Want
from kbpg.inventory.majors import MajorVersion
from kbpg.inventory.model import Inventory, OwnDatabase
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.resources.databases import PrimaryResource, schemas_fact

_DATABASE_GRANTS_QUERY = """
select d.datname, r.rolname, a.privilege_type
  from pg_catalog.pg_database d, aclexplode(coalesce(d.datacl, acldefault('d', d.datdba))) a
  join pg_catalog.pg_roles r on r.oid = a.grantee
"""
_RELATIONS_QUERY = """
select case c.relkind when 'S' then 'sequences' else 'tables' end as kind, c.*
  from pg_catalog.pg_class c where c.relkind in ('r', 'p', 'v', 'm', 'f', 'S')
"""
_SCHEMA_GRANTS_QUERY = f"""
with object as ({_RELATIONS_QUERY})
select 'schema', n.nspname, r.rolname, a.privilege_type, 1
  from pg_catalog.pg_namespace n, aclexplode(coalesce(n.nspacl, acldefault('n', n.nspowner))) a
  join pg_catalog.pg_roles r on r.oid = a.grantee
union all
select o.kind, n.nspname, r.rolname, a.privilege_type, count(distinct o.oid)
  from object o join pg_catalog.pg_namespace n on n.oid = o.relnamespace,
       aclexplode(o.relacl) a join pg_catalog.pg_roles r on r.oid = a.grantee
 where a.grantee <> o.relowner group by 1, 2, 3, 4
union all
select 'all ' || o.kind, n.nspname, '', '', count(*)
  from object o join pg_catalog.pg_namespace n on n.oid = o.relnamespace group by 1, 2
union all
select 'own ' || o.kind, n.nspname, r.rolname, '', count(*)
  from object o join pg_catalog.pg_namespace n on n.oid = o.relnamespace
  join pg_catalog.pg_roles r on r.oid = o.relowner group by 1, 2, 3
union all
select case d.defaclobjtype when 'S' then 'future sequences' else 'future tables' end || ' of ' || c.rolname,
       n.nspname, r.rolname, a.privilege_type, 1
  from pg_catalog.pg_default_acl d join pg_catalog.pg_namespace n on n.oid = d.defaclnamespace
  join pg_catalog.pg_roles c on c.oid = d.defaclrole, aclexplode(d.defaclacl) a
  join pg_catalog.pg_roles r on r.oid = a.grantee where d.defaclobjtype in ('r', 'S')
"""  # noqa: S608 - constants
_NON_OWNER_DATABASE_GRANTS_QUERY = """
select 'database', '', d.datname, coalesce(r.rolname, 'everybody'), a.privilege_type, g.rolname
  from pg_catalog.pg_database d, aclexplode(d.datacl) a
  left join pg_catalog.pg_roles r on r.oid = a.grantee join pg_catalog.pg_roles g on g.oid = a.grantor
 where a.grantor <> d.datdba order by 6, 4, 3, 5
"""
_NON_OWNER_SCHEMA_GRANTS_QUERY = f"""
with object as ({_RELATIONS_QUERY})
select 'schema', n.nspname, '', coalesce(r.rolname, 'everybody'), a.privilege_type, g.rolname
  from pg_catalog.pg_namespace n, aclexplode(n.nspacl) a
  left join pg_catalog.pg_roles r on r.oid = a.grantee join pg_catalog.pg_roles g on g.oid = a.grantor
 where a.grantor <> n.nspowner
union all
select o.kind, n.nspname, o.relname, coalesce(r.rolname, 'everybody'), a.privilege_type, g.rolname
  from object o join pg_catalog.pg_namespace n on n.oid = o.relnamespace, aclexplode(o.relacl) a
  left join pg_catalog.pg_roles r on r.oid = a.grantee join pg_catalog.pg_roles g on g.oid = a.grantor
 where a.grantor <> o.relowner order by 6, 1, 3, 5
"""  # noqa: S608 - constants
"""Privileges not granted by the owner: kind, schema, object, grantee, privilege, grantor."""
_OBJECT_GRANTS_QUERY = f"""
with object as ({_RELATIONS_QUERY})
select distinct o.kind, n.nspname, o.relname, r.rolname, a.privilege_type
  from object o join pg_catalog.pg_namespace n on n.oid = o.relnamespace, aclexplode(o.relacl) a
  join pg_catalog.pg_roles r on r.oid = a.grantee where a.grantee <> o.relowner order by 1, 2, 3, 5
"""  # noqa: S608 - constants

DATABASE_PRIVILEGES: Mapping[str, tuple[str, ...]] = {
    "none": (),
    "connect": ("CONNECT", "TEMPORARY"),
    "create": ("CONNECT", "TEMPORARY", "CREATE"),
}
SCHEMA_PRIVILEGES: Mapping[str, Mapping[str, tuple[str, ...]]] = {
    "none": {"schema": (), "tables": (), "sequences": ()},
    "read": {"schema": ("USAGE",), "tables": ("SELECT",), "sequences": ("SELECT",)},
    "write": {
        "schema": ("USAGE",),
        "tables": ("SELECT", "INSERT", "UPDATE", "DELETE"),
        "sequences": ("SELECT", "USAGE", "UPDATE"),
    },
    "create": {
        "schema": ("USAGE", "CREATE"),
        "tables": ("SELECT", "INSERT", "UPDATE", "DELETE"),
        "sequences": ("SELECT", "USAGE", "UPDATE"),
    },
}
"""The privileges of each access level, by kind of object; views count as tables."""
ALL_PRIVILEGES: Mapping[str, tuple[str, ...]] = {
    "database": DATABASE_PRIVILEGES["create"],
    "schema": ("USAGE", "CREATE"),
    "tables": ("SELECT", "INSERT", "UPDATE", "DELETE", "TRUNCATE", "REFERENCES", "TRIGGER", "MAINTAIN"),
    "sequences": ("SELECT", "USAGE", "UPDATE"),
}
"""Every privilege that can be granted (PostgreSQL's manual, table 5.2), and so may have to be revoked."""
GRANT_KEYWORDS = {"database": "DATABASE", "schema": "SCHEMA", "tables": "TABLE", "sequences": "SEQUENCE"}
Rows = Sequence[tuple[Any, ...]]


ObjectKey = tuple[str, str, str]
"""Kind, schema and name of an object."""


def privileges_in_version(kind: str, major: MajorVersion) -> list[str]:
    """Return the privileges that GRANT ALL gives on this kind of object."""
    return [right for right in ALL_PRIVILEGES[kind] if right != "MAINTAIN" or major.has_maintain_privilege]


def transitive_members(inventory: Inventory, group: str) -> list[str]:
    """Return the inventory's roles that are direct or indirect members of `group`."""
    found = [group]
    for name in found:
        found += [role.name for role in inventory.roles if name in role.member_of and role.name not in found]
    return found[1:]


def table_creator_roles(inventory: Inventory, database: OwnDatabase, schema: str) -> list[str]:
    """Return the roles that may create tables in a schema. They own those tables, so others need grants on them."""
    owner = inventory.owner_of(database)
    place = f"{database.name}.{schema}"
    granted = [
        role.name
        for role in inventory.roles
        if any((grant.on, grant.access) == (place, "create") for grant in role.grants)
    ]
    found = [owner, inventory.cluster.superuser]
    for name in (owner, *granted):
        found += [name, *transitive_members(inventory, name)]
    return list(dict.fromkeys(found))


def _format_privileges(privileges: Iterable[str]) -> str:
    return ", ".join(privileges) or "none"


class DependentGrants:
    """Excess privileges that a role has granted to others, who lose them too if they are revoked (REVOKE … CASCADE).

    They are revoked only if the role has `cascade` in the inventory; otherwise the role keeps them, and all other
    changes are made. `given`: rows of privileges not granted by the owner. `desired`: the desired privileges by kind.
    """

    def __init__(
        self, context: Context, role: str, given: Rows, desired: Mapping[str, Sequence[str]], schema: str = ""
    ) -> None:
        self.cascade = any(each.cascade for each in context.inventory.roles if each.name == role)
        self._role = role
        self._others: dict[tuple[ObjectKey, str], list[str]] = {}
        for *thing, grantee, right, grantor in given:
            kind, where, name = thing
            if grantor == role and kind in desired and right not in desired[kind] and where == schema:
                self._others.setdefault(((kind, where, name), right), []).append(grantee)

    def retained_privileges(self, kind: str) -> dict[str, set[str]]:
        """Return the excess privileges that the role keeps on objects of this kind, each with the objects' names."""
        found: dict[str, set[str]] = {}
        for (of, _, name), right in () if self.cascade else self._others:
            if of == kind:
                found.setdefault(right, set()).add(name)
        return found

    def without_retained(self, kind: str, privileges: Iterable[str]) -> list[str]:
        return [right for right in privileges if right not in self.retained_privileges(kind)]

    def describe(self) -> list[str]:
        """Return one line per affected grantee and privilege, saying whether it is revoked or kept."""
        found: dict[tuple[str, str, str], list[str]] = {}
        for ((kind, schema, name), right), others in self._others.items():
            for other in others:
                found.setdefault((other, right, kind), []).append(".".join(filter(None, (schema, name))))
        return [self._describe_grant(*key, names) for key, names in sorted(found.items())]

    def _describe_grant(self, other: str, right: str, kind: str, names: list[str]) -> str:
        what = f"{GRANT_KEYWORDS[kind].lower()} {names[0]}" if len(names) == 1 else f"{len(names)} {kind}"
        if self.cascade:
            return f"{other} also loses {right} on {what}, which {self._role} granted to it (cascade)"
        return (
            f"{self._role} keeps {right} on {what}, because it granted that privilege to {other}, who would lose it: "
            f"revoke that grant, or set cascade: true for {self._role} in the inventory"
        )


class DatabaseGrant(PrimaryResource):
    def __init__(self, context: Context, role: str, database: str, access: str) -> None:
        super().__init__(context)
        self.id = f"grant:{role} on {database}"
        self._role = role
        self._database = database
        self._desired = DATABASE_PRIVILEGES[access]
        self._fact = RowsFact(self._login, "database grants", _DATABASE_GRANTS_QUERY)
        self.given = RowsFact(self._login, "database grants by others", _NON_OWNER_DATABASE_GRANTS_QUERY)
        self.facts = (self._fact, self.given)

    def want(self, facts: Facts) -> Want:
        return {"privileges": _format_privileges(self._desired)}

    def _current_privileges(self, facts: Facts) -> list[str]:
        rows = self.on_primary(facts, self._fact)
        mine = {str(row[2]) for row in rows if row[:2] == (self._database, self._role)}
        return [right for right in ALL_PRIVILEGES["database"] if right in mine]

    def _dependent_grants(self, given: Rows) -> DependentGrants:
        here = [row for row in given if row[2] == self._database]
        return DependentGrants(self._context, self._role, here, {"database": self._desired})

    def have(self, facts: Facts) -> Want:
        """Return the privileges on the primary, except those that are kept because other grants depend on them."""
        passed = self._dependent_grants(self.on_primary(facts, self.given))
        held = passed.without_retained("database", self._current_privileges(facts))
        return {"privileges": _format_privileges(held)}

    def plan_notes(self, facts: Facts) -> list[str]:
        return self._dependent_grants(self.on_primary(facts, self.given)).describe()

    def fix(self, runtime: Runtime, change: Change) -> None:
        given = [row for row in self.query_primary(runtime, self.given) if row[2] == self._database]
        passed = self._dependent_grants(given)
        have = passed.without_retained("database", self._current_privileges(runtime.facts))
        target = SQL("ON DATABASE {}").format(Identifier(self._database))
        statements = _grant_and_revoke_statements(
            self._desired, have, target, Identifier(self._role), cascade=passed.cascade
        )
        self.execute(
            runtime,
            *statements,
            *_revoke_as_grantor_statements(given, self._role, {"database": self._desired}, passed),
        )


class SchemaGrant(PrimaryResource):
    """A role's privileges on a schema, on its objects, and on those that `creators` will create in it."""

    def __init__(
        self, context: Context, role: str, database: str, schema: str, access: str, creators: Sequence[str]
    ) -> None:
        super().__init__(context, database)
        self.id = f"grant:{role} on {database}.{schema}"
        self._role = role
        self._schema = schema
        self._desired = SCHEMA_PRIVILEGES[access]
        self._creators = [name for name in creators if name != role]
        self._fact = RowsFact(self._login, "grants in schemas", _SCHEMA_GRANTS_QUERY)
        self.given = RowsFact(self._login, "grants in schemas by others", _NON_OWNER_SCHEMA_GRANTS_QUERY)
        self.held = RowsFact(self._login, "privileges on objects", _OBJECT_GRANTS_QUERY)
        self.facts = (self._fact, self.given)

    def want(self, facts: Facts) -> Want:
        future = {
            f"future {k} of {c}": _format_privileges(self._desired[k])
            for c in self._creators
            for k in ("tables", "sequences")
        }
        return {
            **{kind: _format_privileges(privileges) for kind, privileges in self._desired.items()},
            **future,
        }

    def _dependent_grants(self, given: Rows) -> DependentGrants:
        return DependentGrants(self._context, self._role, given, self._desired, self._schema)

    def have(self, facts: Facts) -> Want:
        """Return the privileges on the primary, except those that are kept because other grants depend on them."""
        rows = self.on_primary(facts, self._fact)
        passed = self._dependent_grants(self.on_primary(facts, self.given))
        on_schema = passed.without_retained("schema", self._current_privileges(rows, "schema"))
        shown: dict[str, str] = {"schema": _format_privileges(on_schema)}
        for kind in ("tables", "sequences"):
            shown[kind] = self._describe_object_privileges(rows, kind, passed.retained_privileges(kind))
        for creator in self._creators:
            for kind in ("tables", "sequences"):
                shown[f"future {kind} of {creator}"] = _format_privileges(
                    self._current_privileges(rows, kind, creator)
                )
        return shown

    def plan_notes(self, facts: Facts) -> list[str]:
        return self._dependent_grants(self.on_primary(facts, self.given)).describe()

    def _count_objects_by_privilege(self, rows: Rows, kind: str, role: str) -> dict[str, int]:
        """Return, for each privilege of the role, the number of objects in the schema that it has it on."""
        return {str(r[3]): int(r[4]) for r in rows if r[:3] == (kind, self._schema, role)}

    def _current_privileges(self, rows: Rows, kind: str, of: str = "") -> list[str]:
        """Return the role's privileges on a kind of object; with `of`, its default privileges from that role."""
        held = self._count_objects_by_privilege(rows, f"future {kind} of {of}" if of else kind, self._role)
        return [right for right in ALL_PRIVILEGES[kind] if right in held]

    def _describe_object_privileges(self, rows: Rows, kind: str, kept: Mapping[str, set[str]]) -> str:
        """Describe the privileges on all objects of a kind that the role does not own; `3 of 5` if some lack one.

        Privileges on the objects in `kept` are not counted.
        """
        total = self._count_objects_by_privilege(rows, f"all {kind}", "").get("", 0)
        total -= self._count_objects_by_privilege(rows, f"own {kind}", self._role).get("", 0)
        if not total:
            return _format_privileges(self._desired[kind])
        held = self._count_objects_by_privilege(rows, kind, self._role)
        counts = ((right, held.get(right, 0) - len(kept.get(right, ()))) for right in ALL_PRIVILEGES[kind])
        return _format_privileges(
            right if n == total else f"{right} on {n} of {total}" for right, n in counts if n > 0
        )

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Grant missing privileges and revoke excess ones. Correct privileges are never revoked, even briefly."""
        rows = self.on_primary(runtime.facts, self._fact)
        schema, role = Identifier(self._schema), Identifier(self._role)
        given = [row for row in self.query_primary(runtime, self.given) if row[1] == self._schema]
        passed = self._dependent_grants(given)
        cascade = passed.cascade
        on_schema = self._current_privileges(rows, "schema")
        statements = _grant_and_revoke_statements(
            self._desired["schema"],
            passed.without_retained("schema", on_schema),
            SQL("ON SCHEMA {}").format(schema),
            role,
            cascade=cascade,
        )
        for kind in ("tables", "sequences"):
            word = SQL(kind.upper())
            # Default privileges come first, or a table that is created in between would get neither
            for creator in self._creators:
                before = SQL("ALTER DEFAULT PRIVILEGES FOR ROLE {} IN SCHEMA {} ").format(
                    Identifier(creator), schema
                )
                found = self._current_privileges(rows, kind, creator)
                changes = _grant_and_revoke_statements(
                    self._desired[kind], found, SQL("ON {}").format(word), role
                )
                statements += [before + each for each in changes]
            kept = passed.retained_privileges(kind)
            held = passed.without_retained(kind, self._count_objects_by_privilege(rows, kind, self._role))
            target = SQL("ON ALL {} IN SCHEMA {}").format(word, schema)
            statements += _grant_and_revoke_statements(
                self._desired[kind], held, target, role, partly=True, cascade=cascade
            )
            statements += self._per_object_revoke_statements(runtime, kind, kept)
        self.execute(
            runtime, *statements, *_revoke_as_grantor_statements(given, self._role, self._desired, passed)
        )

    def _per_object_revoke_statements(
        self, runtime: Runtime, kind: str, kept: Mapping[str, set[str]]
    ) -> list[Composed]:
        """For privileges that the role keeps on some objects, return a REVOKE for each other object in the schema."""
        if not kept:
            return []
        return [
            _build_privilege_statement(
                "REVOKE", [right], _on_clause(kind, schema, name), Identifier(self._role)
            )
            for of, schema, name, grantee, right in self.query_primary(runtime, self.held)
            if (of, schema, grantee) == (kind, self._schema, self._role)
            and right in kept
            and name not in kept[right]
        ]


_DEFAULT_PRIVILEGES_QUERY = """
select c.rolname, coalesce(n.nspname, ''),
       case d.defaclobjtype when 'r' then 'tables' when 'S' then 'sequences' else 'schemas' end,
       r.rolname, a.privilege_type
  from pg_catalog.pg_default_acl d left join pg_catalog.pg_namespace n on n.oid = d.defaclnamespace
  join pg_catalog.pg_roles c on c.oid = d.defaclrole, aclexplode(d.defaclacl) a
  join pg_catalog.pg_roles r on r.oid = a.grantee where d.defaclobjtype in ('r', 'S', 'n')
"""
"""Default privileges: creator, schema (empty for all schemas), kind, grantee, privilege."""
_OBJECT_OWNERS_QUERY = f"""
with object as ({_RELATIONS_QUERY})
select o.kind, n.nspname, o.relname, r.rolname
  from object o join pg_catalog.pg_namespace n on n.oid = o.relnamespace
  join pg_catalog.pg_roles r on r.oid = o.relowner where n.nspname !~ '^(pg_|information_schema$)'
union all
select 'schema', '', n.nspname, r.rolname
  from pg_catalog.pg_namespace n join pg_catalog.pg_roles r on r.oid = n.nspowner order by 1 desc, 2, 3
"""  # noqa: S608 - constants
"""Existing objects: kind, schema, name, owner."""


class OwnerAccess(PrimaryResource):
    """The owner of a database has all privileges on the objects that other roles create in it.

    For members of the owner, who may also create schemas, this covers everything that they create. For other roles it
    covers the schemas in which the inventory lets them create tables. When default privileges are first granted, the
    role's existing objects are granted too, except the superuser's, which may be private.
    """

    def __init__(self, context: Context, database: OwnDatabase) -> None:
        super().__init__(context, database.name)
        inventory = context.inventory
        self._owner = inventory.owner_of(database)
        self._superuser = inventory.cluster.superuser
        self.id = f"access:{self._owner} in {database.name}"
        # A new version's privileges are granted when the upgrade to it is finished, and DDL is possible again
        self._major = context.oldest_major
        self._everywhere = transitive_members(inventory, self._owner)
        self._makers = [(name, "") for name in self._everywhere] + [
            (name, schema)
            for schema in ("public", *database.schemas)
            for name in table_creator_roles(inventory, database, schema)
            if name != self._owner and name not in self._everywhere
        ]
        self._fact = RowsFact(self._login, "default privileges", _DEFAULT_PRIVILEGES_QUERY)
        self._schemas = schemas_fact(context, database.name)
        self.made = RowsFact(self._login, "owners of objects", _OBJECT_OWNERS_QUERY)
        self.facts = (self._fact, self._schemas)

    def _creator_schema_pairs(self, facts: Facts) -> list[tuple[str, str]]:
        """Return (creator, schema) pairs, omitting schema public if it was dropped."""
        there = {row[0] for row in self.on_primary(facts, self._schemas)}
        return [maker for maker in self._makers if maker[1] != "public" or "public" in there]

    def _object_kinds(self, schema: str) -> dict[str, str]:
        """Return the kinds of object that a creator can create, each with its key in `ALL_PRIVILEGES`."""
        tables = {"tables": "tables", "sequences": "sequences"}
        return tables if schema else {**tables, "schemas": "schema"}

    def want(self, facts: Facts) -> Want:
        return {
            self._state_key(*maker, kind): "all"
            for maker in self._creator_schema_pairs(facts)
            for kind in self._object_kinds(maker[1])
        }

    def _state_key(self, name: str, schema: str, kind: str) -> str:
        return f"future {kind} of {name}" + (f" in {schema}" if schema else "")

    def have(self, facts: Facts) -> Want:
        rows = self.on_primary(facts, self._fact)
        shown = {}
        for name, schema in self._creator_schema_pairs(facts):
            for kind, privileges in self._object_kinds(schema).items():
                found = {str(row[4]) for row in rows if row[:4] == (name, schema, kind, self._owner)}
                held = [right for right in ALL_PRIVILEGES[privileges] if right in found]
                whole = found.issuperset(privileges_in_version(privileges, self._major))
                shown[self._state_key(name, schema, kind)] = "all" if whole else _format_privileges(held)
        return shown

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Grant the missing default privileges, and privileges on the existing objects of the same creators."""
        statements: list[SQL | Composed] = []
        owner = Identifier(self._owner)
        made = self.query_primary(runtime, self.made)
        for name, schema in self._creator_schema_pairs(runtime.facts):
            where = SQL(" IN SCHEMA {}").format(Identifier(schema)) if schema else SQL("")
            for kind, counts_as in self._object_kinds(schema).items():
                if self._state_key(name, schema, kind) not in change.changed_keys():
                    continue
                future = SQL("ALTER DEFAULT PRIVILEGES FOR ROLE {}").format(Identifier(name)) + where
                statements.append(future + SQL(" GRANT ALL ON {} TO {}").format(SQL(kind.upper()), owner))
                there = [
                    Identifier(*filter(None, (inside, thing)))
                    for of, inside, thing, maker in made
                    if (of, maker) == (counts_as, name) and schema in ("", inside) and name != self._superuser
                ]
                if there:
                    every = SQL("ON {} {}").format(SQL(GRANT_KEYWORDS[counts_as]), SQL(", ").join(there))
                    statements.append(_build_privilege_statement("GRANT", ["ALL"], every, owner))
        self.execute(runtime, *statements)


def _on_clause(kind: str, schema: str, name: str) -> Composed:
    """Return `ON TABLE schema.name`, or the equivalent for another kind."""
    return SQL("ON {} {}").format(SQL(GRANT_KEYWORDS[kind]), Identifier(*filter(None, (schema, name))))


def _grant_and_revoke_statements(
    desired: Sequence[str],
    held: Iterable[str],
    target: Composed,
    role: Composed | Any,
    *,
    partly: bool = False,
    cascade: bool = False,
) -> list[Composed]:
    """Return a GRANT of the missing privileges and a REVOKE of the excess ones.

    `partly`: held privileges may cover only some objects, so they are granted again. `cascade`: roles that got a
    privilege from this role lose it too.
    """
    have = set(held)
    more = [right for right in desired if partly or right not in have]
    less = [right for right in sorted(have) if right not in desired]
    found = []
    for verb, privileges in (("GRANT", more), ("REVOKE", less)):
        if privileges:
            last = SQL(" CASCADE") if cascade and verb == "REVOKE" else SQL("")
            found.append(_build_privilege_statement(verb, privileges, target, role) + last)
    return found


def _revoke_as_grantor_statements(
    given: Rows, role: str, desired: Mapping[str, Sequence[str]], passed: DependentGrants
) -> list[SQL | Composed]:
    """Return statements that revoke the role's excess privileges that were not granted by the owner.

    A superuser's REVOKE acts as the owner and leaves those in place, and GRANTED BY accepts only the current user
    (ExecuteGrantStmt in PostgreSQL's aclchk.c). So each grantor revokes its own grants, object by object: REVOKE
    fails on an object on which the grantor has no privilege.
    """
    too_much: dict[tuple[str, str, str, str], list[str]] = {}
    for kind, schema, name, grantee, right, grantor in given:
        too_many = right in ALL_PRIVILEGES[kind] and right not in desired[kind]
        if grantee == role and too_many and name not in passed.retained_privileges(kind).get(right, ()):
            too_much.setdefault((grantor, kind, schema, name), []).append(right)
    statements: list[SQL | Composed] = []
    for (grantor, kind, schema, name), privileges in too_much.items():
        revoke = _build_privilege_statement(
            "REVOKE", privileges, _on_clause(kind, schema, name), Identifier(role)
        )
        revoke += SQL(" CASCADE") if passed.cascade else SQL("")
        statements += [SQL("SET ROLE {}").format(Identifier(grantor)), revoke, SQL("RESET ROLE")]
    return statements


def _build_privilege_statement(verb: str, privileges: Sequence[str], target: Composed, role: Any) -> Composed:
    words: list[SQL | Composed] = [SQL(verb), SQL(", ").join(SQL(right) for right in privileges)]
    return SQL(" ").join([*words, target, SQL("TO" if verb == "GRANT" else "FROM"), role])
