"""Run Patroni with three rules that must hold while kbpg is not running.

1. In an empty consensus store, Patroni has no record of which nodes have every commit, and would promote the first
   one that starts. Only a running primary may take the leader lock there, or the node that kbpg has chosen.
2. A Raft member that has lost its log waits until the others have a quorum without it. Its vote could otherwise
   elect a member whose log is outdated.
3. A host that was removed while it was down does not join again.

See docs/adr/0034-first-primary.md. `extend_patroni` adds the other modules of this directory. They run in the Patroni
container and cannot import kbpg.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

STATE = Path("/var/lib/raft")
"""Mounted with every consensus store."""
CHOSEN, NEW_RAFT = "first-primary", "new-cluster"
"""Files that kbpg writes there. The first contains the prefix of the keys that it applies to."""
WAITING = Path("/run/postgresql/waiting")
"""Exists while Patroni's start is delayed. It has not read its configuration then, and needs no reload."""
HOSTS_TAG = "db_hosts"
REQUEST_TIMEOUT, RETRY_INTERVAL = 1.0, 1.0
EMPTY_STORE = "the consensus store is empty, and another node may have more data: run kbpg apply-all"
LOST_LOG = "the Raft log is lost, and the other members have no quorum: start them, or run kbpg apply-all"
REMOVED = "this host is not one of the cluster's db hosts: not joining"

logger = logging.getLogger("kbpg")


def own_address(config: Any) -> str:
    return str(config["restapi"]["connect_address"].rpartition(":")[0])


