"""`firewall: managed`: which ports this machine reaches."""

import shlex
import socket
from concurrent.futures import ThreadPoolExecutor

from tests.lab.commands import run
from tests.lab.harness import DB, HOSTS, PROXIES

from kbpg.steps.resources.firewall import _LOAD_SCRIPT, GUARD_FILE_PREFIX

SSH = {(host, 22) for host in HOSTS}
DIRECT = {(host, 5432) for host in DB}
"""Open to this machine because of `direct_from`."""
DB_PORTS = {(host, port) for host in DB for port in (2379, 2380, 5432, 8008)}
PROXY_PORTS = {(host, port) for host in PROXIES for port in (5432, 5433, 6432, 8404)}
ALL_PORTS = SSH | DB_PORTS | PROXY_PORTS


def test_firewall_admits_only_listed_clients_even_after_a_reboot_or_manual_changes(cluster):
    started = cluster.started()
    cluster.sh(DB[0], "nft add table inet other")
    cluster.set("prepare", firewall="managed", allowed_clients=[])
    run(cluster, "apply-all", "--yes")
    assert cluster.started() == started
    run(cluster, "reboot", "--yes", "--host", PROXIES[0])
    assert cluster.started() != started
    assert open_ports(cluster) == SSH | DIRECT

    cluster.sh(DB[1], "nft insert rule inet kbpg input tcp dport 2380 accept")
    check_that_unconfirmed_rules_are_removed(cluster, DB[2])
    assert cluster.changed(run(cluster, "plan", "--json", code=3)) == {
        (DB[1], "firewall"),
        (DB[2], "firewall"),
    }

    with socket.create_connection((cluster.addresses[DB[0]], 22)) as connection:
        cluster.set("prepare", allowed_clients=[f"{connection.getsockname()[0]}/32"])
    run(cluster, "apply-all", "--yes")
    assert open_ports(cluster) == SSH | DIRECT | PROXY_PORTS
    assert cluster.one(PROXIES[0], 5432, "select pg_current_xact_id()")
    cluster.sh(DB[0], "nft delete table inet other")  # fails if kbpg has removed it


def open_ports(lab):
    def is_open(target):
        try:
            socket.create_connection((lab.addresses[target[0]], target[1]), timeout=2).close()
        except TimeoutError:
            return False
        return True

    with ThreadPoolExecutor(len(ALL_PORTS)) as pool:
        return {
            target for target, found in zip(ALL_PORTS, pool.map(is_open, ALL_PORTS), strict=True) if found
        }


def check_that_unconfirmed_rules_are_removed(lab, host):
    """Load the rules as a kbpg does that locks itself out."""
    load = shlex.join(["sh", "-c", _LOAD_SCRIPT, "kbpg-firewall", GUARD_FILE_PREFIX, "test", "1"])
    lab.sh(host, f"{load} </opt/keybuzz/kbpg/firewall.nft")
    lab.until(lambda: "kbpg" not in lab.sh(host, "nft list tables"), 15, "the guard removes the rules")
