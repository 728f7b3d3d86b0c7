"""What an inventory lacks for production. These are no faults, so they change no verdict and no exit code."""

from dataclasses import dataclass

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactsByHost, NotKnown
from kbpg.inventory.model import Inventory
from kbpg.services.files import FileFact
from kbpg.services.layout import host_paths


@dataclass(frozen=True)
class ProductionGap:
    id: str
    title: str
    remedy: str
    page: str


BACKUPS = ProductionGap("backups", "backups", "set backup.repositories", "docs/backup.md")
OFF_SITE = ProductionGap("off-site", "off-site backups", "add to backup.repositories", "docs/backup.md")
ALERTS = ProductionGap("alerts", "alert delivery", "set monitoring.receivers", "docs/monitoring.md")
HEARTBEAT = ProductionGap("heartbeat", "a heartbeat", "set monitoring.heartbeat", "docs/monitoring.md")
WATCH = ProductionGap("watch", "periodic checks", "run kbpg monitoring watch", "docs/monitoring.md")
FIREWALL = ProductionGap("firewall", "a firewall", "set prepare.firewall: managed", "docs/firewall.md")
MAINTENANCE = ProductionGap("maintenance", "a maintenance window", "set maintenance", "docs/maintenance.md")


def production_facts(context: Context) -> FactsByHost:
    return dict.fromkeys(context.proxy_names, (_watch_results_fact(context),))


def find_production_gaps(context: Context, facts: Facts) -> list[ProductionGap]:
    """`facts` has the results of `production_facts`. What kbpg cannot see is not listed."""
    inventory = context.inventory
    repositories = inventory.backup.repositories if inventory.backup else ()
    is_missing = {
        BACKUPS: not repositories,
        OFF_SITE: {each.type for each in repositories} == {"host"},
        **_missing_alerting(inventory),
        WATCH: inventory.monitoring is None or _has_watch_never_run(context, facts),
        FIREWALL: inventory.prepare.firewall != "managed",
        MAINTENANCE: inventory.maintenance is None,
    }
    return [gap for gap, missing in is_missing.items() if missing]


def _missing_alerting(inventory: Inventory) -> dict[ProductionGap, bool]:
    monitoring = inventory.monitoring
    if monitoring and monitoring.receivers:
        return {HEARTBEAT: not monitoring.heartbeat}
    has_own_prometheus = bool(monitoring and monitoring.scrape_from)
    return dict.fromkeys((ALERTS, HEARTBEAT), not has_own_prometheus)


def _watch_results_fact(context: Context) -> FileFact:
    return FileFact(host_paths(context).watch_metrics_file)


def _has_watch_never_run(context: Context, facts: Facts) -> bool:
    """Once it has run, the alert KbpgSilent reports that it has stopped."""
    try:
        return all(facts.get(_watch_results_fact(context), name) is None for name in context.proxy_names)
    except NotKnown:
        return False