def is_unlisted(address: str, tags: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether all of these nodes, and at least one, list the db hosts without `address`."""
    lists = [str(each.get(HOSTS_TAG, address)).split() for each in tags]
    return bool(lists) and not any(address in each for each in lists)


# --- In Patroni's HA loop; `ha` is its `patroni.ha.Ha` ---


def is_empty(cluster: Any) -> bool:
    """The first node that holds the leader lock writes the configuration key."""
    return not (cluster.config and cluster.config.data)


def is_chosen(ha: Any) -> bool:
    try:
        return bool((STATE / CHOSEN).read_text() == ha.dcs.client_path(""))
    except OSError:
        return False


def is_removed(ha: Any) -> bool:
    """A registered node stays a member until kbpg stops it. Without a leader, the other members decide."""
    cluster = ha.cluster
    if cluster.has_member(ha.state_handler.name):
        return False
    members = [cluster.leader.member] if cluster.leader else cluster.members
    return is_unlisted(own_address(ha.patroni.config), (each.tags for each in members))


def may_take_lock(ha: Any, patroni_agrees: Callable[[], bool]) -> bool:
    if is_removed(ha):
        return False
    node, failover = ha.state_handler, ha.cluster.failover
    if not is_empty(ha.cluster) or (failover and failover.candidate == node.name):
        return patroni_agrees()
    if node.is_starting() or node.is_primary() or ha.is_paused():
        return patroni_agrees()
    if not is_chosen(ha):
        logger.warning(EMPTY_STORE)
        return False
    # Patroni would compare LSNs without their timelines, and could wait for a node that has diverged
    return not any(each.in_recovery is False for each in ha.fetch_nodes_statuses(ha.cluster.members))


def is_deliberate_promotion(ha: Any) -> bool:
    """kbpg has compared the nodes' WAL, or a running primary has handed its role over."""
    failover = ha.cluster.failover
    if failover and (failover.leader or failover.candidate == ha.state_handler.name):
        return True
    return is_empty(ha.cluster) and is_chosen(ha)


def other_db_hosts(ha: Any) -> list[str]:
    config = ha.patroni.config
    listed = str(config.get("tags", {}).get(HOSTS_TAG, "")).split()
    return [address for address in listed if address != own_address(config)]


def remove_used_choice(ha: Any) -> None:
    """`ha.cluster` is of no use here: while the store is unreachable, it keeps the keys of the former one."""
    from node_raft_log import sync_path

    current = ha.dcs.cluster
    if current and not is_empty(current):
        with suppress(OSError):
            (STATE / CHOSEN).unlink()
            sync_path(STATE)


def remove_startup_files() -> None:
    with suppress(OSError):
        WAITING.unlink(missing_ok=True)
        (STATE / NEW_RAFT).unlink(missing_ok=True)


def extend_ha(cls: Any) -> None:
    is_healthiest_node, touch_member, run_cycle = cls.is_healthiest_node, cls.touch_member, cls.run_cycle

    def register_unless_removed(ha: Any) -> Any:
        if is_removed(ha):
            logger.warning(REMOVED)
            return False
        return touch_member(ha)

    def run_cycle_and_clean_up(ha: Any) -> Any:
        remove_startup_files()
        was_chosen = is_chosen(ha)
        message = run_cycle(ha)
        if was_chosen:
            remove_used_choice(ha)
        return message

    cls.is_healthiest_node = lambda ha: may_take_lock(ha, lambda: is_healthiest_node(ha))
    cls.touch_member, cls.run_cycle = register_unless_removed, run_cycle_and_clean_up


# --- Before Patroni starts its Raft member, which votes and adds itself to the cluster at once ---


def ask_partners(config: Any, query: Callable[[Any, str], Any]) -> list[Any]:
    """Return the responses that are not None."""

    def ask(partner: str) -> Any:
        with suppress(Exception):  # however it fails, that partner has not responded
            return query(config, partner)

    with ThreadPoolExecutor() as pool:
        return [each for each in pool.map(ask, config["raft"]["partner_addrs"]) if each is not None]


def primary_tags(config: Any, partner: str) -> Any:
    from patroni.request import PatroniRequest

    rest = config["restapi"]
    scheme, port = "https" if "certfile" in rest else "http", rest["connect_address"].rpartition(":")[2]
    url = f"{scheme}://{partner.rpartition(':')[0]}:{port}/primary"
    response = PatroniRequest(config).request("GET", url, timeout=REQUEST_TIMEOUT, retries=False)
    return json.loads(response.data).get("tags", {}) if response.status == 200 else None


def has_quorum(config: Any, partner: str) -> bool:
    from pysyncobj.utility import TcpUtility

    status = TcpUtility(config["raft"]["password"], REQUEST_TIMEOUT).executeCommand(partner, ["status"])
    return bool(status["has_quorum"] and status["leader"])


def reason_to_wait(config: Any, previous: str) -> str:
    """Return why Patroni must not start yet, or "". A removed host keeps waiting while there is no primary."""
    has_data = os.path.exists(f"{config['postgresql']['data_dir']}/PG_VERSION")  # noqa: PTH110 (never raises)
    files = [each.name for each in STATE.iterdir()] if has_data and config.get("raft") else None
    if files is None or NEW_RAFT in files or not config["raft"]["partner_addrs"]:
        return ""
    tags = ask_partners(config, primary_tags)
    if is_unlisted(own_address(config), tags) or (previous == REMOVED and not tags):
        return REMOVED
    has_log = any(name.endswith(".journal") for name in files)
    return "" if has_log or any(ask_partners(config, has_quorum)) else LOST_LOG


def extend_patroni() -> None:
    import node_checks
    import node_clock
    import node_hooks
    import node_leases
    import node_raft
    import node_site_hooks
    import node_strict
    import node_timeline
    import node_tls
    from patroni.api import RestApiHandler, RestApiServer, check_access
    from patroni.dcs.raft import KVStoreTTL
    from patroni.ha import Ha
    from patroni.postgresql import Postgresql
    from patroni.postgresql.config import ConfigHandler
    from patroni.postgresql.rewind import Rewind

    node_clock.use_steady_clock()
    node_raft.make_raft_durable()
    node_leases.extend_raft_store(KVStoreTTL)
    node_strict.extend_postgresql(Postgresql, ConfigHandler)
    extend_ha(Ha)
    node_timeline.extend_ha(Ha, other_db_hosts, is_deliberate_promotion)
    node_checks.extend_api(RestApiHandler)
    node_hooks.extend_ha(Ha)
    node_hooks.extend_rewind(Rewind)
    node_hooks.extend_api(RestApiHandler, check_access)
    node_timeline.extend_api(RestApiHandler)
    node_site_hooks.extend_ha(Ha)
    node_site_hooks.extend_api(RestApiHandler)
    node_tls.extend_server(RestApiServer)


def main() -> None:
    """The arguments are Patroni's command line."""
    Path("/proc/self/comm").write_text("patroni")
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until Patroni handles it
    del sys.argv[0]

    from patroni.__main__ import main as run_patroni
    from patroni.config import Config

    logged = ""
    while reason := reason_to_wait(Config(sys.argv[-1]), logged):
        if reason != logged:
            print(f"kbpg guard: {reason}", file=sys.stderr, flush=True)
        logged = reason
        WAITING.touch()
        time.sleep(RETRY_INTERVAL)
    extend_patroni()
    run_patroni()


if __name__ == "__main__":
    main()
