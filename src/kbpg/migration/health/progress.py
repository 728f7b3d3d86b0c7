"""The line of `kbpg status` about an upgrade or an import."""

from __future__ import annotations

from collections.abc import Mapping

from kbpg.cdc.services.slots import SlotsFact
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.health.batch import query_hosts
from kbpg.hosts.host import Reader
from kbpg.migration.services.progress import ImportProgressFact, describe_import, describe_upgrade
from kbpg.migration.services.state import find_import, find_upgrade
from kbpg.services.state_file import IMPORT_STATE, UPGRADE_STATE


def migration_facts(context: Context) -> tuple[Fact[object], ...]:
    return UPGRADE_STATE.fact(context), IMPORT_STATE.fact(context)


def describe_migration(
    context: Context, facts: Facts, hosts: Mapping[str, Reader], primary: str | None
) -> str | None:
    """`facts` include `migration_facts`. Only if something is in progress, the primary is asked for details."""
    upgrade, importing = find_upgrade(context, facts), find_import(context, facts)
    slots, progress = SlotsFact(context.superuser_login()), ImportProgressFact(context.superuser_login())
    name = primary or ""
    if (upgrade or importing) and name in hosts:
        facts = query_hosts(hosts, {name: [slots if upgrade else progress]})
    if upgrade:
        return describe_upgrade(upgrade, facts.get_or_none(slots, name))
    return describe_import(importing, facts.get_or_none(progress, name)) if importing else None
