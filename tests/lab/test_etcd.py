"""A cluster that is installed on etcd: its privileges, repairs and changes of members."""

from __future__ import annotations

import pytest
from tests.lab.conftest import DB, HOSTS, PROXIES
from tests.lab.layouts import empty_hosts, power, writing

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.ordered, pytest.mark.timeout(900)]

AS_PATRONI = r"""
login=$(sed -n '/^etcd3:/,/^$/s/.*: "\(.*\)"/\1/p' /opt/keybuzz/patroni/secrets.yml | paste -sd:)
docker exec etcd /usr/bin/etcdctl --endpoints=https://{address}:2379 --cacert=/etc/etcd/tls/ca.crt {options} 2>&1
"""
CORRUPT = "echo not a log record | tee /opt/keybuzz/postgres/etcd/data/member/wal/*.wal"
CERTIFICATE = "--cert=/etc/etcd/tls/server.crt --key=/etc/etcd/tls/server.key"


@pytest.fixture(scope="module")
def cluster(lab):
    with empty_hosts(lab, consensus="etcd", ports={"postgresql": 5434}) as found:
        found.set("prepare", firewall="managed")
        found.apply(timeout=900)
        yield found


def etcdctl(cluster, words):
    return cluster.sh(cluster.db[0], f"docker exec etcd etcdctl {words}")


def test_it_is_healthy(cluster):
    cluster.assert_healthy()
    assert "raft-deprecated" not in cluster.findings()
    assert "3 of 3 members connected" in cluster.kbpg("status").out
    assert "2379" in cluster.sh(DB[0], "nft list table inet kbpg")
    root = cluster.sh(DB[0], "cat /opt/keybuzz/postgres/etcd/root-password")
    assert root not in cluster.sh(DB[0], "docker inspect etcd; docker logs etcd 2>&1; ps axww")


def test_patroni_needs_a_certificate_and_a_password_and_cannot_administer(cluster):
    def run(options):
        return cluster.sh(
            DB[0], AS_PATRONI.format(address=cluster.addresses[DB[0]], options=options), check=False
        )

    read = "get --prefix /service --keys-only"
    assert "/leader" in run(f'{CERTIFICATE} --user="$login" {read}')
    assert "deadline exceeded" in run(f'--dial-timeout=1s --user="$login" {read}')
    assert "user name is empty" in run(f"{CERTIFICATE} {read}")
    assert "permission denied" in run(f'{CERTIFICATE} --user="$login" user list')


def test_the_password_and_the_certificates_are_rotated_without_a_restart(cluster):
    started, users = cluster.started(), etcdctl(cluster, "user list").split()
    with writing(cluster, PROXIES, 4) as load:
        cluster.json("credentials", "rotate", "raft")
        cluster.json("credentials", "renew-tls")
    assert (load.result.errors, cluster.started()) == ((), started)
    now = etcdctl(cluster, "user list").split()
    assert (len(now), set(now) & set(users)) == (2, {"root"})


@pytest.mark.parametrize("port", [2379, 2380])
def test_the_certificate_of_a_proxy_is_rejected(cluster, port):
    def request(host, service):
        tls = f"/opt/keybuzz/{service}/tls"
        options = f"--http1.1 --cacert {tls}/ca.crt --cert {tls}/server.crt --key {tls}/server.key"
        return cluster.sh(
            host, f"curl -s -m 5 {options} https://{cluster.addresses[DB[0]]}:{port}/version; true"
        )

    cluster.sh(DB[0], "nft delete table inet kbpg")
    responses = request(DB[1], "etcd"), request(PROXIES[0], "pgbouncer")
    cluster.apply()
    assert ["etcdserver" in each for each in responses] == [True, False]


def test_a_token_from_a_former_etcd_is_rejected_instead_of_hanging(cluster):
    tls, url = "/opt/keybuzz/etcd/tls", f"https://{cluster.addresses[DB[0]]}:2379/v3/kv/range"
    options = f"--cacert {tls}/ca.crt --cert {tls}/server.crt --key {tls}/server.key"
    request = """-H 'Authorization: token.99999999' -d '{"key": "Lw=="}'"""
    assert "invalid auth token" in cluster.sh(DB[0], f"curl -s -m 5 {options} {request} {url}")


def test_a_member_with_corrupt_data_is_replaced(cluster):
    cluster.sh(DB[1], f"docker stop etcd; {CORRUPT}")
    cluster.apply()
    assert cluster.json("consensus", "status")["healthy"]


def test_a_member_that_lost_its_data_is_replaced(cluster):
    """It is the one that joined last, so the list of members that it started with is still current."""
    with writing(cluster, PROXIES, 4) as load:
        cluster.sh(DB[1], "docker kill etcd; rm -r /opt/keybuzz/postgres/etcd/data; docker start etcd")
        # The election uses part of Patroni's retry_timeout. `diagnose` saturates the CPUs that all lab hosts share.
        load.keep_writing_for(5)
        assert cluster.findings()["etcd-down"]["host"] == DB[1]
        assert "panic" not in cluster.sh(DB[1], "docker logs etcd 2>&1")
        cluster.apply()
    assert load.result.errors == ()
    assert cluster.json("consensus", "status")["healthy"]


def test_a_live_primary_and_a_dead_host_are_removed_again(cluster):
    cluster.list_hosts(HOSTS, PROXIES)
    with writing(cluster, PROXIES, 4) as load:
        cluster.apply(timeout=600)
        cluster.await_streaming(60)
        if cluster.leader() != DB[1]:  # the rolling restart has moved the primary to any replica
            cluster.json("switchover", "--to", DB[1])
        power("kill", DB[2])
        cluster.list_hosts([DB[0], *PROXIES], PROXIES)
        cluster.apply(timeout=600)
    assert load.result.errors == ()
    assert len(etcdctl(cluster, "member list").splitlines()) == 3
    assert cluster.containers(DB[1]) == set()


def test_a_lost_quorum_is_rebuilt_and_the_old_data_is_kept(cluster):
    with writing(cluster, PROXIES, 4) as load:
        cluster.everywhere(f"docker stop etcd; {CORRUPT}", PROXIES)
        cluster.until(lambda: "etcd-no-quorum" in cluster.findings(), 30, "the lost quorum is reported")
        assert cluster.json("consensus", "rebuild")["healthy"]
        load.keep_writing_for(1, deadline=90)
    cluster.everywhere("ls /opt/keybuzz/postgres/etcd/data.before-*/member/snap/db", cluster.db)
    cluster.assert_healthy()


def test_destroy_keeps_the_data_of_etcd(cluster):
    history = etcdctl(cluster, "get --prefix /service --keys-only")
    assert "/initialize" in history
    identifier = etcdctl(cluster, "member list")
    cluster.json("destroy", "--keep-images")
    assert not any(map(cluster.containers, cluster.db))
    cluster.apply(timeout=600)
    assert etcdctl(cluster, "member list") == identifier
