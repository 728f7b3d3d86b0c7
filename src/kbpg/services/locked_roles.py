"""Roles that had an access rule when they left the inventory. Without a rule, every port would admit them.

The hosts remember them: the last line of a rule rejects the role, and that line stays (docs/access.md).
"""

import re
from dataclasses import replace

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.inventory.access_rules import NODE_ROLES
from kbpg.inventory.model import Inventory
from kbpg.services.files import FileFact
from kbpg.services.layout import host_paths

_LAST_LINE_OF_RULE = re.compile(r"\bhost all,replication (\w+) 0\.0\.0\.0/0 reject")


def rule_file_facts(context: Context) -> tuple[FileFact, ...]:
    """`kbpg destroy` keeps only the data directory, and a new clone only patroni.yml."""
    paths = host_paths(context)
    return FileFact(f"{paths.patroni_dir}/patroni.yml"), FileFact(f"{paths.pgdata}/pg_hba.conf")


def find_roles_with_rules(text: str) -> set[str]:
    """Return those in either file. Lines that kbpg did not write, such as custom ones, may look the same."""
    after_first_line = text.partition(" peer map=kbpg")[2]
    before_custom_lines = after_first_line.partition(f" {','.join(NODE_ROLES)} ")[0]
    return set(_LAST_LINE_OF_RULE.findall(before_custom_lines))


def with_locked_roles(context: Context, facts: Facts) -> Context:
    """Return the context whose rules reject these roles; the same object if there are no further ones."""
    inventory = context.inventory
    files = (facts.get_or_none(fact, host.name) for host in inventory.db for fact in rule_file_facts(context))
    found = {role for file in files if file for role in find_roles_with_rules(file.text or "")}
    listed = {inventory.cluster.superuser, inventory.cluster.app_user, *inventory.login_roles}
    locked = (found - listed) | set(inventory.access.locked_roles)
    if locked == set(inventory.access.locked_roles):
        return context

    def extended(each: Inventory) -> Inventory:
        return each.model_copy(update={"access": each.access.with_locked_roles(locked)})

    declared = None if context.declared is inventory else extended(context.declared)
    return replace(context, inventory=extended(inventory), _declared=declared)
