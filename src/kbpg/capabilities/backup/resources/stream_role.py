"""The role that streams WAL to the proxy with a repository: it has REPLICATION and no password."""

from __future__ import annotations

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import ABSENT, Change, Runtime, State, Want
from kbpg.inventory.types import STREAM_ROLE
from kbpg.services.sql_facts import RolesFact
from kbpg.steps.resources.databases import PrimaryResource

_DESIRED_STATE: State = {
    "login": True,
    "valid": True,
    "superuser": False,
    "replication": True,
    "password": "none",
}


class StreamRole(PrimaryResource):
    """The role exists only if `wanted`. pg_hba.conf admits it only with that proxy's client certificate."""

    id = f"role:{STREAM_ROLE}"

    def __init__(self, context: Context, *, wanted: bool) -> None:
        super().__init__(context)
        self._wanted = wanted
        self._roles = RolesFact(self._login)
        self.facts = (self._roles,)

    def want(self, facts: Facts) -> Want:
        return _DESIRED_STATE if self._wanted else ABSENT

    def have(self, facts: Facts) -> Want:
        found = self.on_primary(facts, self._roles).get(STREAM_ROLE)
        if found is None:
            return ABSENT
        shown = {name: bool(found[name]) for name in ("login", "valid", "superuser", "replication")}
        return {**shown, "password": "set" if found["verifier"] else "none"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        from psycopg.sql import SQL, Identifier

        name = Identifier(STREAM_ROLE)
        if not self._wanted:
            self.execute(runtime, SQL("DROP ROLE {}").format(name))
            return
        verb = SQL("CREATE" if change.have is ABSENT else "ALTER")
        options = "LOGIN REPLICATION NOSUPERUSER PASSWORD NULL VALID UNTIL 'infinity'"
        self.execute(runtime, SQL("{} ROLE {} WITH {}").format(verb, name, SQL(options)))
