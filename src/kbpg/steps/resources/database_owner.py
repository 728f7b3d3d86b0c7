"""What becomes of a role's objects when its database gets another owner."""

from enum import Enum, auto
from typing import NamedTuple

lazy from psycopg.sql import SQL, Composed, Identifier, Literal

from kbpg.engine.context import Context
from kbpg.inventory.access_rules import groups_of
from kbpg.inventory.model import Inventory
from kbpg.services.sql_facts import RowsFact
from kbpg.services.templates import sql_literal

_OWNER_CHANGE_QUERY = """
select d.datname, former.rolname, {owner}::text, former.rolsuper or {owner} = current_user, count(c.oid),
       count(c.oid) filter (where not heir.rolsuper and has_any_column_privilege(heir.oid, c.oid, 'SELECT'))
  from pg_catalog.pg_database d join pg_catalog.pg_roles former on former.oid = d.datdba
  left join pg_catalog.pg_roles heir on heir.rolname = {owner}
  left join pg_catalog.pg_class c on c.relowner = former.oid and c.relkind in ('r', 'p') and c.relpersistence <> 't'
 where d.datname = current_database() group by 1, 2, 4
"""
_TRANSFER = """
declare
  former name := (select pg_get_userbyid(datdba) from pg_database where datname = current_database());
  shared text;
  kept text[] := array(
    select format('database %I', datname) from pg_database
     where pg_get_userbyid(datdba) = former and datname <> current_database()
    union all
    select format('tablespace %I', spcname) from pg_tablespace where pg_get_userbyid(spcowner) = former);
begin
  create role kbpg_owner_change;
  foreach shared in array kept loop
    execute format('alter %s owner to kbpg_owner_change', shared);
  end loop;
  execute format('reassign owned by %I to %I', former, {owner});
  foreach shared in array kept loop
    execute format('alter %s owner to %I', shared, former);
  end loop;
  drop role kbpg_owner_change;
end
"""
"""REASSIGN OWNED also moves the role's other databases and its tablespaces, so a placeholder owns them meanwhile.
Taking them back from the new owner would also take the privileges that it had on them before."""


class FormerObjects(Enum):
    MOVE = auto()
    STAY = auto()
    UNUSABLE = auto()
    """They may be in use by the former owner, and the new one has no access to them."""


class OwnerChange(NamedTuple):
    """`tables` counts those of the former owner, and `readable` those of them that the new one can read."""

    database: str
    former: str
    owner: str
    involves_superuser: bool
    tables: int
    readable: int

    def former_objects(self, inventory: Inventory) -> FormerObjects:
        """A superuser's objects may be private, and those given to one would run their code as the superuser.

        In an adopted cluster, the application's database may belong to a role that is still in use.
        """
        if self.involves_superuser:
            return FormerObjects.STAY
        if self.database != inventory.cluster.database or self._keeps_access(inventory):
            return FormerObjects.MOVE
        return FormerObjects.UNUSABLE if self.tables and not self.readable else FormerObjects.STAY

    def _keeps_access(self, inventory: Inventory) -> bool:
        return self.owner in groups_of(inventory, self.former)

    def describe(self, inventory: Inventory) -> list[str]:
        """Return the consequences; for `UNUSABLE`, the reason for the refusal and a hint."""
        objects = f"the objects of {self.former} in database {self.database}"
        entry = f"list it under roles with member_of: [{self.owner}]"
        match self.former_objects(inventory):
            case FormerObjects.STAY:
                return [f"{objects} keep their owner and their privileges"]
            case FormerObjects.MOVE:
                loss = f"{self.former} loses its access to them, unless you {entry}"
                return [f"{self.owner} gets {objects}", *([] if self._keeps_access(inventory) else [loss])]
            case FormerObjects.UNUSABLE:
                return [
                    f"{self.owner} could not read any table of {self.former} in database {self.database}",
                    f"hint: to give them to {self.owner} while {self.former} keeps its access, {entry}",
                ]

    def transfer_statement(self) -> Composed:
        """Return one transaction that gives the database and the former owner's objects in it to the new owner."""
        block = _TRANSFER.format(owner=sql_literal(self.owner))
        return SQL("SET LOCAL search_path = pg_catalog, pg_temp; DO {}").format(Literal(block))

    def database_only_statement(self, inventory: Inventory) -> Composed:
        """In the application's database, the former owner can still create schemas, and tables in public."""
        statement = "ALTER DATABASE {0} OWNER TO {1}"
        if self.database == inventory.cluster.database and self.former != inventory.cluster.superuser:
            statement += "; GRANT ALL ON DATABASE {0} TO {2}; GRANT USAGE, CREATE ON SCHEMA public TO {2}"
        return SQL(statement).format(*map(Identifier, (self.database, self.owner, self.former)))


def owner_change_fact(context: Context, database: str, owner: str) -> RowsFact:
    """Return the fact whose only row is an `OwnerChange`. The role `owner` need not exist yet."""
    query = _OWNER_CHANGE_QUERY.format(owner=sql_literal(owner))
    return RowsFact(context.superuser_login(database), "owner change", query)
