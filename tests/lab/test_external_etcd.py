"""A cluster on an etcd that kbpg does not manage, with its own CA, client certificates and a restricted user."""

from __future__ import annotations

import subprocess

import pytest
from tests.lab.conftest import DB, PROXIES, killed_on_exit
from tests.lab.layouts import empty_hosts, power, writing

from kbpg.steps.images import ETCD_IMAGE

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(900)]

HOST = PROXIES[1]
PORTS, OTHER_PORT = (12379, 22379, 32379), 2479
PASSWORD = 'etcd\'s $own: "password" #1'
CERTIFICATES = """
key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90'
leaf="$key -CA ca.pem -CAkey ca-key.pem -addext basicConstraints=CA:FALSE"
openssl req -x509 $key -subj /CN=etcd-ca -keyout ca-key.pem -out ca.pem
openssl req -x509 $leaf -subj /O=etcd -addext subjectAltName=IP:$1 -keyout server-key.pem -out server.pem
openssl req -x509 $leaf -subj /O=patroni -keyout client-key.pem -out client.pem
"""


class Etcd:
    """Three members on one proxy, and a separate etcd of one member without TLS or a login."""

    def __init__(self, cluster, directory):
        self._cluster, self._directory, self._address = cluster, directory, cluster.addresses[HOST]
        self.settings = {
            "endpoints": [f"https://{self._address}:{port}" for port in PORTS],
            "ca": str(directory / "ca.pem"),
            "certificate": str(directory / "client.pem"),
            "key": str(directory / "client-key.pem"),
            "user": "app/db",
        }
        self.other = {"endpoints": f"http://{self._address}:{OTHER_PORT}"}

    def install(self):
        subprocess.run(["sh", "-ec", CERTIFICATES, "sh", self._address], cwd=self._directory, check=True)
        image = f"docker exec kbpg-{DB[0]} docker save {ETCD_IMAGE} | docker exec -i kbpg-{HOST} docker load"
        subprocess.run(["sh", "-c", image], check=True)
        self._cluster.sh(HOST, "mkdir -p /opt/keybuzz/external")
        for file in self._directory.iterdir():
            self._cluster.sh(HOST, f"echo '{file.read_text()}' > /opt/keybuzz/external/{file.name}")
        tls = "--cert-file=/tls/server.pem --key-file=/tls/server-key.pem --trusted-ca-file=/tls/ca.pem"
        for port in PORTS:
            self._start(port, PORTS, "https", f"{tls} --client-cert-auth")
        self._start(OTHER_PORT, [OTHER_PORT], "http", "")
        self._cluster.until(lambda: "Revision" in self.ctl("get x -w fields || true"), 30, "etcd is up")
        quoted = PASSWORD.replace("'", "'\\''")
        for words in (
            "user add root:root",
            "user grant-role root root",
            f"user add app/db --new-user-password='{quoted}'",
            "role add patroni",
            f"role grant-permission patroni --prefix readwrite /service/{self._cluster.settings['cluster']['name']}/",
            "user grant-role app/db patroni",
            "auth enable",
        ):
            self.ctl(words)
        with (self._cluster.directory / "credentials/postgres.env").open("a") as file:
            file.write(f"ETCD_PASS='{quoted}'\n")

    def _start(self, port, ports, scheme, options):
        peers = ",".join(f"m{each}=http://127.0.0.1:{each + 1}" for each in ports)
        clients, peer = f"{scheme}://{self._address}:{port}", f"http://127.0.0.1:{port + 1}"
        self._cluster.sh(
            HOST,
            f"docker run -d --name external-{port} --network host --user 0 -v /opt/keybuzz/external:/tls "
            f"--entrypoint etcd {ETCD_IMAGE} --name=m{port} --data-dir=/data --initial-cluster={peers} "
            f"--listen-client-urls={clients} --advertise-client-urls={clients} "
            f"--listen-peer-urls={peer} --initial-advertise-peer-urls={peer} {options}",
        )

    def ctl(self, words):
        options = "--cacert=/tls/ca.pem --cert=/tls/client.pem --key=/tls/client-key.pem --user=root:root"
        endpoint = self.settings["endpoints"][0]
        return self._cluster.sh(
            HOST, f"docker exec external-{PORTS[0]} /usr/bin/etcdctl --endpoints={endpoint} {options} {words}"
        )

    def keys(self):
        return {key.rpartition("/")[2] for key in self.ctl("get --prefix / --keys-only").split()}

    def docker(self, verb, ports):
        self._cluster.sh(HOST, f"docker {verb} {' '.join(f'external-{port}' for port in ports)}")


