"""`firewall: managed`: which ports other machines reach, and that a cluster works behind it."""

import shlex
import socket
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
import yaml
from tests.lab.backups import BackupCluster, until
from tests.lab.commands import run
from tests.lab.harness import DB, HOSTS, PROXIES
from tests.lab.load import writing
from tests.lab.snapshots import wait_until_ready, with_default_access

from kbpg.capabilities.backup.resources.initial_restore import require_admission_by_source
from kbpg.common.errors import Refused
from kbpg.drills.lab.docker import NETWORK, docker, inspect
from kbpg.inventory.load import load
from kbpg.steps.resources.firewall import _LOAD_SCRIPT, GUARD_FILE_PREFIX

SSH = {(host, 22) for host in HOSTS}
DIRECT = {(host, 5432) for host in DB}
"""Open to this machine because of `direct_from`."""
DB_PORTS = {(host, port) for host in DB for port in (2379, 2380, 5432, 8008)}
PROXY_PORTS = {(host, port) for host in PROXIES for port in (5432, 5433, 6432, 8404)}
ALL_PORTS = SSH | DB_PORTS | PROXY_PORTS
OUTSIDER_NUMBER = 143
PROBE = """
for target; do
  (timeout 5 bash -c "exec 3<>/dev/tcp/$target" 2>/dev/null; echo "$target $?") &
done; wait
"""
CONNECTED, TIMED_OUT = "0", "124"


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
        ("cluster", "inventory:lockouts"),
    }

    with socket.create_connection((cluster.addresses[DB[0]], 22)) as connection:
        cluster.set("prepare", allowed_clients=[f"{connection.getsockname()[0]}/32"])
    run(cluster, "apply-all", "--yes")
    assert open_ports(cluster) == SSH | DIRECT | PROXY_PORTS
    assert cluster.one(PROXIES[0], 5432, "select pg_current_xact_id()")
    cluster.sh(DB[0], "nft delete table inet other")  # fails if kbpg has removed it


def test_the_default_firewall_closes_the_statistics_but_locks_out_nobody_in_silence(cluster):
    with (
        socket.create_connection((cluster.addresses[PROXIES[0]], 8404)) as scraper,
        cluster.connect(PROXIES[1], 6432, admin=True),
    ):
        address = scraper.getsockname()[0]
        cluster.edited(cluster.inventory, with_default_access)
        plan = cluster.kbpg("plan").output
        refused = cluster.kbpg("apply-all")
    print(plan)
    assert refused.code == 1, refused.output
    for output in (plan, refused.output):
        assert f"{PROXIES[0]}: the firewall blocks {address}, now connected to port 8404" in output
        assert f"{PROXIES[1]}: PgBouncer rejects kb_admin, now connected from {address}" in output
        assert not [host for host in HOSTS if f"blocks {cluster.addresses[host]}" in output]
    assert open_ports(cluster) == ALL_PORTS

    cluster.apply()
    assert open_ports(cluster) == SSH | DIRECT | (PROXY_PORTS - {(host, 8404) for host in PROXIES})
    run(cluster, "plan")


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


@pytest.mark.parametrize("proxies", [PROXIES, DB], ids=["separate", "combined"])
def test_a_cluster_from_init_works_behind_its_firewall(bare, tmp_path, proxies):
    write_inventory_with_init(bare, tmp_path, proxies)
    cluster = BackupCluster(bare)
    cluster.proxy = proxies[0]

    assert "for production, this inventory lacks" in cluster.apply(timeout=1100).out
    wait_until_ready(cluster)
    until(cluster.backups, 120, "the first backup")
    gaps = [gap["id"] for gap in cluster.json("validate")["production_gaps"]]
    assert gaps == ["off-site", "alerts", "heartbeat", "watch", "maintenance"]
    run(cluster, "monitoring", "watch", "--once")

    primary = cluster.leader()
    with writing(cluster, [name for name in proxies if name != primary]):
        cluster.lose_primary()
    assert cluster.leader() != primary
    wait_until_ready(cluster)

    cluster.back_up()
    table, target = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    cluster.json("restore", "--to", target)
    wait_until_ready(cluster)
    assert cluster.rows(table) == [1]
    assert "watch" not in [gap["id"] for gap in cluster.json("validate")["production_gaps"]]

    # The former primary has rebooted by now
    public = {(host, port) for host in proxies for port in (5432, 5433, 6432)}
    internal = {(host, port) for host in DB for port in (2379, 2380, 8008)} | {(proxies[-1], 8432)}
    internal |= {(host, 8404) for host in proxies}
    assert open_to_outsider(cluster, public | internal) == public
    check_that_the_rule_for_a_clone_admits_it(cluster)


def write_inventory_with_init(lab, directory, proxies):
    """Of the lab's inventory, keep only what its hosts need because they share one machine."""
    hosts = [f"--db={name}={lab.addresses[name]}" for name in DB]
    hosts += (
        ["--combined"] if proxies == DB else [f"--proxy={name}={lab.addresses[name]}" for name in proxies]
    )
    path = directory / "inventory.yaml"
    ran = lab.kbpg("init", *hosts, inventory=path)
    assert ran.code == 0, ran.output
    written = {key: value for key, value in yaml.safe_load(path.read_text()).items() if value is not None}
    own = lab.settings
    written |= {key: own[key] for key in ("ssh", "versions", "postgresql", "build")}
    written["prepare"] = own["prepare"]
    del written["prepare"]["firewall"]
    lab.inventory.write_text(yaml.safe_dump(written))


def outsider_address(lab):
    return f"{lab.addresses[DB[0]].rpartition('.')[0]}.{OUTSIDER_NUMBER}"


def open_to_outsider(lab, targets):
    """Connect from one more lab host, which is in no inventory. A port is either open or filtered."""
    paths = {f"{lab.addresses[host]}/{port}": (host, port) for host, port in targets}
    image = inspect("container", f"kbpg-{DB[0]}")[0]["Image"]
    options = ["--rm", f"--network={NETWORK}", f"--ip={outsider_address(lab)}", "--entrypoint=bash"]
    output = docker("run", *options, image, "-c", PROBE, "probe", *paths)
    statuses = dict(line.split() for line in output.splitlines())
    assert statuses.keys() == paths.keys(), output
    assert set(statuses.values()) <= {CONNECTED, TIMED_OUT}, output
    return {paths[path] for path, status in statuses.items() if status == CONNECTED}


def check_that_the_rule_for_a_clone_admits_it(lab):
    clone_host = Mock(address=outsider_address(lab), open_tcp=Mock(side_effect=TimeoutError))
    with pytest.raises(Refused) as refusal:
        require_admission_by_source(Mock(host=clone_host), load(lab.inventory))
    server, _, rule = refusal.value.hint.removeprefix("on ").partition(": ")
    lab.sh(server, rule)
    assert open_to_outsider(lab, {(server, 8432)})
    run(lab, "step", "01", "--yes")
    assert not open_to_outsider(lab, {(server, 8432)})
