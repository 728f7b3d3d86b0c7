"""The soak test's site switchover and promotion, and the other events that can run with a standby."""

from random import Random

from kbpg.capabilities.sites.cluster import TIMEOUT, SiteCluster
from kbpg.capabilities.sites.state import peer_of, site_name
from kbpg.common.parallel import parallel_map
from kbpg.common.wait import Poll
from kbpg.drills.hooks import DrillHooks
from kbpg.drills.soak import checks, cluster
from kbpg.drills.soak.state import Event, Soak
from kbpg.drills.workloads.impact import Impact
from kbpg.inventory.model import Inventory
from kbpg.services.layout import PATRONI, PATRONI_STOP_TIMEOUT

EVENTS_WITH_STANDBY = (
    "site-switchover",
    "site-promotion",
    "wal-switch",
    "failover",
    "crash",
    "switchover",
    "backup",
)


def _switch_sites_and_back(soak: Soak, random: Random) -> str:
    inventory = soak.drill_cluster.context.inventory
    other = site_name(peer_of(inventory))
    for target in (other, site_name(inventory)):
        soak.kbpg("site", "switchover", "--to", target)
        soak.clients.await_commits()
    cluster.await_healthy(soak.drill_cluster)
    checks.check_live_rows(soak)
    return f"to {other}, and back"


def _promote_and_return(soak: Soak, random: Random) -> str:
    """The source shuts down cleanly, so that the standby has every row of the ledger."""
    drill_cluster = soak.drill_cluster
    inventory = drill_cluster.context.inventory
    peer = peer_of(drill_cluster.context.inventory)

    def on_db_hosts(*argv: str) -> None:
        def run(name: str) -> None:
            drill_cluster.links.call_on_host(
                name, lambda host: host.run(argv, timeout=2 * PATRONI_STOP_TIMEOUT)
            )

        parallel_map(run, drill_cluster.context.db_names)

    on_db_hosts("docker", "stop", "--time", str(PATRONI_STOP_TIMEOUT), PATRONI)
    try:
        soak.kbpg("--inventory", str(peer.path), "site", "promote", "--force")
        soak.clients.await_commits()
    finally:
        on_db_hosts("docker", "start", PATRONI)
    own = SiteCluster(drill_cluster.runtime)
    Poll(TIMEOUT, 1.0).until(
        lambda: sum(report.fenced for report in own.reports().values()) == len(drill_cluster.context.db_names)
    )
    soak.kbpg("site", "rejoin")
    soak.kbpg("site", "discard")
    soak.kbpg("site", "switchover", "--to", site_name(inventory))
    cluster.await_healthy(drill_cluster)
    checks.check_live_rows(soak)
    return f"of {site_name(peer)}; rejoined, and switched back"


def _skip_reason_without_lab_standby(inventory: Inventory, lab: bool) -> str:
    reason = _skip_reason_without_standby(inventory, lab)
    return reason or ("" if lab else "an interruption would leave the source stopped")


def _skip_reason_without_standby(inventory: Inventory, lab: bool) -> str:
    return "" if inventory.site else "the inventory has no `site:`"


def _skip_reason_with_standby(inventory: Inventory, event: Event) -> str:
    return "the cluster has a second site" if inventory.site and event.name not in EVENTS_WITH_STANDBY else ""


HOOKS = DrillHooks(
    soak_events=[
        Event.without_faults(
            "site-switchover", _switch_sites_and_back, _skip_reason_without_standby, impact=Impact.SESSIONS
        ),
        Event.without_faults(
            "site-promotion", _promote_and_return, _skip_reason_without_lab_standby, impact=Impact.OUTAGE
        ),
    ],
    soak_skip_reason=_skip_reason_with_standby,
)
