"""Prints the durations and client waits that docs/benchmarks.md gives for changes to the hosts."""

import pytest
from tests.lab.commands import run
from tests.lab.faults import replica
from tests.lab.harness import DB, HOSTS, VIRTUAL
from tests.lab.layouts import power
from tests.lab.load import no_client_errors
from tests.lab.snapshots import BACKUP
from tests.lab.watching import watching


@pytest.mark.layout("single")
def test_one_host_grows_to_five_and_shrinks_to_three(bare):
    def change_db_hosts(hosts):
        bare.list_hosts(hosts, DB)
        print(f"\n{len(hosts)} db hosts: plan announces {bare.json('plan', code=3)['impact']}")
        with no_client_errors(bare, [VIRTUAL]):
            run(bare, "apply-all", "--yes")
        bare.assert_healthy()

    bare.edit(failover="balanced", backup=BACKUP | {"repositories": [{"type": "host", "host": DB[0]}]})
    bare.use_virtual_ip()
    bare.allow_connections()
    bare.apply()
    change_db_hosts(DB)
    change_db_hosts(HOSTS)
    if bare.leader() != HOSTS[3]:
        bare.json("switchover", "--to", HOSTS[3])
        bare.await_streaming(60)
    power("kill", HOSTS[4])
    change_db_hosts(DB)


def test_db_host_moves_to_a_new_address_and_keeps_its_data(cluster):
    """The host keeps its old address only for SSH."""
    host = replica(cluster)
    old = cluster.addresses[host]
    network = old.rpartition(".")[0]
    new = cluster.addresses[host] = f"{network}.140"
    inode = "stat -c %i /opt/keybuzz/postgres/data/pgdata"
    before = cluster.sh(host, inode)
    cluster.sh(
        host,
        f"ip addr add {new}/24 dev eth0"
        f" && ip route replace {network}.0/24 dev eth0 scope link src {new}"
        f" && ip route replace table local local {new} dev eth0 scope host src {new}"
        f" && iptables -I INPUT ! -i lo -d {old} -p tcp ! --dport 22 -j DROP"
        f" && iptables -I OUTPUT ! -o lo -s {old} -p tcp ! --sport 22 -j DROP",
    )
    cluster.allow_connections()
    moved = {"name": host, "address": new, "ssh": {"host": old}}
    cluster.edit(db=[moved if each["name"] == host else each for each in cluster.settings["db"]])
    run(cluster, "apply-all", "--yes")
    cluster.assert_healthy()
    assert cluster.sh(host, inode) == before


def test_renamed_nodes_restart_one_at_a_time_without_client_errors(cluster):
    renamed = {f"pg-{number}": cluster.addresses[host] for number, host in enumerate(DB)}
    cluster.addresses |= renamed
    cluster.edit(db=[{"name": name, "address": address} for name, address in renamed.items()])
    with no_client_errors(cluster), watching({name: [address] for name, address in renamed.items()}) as watch:
        run(cluster, "apply-all", "--yes")
    watch.assert_one_at_a_time()
    assert [cluster.rest(name)["patroni"]["name"] for name in renamed] == list(renamed)
    run(cluster, "plan")
