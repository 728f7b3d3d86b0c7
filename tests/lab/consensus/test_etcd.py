"""The etcd that kbpg manages: who may use it, and its repairs."""

import pytest
from tests.lab.faults import await_findings
from tests.lab.harness import DB, PROXIES
from tests.lab.load import writing

pytestmark = [pytest.mark.layout("etcd"), pytest.mark.keeps_cluster]

AS_PATRONI = r"""
login=$(sed -n '/^etcd3:/,/^$/s/.*: "\(.*\)"/\1/p' /opt/keybuzz/patroni/secrets.yml | paste -sd:)
docker exec etcd /usr/bin/etcdctl --endpoints=https://{address}:2379 --cacert=/etc/etcd/tls/ca.crt {options} 2>&1
"""
CORRUPT = "echo not a log record | tee /opt/keybuzz/postgres/etcd/data/member/wal/*.wal"
CERTIFICATE = "--cert=/etc/etcd/tls/server.crt --key=/etc/etcd/tls/server.key"


def etcdctl(cluster, words):
    return cluster.sh(cluster.db[0], f"docker exec etcd etcdctl {words}")


def test_the_root_password_is_not_exposed(cluster):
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


@pytest.mark.parametrize("port", [2379, 2380])
def test_the_certificate_of_a_proxy_is_rejected(cluster, port):
    def request(host, service):
        tls = f"/opt/keybuzz/{service}/tls"
        options = f"--http1.1 --cacert {tls}/ca.crt --cert {tls}/server.crt --key {tls}/server.key"
        return cluster.sh(
            host, f"curl -s -m 5 {options} https://{cluster.addresses[DB[0]]}:{port}/version; true"
        )

    responses = request(DB[1], "etcd"), request(PROXIES[0], "pgbouncer")
    assert ["etcdserver" in each for each in responses] == [True, False]


def test_a_token_from_a_former_etcd_is_rejected_instead_of_hanging(cluster):
    tls, url = "/opt/keybuzz/etcd/tls", f"https://{cluster.addresses[DB[0]]}:2379/v3/kv/range"
    options = f"--cacert {tls}/ca.crt --cert {tls}/server.crt --key {tls}/server.key"
    request = """-H 'Authorization: token.99999999' -d '{"key": "Lw=="}'"""
    assert "invalid auth token" in cluster.sh(DB[0], f"curl -s -m 5 {options} {request} {url}")


def test_the_password_and_the_certificates_are_rotated_without_a_restart(cluster):
    started, users = cluster.started(), etcdctl(cluster, "user list").split()
    with writing(cluster, PROXIES, 4) as load:
        cluster.json("credentials", "rotate", "raft")
        cluster.json("credentials", "renew-tls")
    assert (load.seen().errors, cluster.started()) == ((), started)
    now = etcdctl(cluster, "user list").split()
    assert (len(now), set(now) & set(users)) == (2, {"root"})


def test_a_member_with_corrupt_data_is_replaced(cluster):
    with writing(cluster, PROXIES, 4) as load:
        cluster.sh(DB[1], f"docker stop etcd; {CORRUPT}")
        await_findings(cluster, {(DB[1], "etcd-down")})
        cluster.apply()
    assert load.seen().errors == ()
    assert "3 of 3 members connected" in cluster.kbpg("status").out


def test_a_lost_quorum_is_rebuilt_and_the_old_data_is_kept(cluster):
    with writing(cluster, PROXIES, 4):
        cluster.everywhere(f"docker stop etcd; {CORRUPT}", DB[1:])
        await_findings(cluster, {("cluster", "etcd-no-quorum")})
        assert cluster.json("consensus", "rebuild")["healthy"]
    cluster.everywhere("ls /opt/keybuzz/postgres/etcd/data.before-*/member/snap/db", DB)
    cluster.assert_healthy()
