"""In the data itself, keep a role from logging in without its access rule.

New hosts do not know which roles had a rule: those of a new standby site, of a clone, or after disaster recovery.
"""

lazy from psycopg.sql import SQL, Identifier

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Change, Runtime, Want
from kbpg.inventory.access_rules import restricted_roles
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.resources.databases import PrimaryResource

MARKER = "kbpg.access_rule"
"""A role setting, because backups and replication include those. Only a superuser can reset an unknown one."""
_QUERY = f"""
select rolname, rolcanlogin, coalesce('{MARKER}=on' = any (rolconfig), false) from pg_catalog.pg_roles order by 1
"""  # noqa: S608 (a constant)


class _MarkedRoles(PrimaryResource):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._inventory = inventory = context.inventory
        self._listed = {inventory.cluster.superuser, inventory.cluster.app_user, *inventory.login_roles}
        self._fact = RowsFact(self._login, "roles with an access rule", _QUERY)
        self.facts = (self._fact,)


class RuleMarkers(_MarkedRoles):
    """Of the inventory's roles, exactly those with an access rule are marked. A standby gets that from the source."""

    id = "roles with an access rule"

    def _differences(self, facts: Facts) -> dict[str, bool]:
        """Return whether each role that is wrong should be marked."""
        if self.is_on_standby_site(facts):
            return {}
        restricted = {role.name for role in restricted_roles(self._inventory)}
        rows = self.on_primary(facts, self._fact)
        return {
            name: not marked
            for name, _, marked in rows
            if name in self._listed and marked != (name in restricted)
        }

    def want(self, facts: Facts) -> Want:
        return self._differences(facts)

    def have(self, facts: Facts) -> Want:
        return {name: not marked for name, marked in self._differences(facts).items()}

    def fix(self, runtime: Runtime, change: Change) -> None:
        mark, unmark = SQL(f"ALTER ROLE {{}} SET {MARKER} = 'on'"), SQL(f"ALTER ROLE {{}} RESET {MARKER}")
        differences = self._differences(runtime.facts).items()
        self.execute(
            runtime, *((mark if on else unmark).format(Identifier(name)) for name, on in differences)
        )


class LockedRoles(_MarkedRoles):
    """A role that had an access rule when it left the inventory is NOLOGIN. A standby gets that from the source."""

    id = "locked roles"

    def _can_log_in(self, facts: Facts) -> dict[str, bool]:
        """Return the attribute of each such role that exists."""
        rejected = self._inventory.access.locked_roles
        rows = self.on_primary(facts, self._fact)
        return {
            name: login
            for name, login, marked in rows
            if name not in self._listed and (marked or name in rejected)
        }

    def _unlocked(self, facts: Facts) -> list[str]:
        if self.is_on_standby_site(facts):
            return []
        return [name for name, login in self._can_log_in(facts).items() if login]

    def want(self, facts: Facts) -> Want:
        return {"can log in": "none"}

    def have(self, facts: Facts) -> Want:
        return {"can log in": ", ".join(self._unlocked(facts)) or "none"}

    def plan_notes(self, facts: Facts) -> list[str]:
        groups = {role.name for role in self._inventory.roles}
        return [
            f"role {name} had an access rule, so it cannot log in until the inventory lists it again"
            for name in self._can_log_in(facts)
            if name not in groups
        ]

    def fix(self, runtime: Runtime, change: Change) -> None:
        self.execute(
            runtime,
            *(
                SQL("ALTER ROLE {} NOLOGIN").format(Identifier(name))
                for name in self._unlocked(runtime.facts)
            ),
        )
