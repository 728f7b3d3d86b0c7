"""The health check for settings that impair a function of kbpg. overrides.py reports those of ALTER SYSTEM."""

from collections.abc import Iterable

from kbpg.engine.model import CLUSTER
from kbpg.health.check import Check, Observation
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.harmful_settings import CLUSTER_WIDE, HarmfulSetting, find_harmful_settings
from kbpg.inventory.parameter_effects import Sessions, find_consequence
from kbpg.services.psql_command import kbpg_psql_command
from kbpg.services.session_defaults import format_alter_clause, reset_statements


def check_harmful_settings(snapshot: Snapshot) -> Iterable[Observation]:
    declared = find_harmful_settings(snapshot.inventory)
    yield from map(_observe_declared, declared)
    if snapshot.primary is None:
        return
    # The inventory has no equivalent of ALTER ROLE ALL
    reported = {(each.sessions, each.name) for each in declared if each.sessions != Sessions()}
    rows = snapshot.facts.get_or_none(snapshot.ask.views.session_defaults, snapshot.primary)
    for role, database, name, value in rows or ():
        sessions = Sessions(role, database)
        consequence = find_consequence(snapshot.inventory, name, value, sessions)
        if consequence and (sessions, name) not in reported:
            clause = format_alter_clause(sessions)
            yield Observation(
                CLUSTER,
                f"{name} is set to {value} by {clause}",
                remedy=kbpg_psql_command(*reset_statements(sessions, name)),
                why=consequence,
                subject=f"{name} {clause.removeprefix('alter ')}",
            )


def _observe_declared(setting: HarmfulSetting) -> Observation:
    key = f"{setting.section}.{setting.name}"
    if setting.section == CLUSTER_WIDE:
        remedy = f"{{kbpg}} config unset {setting.name}"
    elif setting.sessions == Sessions():
        remedy = f"remove {key}, then run {{kbpg}} apply-all"
    else:
        remedy = f"set {key} to null, then run {{kbpg}} apply-all"
    return Observation(
        CLUSTER,
        f"the inventory sets {key}",
        remedy=remedy,
        why=setting.consequence,
        severity=Severity.NOTICE,
        subject=key,
    )


HARMFUL_SETTING = Check(
    "harmful-setting",
    "a setting impairs a function of kbpg",
    Severity.WARNING,
    "replication, pooled connections, the query history or the logs may not work as documented",
    "reset the parameter; if it is intended, set it in the inventory, which makes this a notice",
    check_harmful_settings,
    explained_by=(),
)
