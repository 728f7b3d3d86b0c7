"""The line of `kbpg status` about an upgrade or an import."""

from collections.abc import Iterable

from kbpg.capabilities.cdc.slots import SlotsFact
from kbpg.capabilities.migration.services.progress import (
    ImportProgressFact,
    describe_import,
    describe_upgrade,
)
from kbpg.capabilities.migration.services.protection import current_gaps
from kbpg.capabilities.migration.services.state import (
    find_import,
    find_upgrade,
    observed_upgrade,
    open_version_fact,
)
from kbpg.cluster.assessment.problem import Problem, ProblemKind
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.model import CLUSTER
from kbpg.health.status_hooks import StatusHooks, StatusSection
from kbpg.services.state_file import IMPORT_STATE, UPGRADE_STATE

PROTECTION_MISSING = ProblemKind(("upgrade-protection-missing",))


def _state_facts(context: Context) -> list[Fact[object]]:
    return [UPGRADE_STATE.fact(context), IMPORT_STATE.fact(context), open_version_fact(context)]


def _problems(context: Context, facts: Facts) -> Iterable[Problem]:
    for gap in current_gaps(context.inventory, observed_upgrade(context, facts)):
        yield Problem(PROTECTION_MISSING, CLUSTER, gap)


def _progress_facts(context: Context, facts: Facts) -> list[Fact[object]]:
    if find_upgrade(context, facts):
        return [SlotsFact(context.superuser_login())]
    return [ImportProgressFact(context.superuser_login())] if find_import(context, facts) else []


def _section(context: Context, facts: Facts) -> StatusSection:
    if upgrade := observed_upgrade(context, facts):
        text = describe_upgrade(upgrade, facts.get_or_none(SlotsFact(context.superuser_login())))
    elif importing := find_import(context, facts):
        text = describe_import(importing, facts.get_or_none(ImportProgressFact(context.superuser_login())))
    else:
        return StatusSection({"migration": None})
    label, _, progress = text.partition(" ")
    return StatusSection({"migration": text}, [(label, progress)])


STATUS = StatusHooks(_state_facts, _section, _problems, details=_progress_facts)