@pytest.fixture(scope="module")
def cluster(lab):
    """It starts on kbpg's own etcd, which also builds the image."""
    with empty_hosts(lab, consensus="etcd", ports={"postgresql": 5434}) as found:
        found.set("cluster", failsafe_mode=True)
        found.apply(timeout=900)
        yield found


@pytest.fixture(scope="module")
def etcd(cluster, tmp_path_factory):
    found = Etcd(cluster, tmp_path_factory.mktemp("etcd"))
    found.install()
    return found


@pytest.fixture
def external(cluster, etcd):
    cluster.edit(consensus="external-etcd", external_etcd=etcd.settings)
    cluster.apply(timeout=600)
    cluster.await_streaming(60)
    return cluster


def assert_refused(cluster, message):
    started, ran = cluster.started(), cluster.kbpg("apply-all", "--yes")
    assert (ran.code, message in " ".join(ran.output.split())) == (1, True), ran.output
    assert cluster.started() == started


def test_a_wrong_login_or_the_keys_of_another_cluster_prevent_the_migration(cluster, etcd):
    cluster.edit(consensus="external-etcd", external_etcd=etcd.settings | {"user": "nobody"})
    assert_refused(cluster, "authentication failed")
    cluster.edit(external_etcd=etcd.settings | {"ca": str(cluster.ca)})
    assert_refused(cluster, "certificate verification failed")
    cluster.edit(external_etcd=etcd.settings)
    etcd.ctl(f"put /service/{cluster.settings['cluster']['name']}/initialize 42")
    assert_refused(cluster, "belong to another cluster")
    assert etcd.ctl("del --prefix /service/").strip() == "1"


def test_a_killed_migration_from_the_managed_etcd_is_resumed(cluster, etcd):
    cluster.edit(consensus="external-etcd", external_etcd=etcd.settings)
    with writing(cluster, PROXIES, 4) as load:
        with killed_on_exit(cluster.start("apply-all", "--yes")) as process:
            assert any("switchover from" in line for line in process.stderr)
        cluster.apply(timeout=600)
    assert load.result.errors == ()
    assert {"leader", "initialize", *DB} <= etcd.keys()
    assert [cluster.containers(host) for host in DB] == [{"patroni"}] * 3
    cluster.assert_healthy()
    assert "external, 3 of 3 endpoints usable" in cluster.kbpg("status").out
    assert cluster.kbpg("validate").code == 0
    journals = "".join(file.read_text() for file in cluster.directory.glob(".kbpg/journal/*.jsonl"))
    assert "$own" not in journals + cluster.sh(
        DB[0], "docker inspect patroni; docker logs patroni 2>&1; ps axww"
    )


def test_the_endpoints_of_another_etcd_are_refused(external, etcd):
    external.edit(external_etcd=etcd.other)
    assert_refused(external, "is not registered in this etcd")
    external.edit(consensus="raft", external_etcd=None)
    assert "keep that section" in external.kbpg("apply-all", "--yes").err


def test_a_failover_works_while_a_member_is_down(external, etcd):
    etcd.docker("pause", PORTS[1:2])
    try:
        assert [name for name in external.findings() if "etcd" in name] == ["external-etcd-endpoint"]
        assert external.json("status")["raft"]["connected"] == 2
        with writing(external, PROXIES, 4) as load:
            lost = external.leader()
            power("kill", lost)
            load.keep_writing_for(3, deadline=90)
            power("start", lost)
            external.await_streaming(120)
        assert external.leader() != lost
    finally:
        etcd.docker("unpause", PORTS[1:2])


