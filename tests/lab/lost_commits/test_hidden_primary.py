"""In a pause, a primary that only the proxies reach gets no rival."""

import re

import pytest
from tests.lab.faults import cut, primary_and_replicas, psql, role
from tests.lab.hints import Terminal
from tests.lab.layouts import power
from tests.lab.load import writing

LAYOUTS = [pytest.param(name, marks=pytest.mark.layout(name)) for name in ("etcd", "raft")]


def leave_only_the_proxies(lab, host):
    """Drop the packets of the controller and of the other db hosts."""
    rules = cut("INPUT -i eth0", "OUTPUT -o eth0")
    for proxy in lab.proxies:
        address = lab.addresses[proxy]
        rules += f"; iptables -I INPUT -s {address} -j ACCEPT; iptables -I OUTPUT -d {address} -j ACCEPT"
    lab.sh(host, rules)


def await_isolation(lab, replicas):
    """Wait until the replicas have no trace of the primary: neither its lock nor a connection to it."""
    for host in replicas:
        for receiver in psql(lab, host, "select pid from pg_stat_wal_receiver").split():
            lab.sh(host, f"docker exec patroni sh -c 'kill {receiver}'")  # instead of wal_receiver_timeout

    def is_alone(host):
        status = lab.rest(host)
        return status.get("cluster_unlocked") and "replication_state" not in status

    lab.until(lambda: all(map(is_alone, replicas)), 90, "the replicas lose the primary")


@pytest.mark.parametrize("store", LAYOUTS)
def test_no_replica_is_promoted_while_the_proxies_reach_the_primary(cluster, store):
    primary, *replicas = primary_and_replicas(cluster)
    terminal = Terminal(cluster)
    with writing(cluster):
        cluster.json("pause")
        leave_only_the_proxies(cluster, primary)
        await_isolation(cluster, replicas)

        best = max(replicas, key=lambda host: cluster.rest(host)["xlog"]["received_location"])
        for command in (f"failover --to {best} --yes", f"failover --to {best} --accept-loss --yes", "resume"):
            code = terminal.run(f"kbpg {command}", code=None)
            assert [role(cluster, host) for host in replicas] == ["replica", "replica"]
            assert psql(cluster, primary, "select pg_is_in_recovery()") == "f"
            assert code == 1
            assert "is running and may be the primary" in " ".join(terminal.output.split())
            assert "no data loss" not in terminal.output
            assert "power it off" in " ".join(terminal.output.split())

        power("kill", primary)
        cluster.until(lambda: "power it off" not in remedy(cluster), 90, "the proxies lose the primary")
        terminal.run("kbpg resume", code=1)  # it looks the same as a primary that nothing reaches
        last_resort = re.fullmatch(rf".* power {primary} off, .*: (kbpg .* --accept-loss)", remedy(cluster))
        terminal.run(f"{last_resort[1]} --yes")
        terminal.run("kbpg resume")

    power("start", primary)
    cluster.sh(primary, "until test -s /run/sshd.pid; do sleep 0.1; done", timeout=180)
    cluster.await_streaming(120)
    assert cluster.leader() in replicas


def remedy(lab):
    return lab.findings()["no-leader"]["remedy"]
