"""The line of `kbpg status` about an upgrade or an import."""

from __future__ import annotations

from kbpg.cdc.services.slots import SlotsFact
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.health.status_hooks import StatusHooks, StatusSection
from kbpg.migration.services.progress import ImportProgressFact, describe_import, describe_upgrade
from kbpg.migration.services.state import find_import, find_upgrade
from kbpg.services.state_file import IMPORT_STATE, UPGRADE_STATE


def _state_files(context: Context) -> list[Fact[object]]:
    return [UPGRADE_STATE.fact(context), IMPORT_STATE.fact(context)]


def _progress_facts(context: Context, facts: Facts) -> list[Fact[object]]:
    if find_upgrade(context, facts):
        return [SlotsFact(context.superuser_login())]
    return [ImportProgressFact(context.superuser_login())] if find_import(context, facts) else []


def _section(context: Context, facts: Facts) -> StatusSection:
    if upgrade := find_upgrade(context, facts):
        text = describe_upgrade(upgrade, facts.get_or_none(SlotsFact(context.superuser_login())))
    elif importing := find_import(context, facts):
        text = describe_import(importing, facts.get_or_none(ImportProgressFact(context.superuser_login())))
    else:
        return StatusSection({"migration": None})
    label, _, progress = text.partition(" ")
    return StatusSection({"migration": text}, [(label, progress)])


STATUS = StatusHooks(_state_files, _section, details=_progress_facts)