def test_writes_continue_without_a_quorum_and_changes_are_refused(external, etcd):
    try:
        with writing(external, PROXIES, 4) as outage:
            etcd.docker("kill", PORTS[1:])
            outage.keep_writing_for(30)
        assert "external-etcd-unusable" in external.findings()
        assert not external.json("consensus", "status", code=1)["quorum"]
        assert "does not manage" in external.kbpg("--yes", "consensus", "rebuild").err
        assert_refused(external, "cannot read and write")
        with writing(external, PROXIES, 4) as recovery:
            etcd.docker("start", PORTS[1:])
            recovery.keep_writing_for(20)
    finally:
        etcd.docker("start", PORTS[1:])
    assert (outage.result.errors, recovery.result.errors) == ((), ()), (outage.result, recovery.result)
    external.assert_healthy()


def test_credentials_are_rotated_and_recovered(external):
    external.json("credentials", "rotate", "raft")
    path = external.directory / "credentials/postgres.env"
    script = ["sh", "-c", '. "$1"; echo "$RAFT_PASS $ETCD_PASS"', "sh", path]
    before = subprocess.check_output(script, text=True)
    path.unlink()
    external.json("credentials", "recover", "--new-app-password")
    assert (subprocess.check_output(script, text=True), PASSWORD in before) == (before, True)


def test_an_upgrade_requires_the_permission_for_its_namespace(external):
    ran = external.kbpg("--yes", "upgrade", "--to", str(external.major + 1), timeout=600)
    assert (ran.code, "grant-permission" in ran.err) == (1, True), ran.output


def test_a_live_primary_and_a_dead_host_are_removed(external, etcd):
    with writing(external, PROXIES, 4) as load:
        if external.leader() != DB[1]:
            external.json("switchover", "--to", DB[1])
        power("kill", DB[2])
        external.list_hosts(DB[:1], PROXIES)
        external.apply(timeout=600)
        assert (external.leader(), external.containers(DB[1])) == (DB[0], set())
    assert len(external.containers(HOST) - {"haproxy", "pgbouncer"}) == 4
    print(f"\n{load.result}")
    power("start", DB[2])
    log = "docker logs --tail 50 patroni 2>&1"
    external.until(lambda: "not joining" in external.sh(DB[2], log, check=False), 60, "it is kept out")
    assert etcd.keys().isdisjoint(DB[2:])
    external.list_hosts(DB, PROXIES)
    external.apply(timeout=600)
    external.assert_healthy()


def test_after_the_loss_of_all_keys_only_the_most_advanced_node_may_start(external, etcd):
    primary = external.leader()
    external.json("destroy", "--keep-images")
    etcd.ctl("del --prefix /service/")
    ran = external.kbpg("apply-all", "--limit", next(name for name in DB if name != primary))
    assert (ran.code, f"{primary} must be the primary" in ran.output) == (1, True), ran.output
    ran = external.kbpg("apply-all", "--limit", primary)
    assert ran.code == 0, ran.output
    external.apply()
    assert external.leader() == primary
    external.assert_healthy()


def test_to_raft_and_to_an_etcd_without_tls(external, etcd):
    for settings in ({"consensus": "raft"}, {"consensus": "external-etcd", "external_etcd": etcd.other}):
        external.edit(**settings)
        with writing(external, PROXIES, 4) as load:
            external.apply(timeout=600)
        print(f"\nto {settings['consensus']}: {load.result}")
        assert load.result.errors == ()
        members = external.json("consensus", "status")
        assert (members["store"], members["healthy"]) == (settings["consensus"], True)


def test_destroy_deletes_the_keys_so_that_a_new_cluster_can_be_installed(cluster, etcd):
    destroy = ("destroy", "--keep-images", "--with-data", "--confirm", cluster.settings["cluster"]["name"])
    for _ in range(2):
        assert "Patroni's keys in etcd" in str(cluster.json(*destroy))
        cluster.apply(timeout=600)
    cluster.assert_healthy()
