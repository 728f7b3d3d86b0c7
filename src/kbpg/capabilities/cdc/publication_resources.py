"""The inventory's publications."""

lazy from psycopg.sql import SQL, Composed, Identifier, Literal

from kbpg.capabilities.cdc.replica_identity import NO_IDENTITY_QUERY
from kbpg.common.errors import HostError
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import ABSENT, Change, Runtime, State, Want
from kbpg.inventory.cdc import Publication
from kbpg.services.sql_facts import RowsFact
from kbpg.services.templates import sql_literal
from kbpg.steps.resources.databases import PrimaryResource

Member = tuple[str, str]
"""`table` and SCHEMA.TABLE, or `schema` and its name."""

_QUERY = """
with publication as (select * from pg_catalog.pg_publication where pubname = {name})
select 'publication', puballtables::text, true from publication
union all
select 'table', nspname || '.' || relname, prrelid is not null
  from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = relnamespace
  left join pg_catalog.pg_publication_rel on prrelid = c.oid and prpubid = (select oid from publication)
 where prrelid is not null or relkind in ('r', 'p') and nspname || '.' || relname = any (array[{tables}]::text[])
union all
select 'schema', nspname, pnnspid is not null
  from pg_catalog.pg_namespace n
  left join pg_catalog.pg_publication_namespace on pnnspid = n.oid and pnpubid = (select oid from publication)
"""
"""Kind, name, and whether it is published: the publication itself, the relevant tables, and all schemas."""
_NO_IDENTITY_ERROR = "these tables have no replica identity"
_REQUIRE_IDENTITY = f"""
declare names text := (select string_agg(t, ', ') from ({NO_IDENTITY_QUERY}) as found (p, t) where p = {{name}});
begin
  if names is not null then
    raise '{_NO_IDENTITY_ERROR}, so publishing them would make UPDATE and DELETE fail: %', left(names, 500);
  end if;
end
"""  # noqa: S608 (constants)


class ManagedPublication(PrimaryResource):
    """A publication has exactly the listed tables and schemas, as far as they exist: migrations may run later.

    Row filters, column lists and options that were set by hand are kept.
    """

    def __init__(self, context: Context, database: str, publication: Publication) -> None:
        super().__init__(context, database)
        self.id = f"publication:{database}.{publication.name}"
        self._publication = publication
        self._listed = [
            *(("table", name) for name in publication.tables),
            *(("schema", name) for name in publication.schemas),
        ]
        tables = ", ".join(map(sql_literal, publication.tables))
        query = _QUERY.format(name=sql_literal(publication.name), tables=tables)
        self._fact = RowsFact(self._login, self.id, query)
        self.facts = (self._fact,)

    def _existing(self, facts: Facts) -> dict[Member, bool]:
        """Return whether each existing object is published."""
        return {(kind, name): on for kind, name, on in self.on_primary(facts, self._fact)}

    def _members(self, facts: Facts) -> tuple[list[Member], list[Member]]:
        """Return the published members, and the desired ones."""
        existing = self._existing(facts)
        published = [member for member, on in existing.items() if on and member[0] != "publication"]
        return published, [member for member in self._listed if member in existing]

    def want(self, facts: Facts) -> Want:
        return _state(self._members(facts)[1], all_tables=self._publication.all_tables)

    def have(self, facts: Facts) -> Want:
        all_tables = [name == "true" for kind, name in self._existing(facts) if kind == "publication"]
        return _state(self._members(facts)[0], all_tables=all_tables[0]) if all_tables else ABSENT

    def plan_notes(self, facts: Facts) -> list[str]:
        existing = self._existing(facts)
        return [
            f"{kind} {name} does not exist: publication {self._publication.name} omits its changes until it is "
            "created and apply-all has run again"
            for kind, name in self._listed
            if (kind, name) not in existing
        ]

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Change it in one transaction, which fails if the application could no longer update a table."""
        name = Identifier(self._publication.name)
        statements: list[Composed] = []
        published, desired = self._members(runtime.facts)
        if change.have is ABSENT or "all tables" in change.changed_keys():
            scope = SQL(" FOR ALL TABLES" if self._publication.all_tables else "")
            statements.append(
                SQL("DROP PUBLICATION IF EXISTS {0}; CREATE PUBLICATION {0}{1}").format(name, scope)
            )
            published = []
        for verb, members, others in (("DROP", published, desired), ("ADD", desired, published)):
            statements += [
                SQL("ALTER PUBLICATION {} {} {}").format(name, SQL(verb), _member_clause(member))
                for member in members
                if member not in others
            ]
        check = _REQUIRE_IDENTITY.format(name=sql_literal(self._publication.name))
        statements.append(SQL("SET LOCAL search_path = pg_catalog; DO {}").format(Literal(check)))
        try:
            self.execute(runtime, SQL("; ").join(statements))
        except HostError as error:
            if _NO_IDENTITY_ERROR in error.reason:
                error.hint = "give each a primary key, or run ALTER TABLE … REPLICA IDENTITY FULL"
            raise


def _state(members: list[Member], *, all_tables: bool) -> State:
    return {"all tables": all_tables, **{f"{kind} {name}": "published" for kind, name in members}}


def _member_clause(member: Member) -> Composed:
    kind, name = member
    if kind == "schema":
        return SQL("TABLES IN SCHEMA {}").format(Identifier(name))
    return SQL("TABLE ONLY {}").format(Identifier(*name.split(".", 1)))
