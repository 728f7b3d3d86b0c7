"""A node's prepared transactions, and the command that rolls one back."""

import re
from typing import NamedTuple

from kbpg.services.psql_command import kbpg_psql_command

PREPARED_QUERY = """
select encode(textsend(gid), 'escape'), database::text, age(transaction), exists (
         select from pg_catalog.pg_locks own join pg_catalog.pg_locks held using (virtualtransaction)
           join pg_catalog.pg_locks w on not w.granted and w.locktype = held.locktype
            and (w.database, w.relation, w.objid, w.transactionid::text)
                is not distinct from (held.database, held.relation, held.objid, held.transactionid::text)
          where own.pid is null and own.transactionid = transaction)
  from pg_catalog.pg_prepared_xacts order by 3 desc
"""
PREPARED_ADVICE = "if its transaction manager has committed it elsewhere, use COMMIT PREPARED instead"


class Prepared(NamedTuple):
    """`gid` has backslash escapes, because its bytes are in the encoding of its database."""

    gid: str
    database: str
    age: int
    blocks: bool

    @property
    def literal(self) -> str:
        text = re.sub(r"[\x00-\x1f\x7f]", lambda found: f"\\{ord(found[0]):03o}", self.gid)
        prefix = "E" if "\\" in text else ""
        return prefix + "'" + text.replace("'", "''") + "'"

    def __str__(self) -> str:
        return f"prepared transaction {self.literal} in {self.database}"


def rollback_command(prepared: Prepared) -> str:
    return kbpg_psql_command(f"rollback prepared {prepared.literal}", database=prepared.database)
