"""A cluster on an etcd that kbpg does not manage, with its own CA, client certificates and a restricted user."""

import subprocess

import pytest
from tests.lab.harness import DB, PROXIES
from tests.lab.load import writing

from kbpg.steps.images import ETCD_IMAGE

pytestmark = pytest.mark.layout("etcd")

HOST = PROXIES[1]
PORTS = (12379, 22379, 32379)
PASSWORD = 'etcd\'s $own: "password" #1'
CERTIFICATES = """
key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90'
leaf="$key -CA ca.pem -CAkey ca-key.pem -addext basicConstraints=CA:FALSE"
openssl req -x509 $key -subj /CN=etcd-ca -keyout ca-key.pem -out ca.pem
openssl req -x509 $leaf -subj /O=etcd -addext subjectAltName=IP:$1 -keyout server-key.pem -out server.pem
openssl req -x509 $leaf -subj /O=patroni -keyout client-key.pem -out client.pem
"""
REWRITE_CA = """
openssl x509 -in ca.pem -signkey ca-key.pem -days 3650 -out new.pem -extfile /dev/stdin <<END
basicConstraints=critical,CA:TRUE
keyUsage=critical,keyCertSign,cRLSign
subjectKeyIdentifier=hash
END
mv new.pem ca.pem
"""
"""As in docs/tls.md."""


class Etcd:
    """Three members on one proxy."""

    def __init__(self, cluster, directory):
        self._cluster, self._directory, self._address = cluster, directory, cluster.addresses[HOST]
        self.settings = {
            "endpoints": [f"https://{self._address}:{port}" for port in PORTS],
            "ca": str(directory / "ca.pem"),
            "certificate": str(directory / "client.pem"),
            "key": str(directory / "client-key.pem"),
            "user": "app/db",
        }

    def install(self):
        subprocess.run(["sh", "-ec", CERTIFICATES, "sh", self._address], cwd=self._directory, check=True)
        image = f"docker exec kbpg-{DB[0]} docker save {ETCD_IMAGE} | docker exec -i kbpg-{HOST} docker load"
        subprocess.run(["sh", "-c", image], check=True)
        self._cluster.sh(HOST, "mkdir -p /opt/keybuzz/external")
        for file in self._directory.iterdir():
            self._cluster.sh(HOST, f"echo '{file.read_text()}' > /opt/keybuzz/external/{file.name}")
        tls = "--cert-file=/tls/server.pem --key-file=/tls/server-key.pem --trusted-ca-file=/tls/ca.pem"
        for port in PORTS:
            self._start(port, f"{tls} --client-cert-auth")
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

    def _start(self, port, options):
        peers = ",".join(f"m{each}=http://127.0.0.1:{each + 1}" for each in PORTS)
        clients, peer = f"https://{self._address}:{port}", f"http://127.0.0.1:{port + 1}"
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


def test_external_etcd(cluster, tmp_path):
    etcd = Etcd(cluster, tmp_path)
    etcd.install()
    cluster.edit(consensus="external-etcd", external_etcd=etcd.settings)
    a_ca_that_patroni_would_reject_is_refused_until_it_is_rewritten(cluster, tmp_path)
    the_keys_of_another_cluster_prevent_the_migration(cluster, etcd)
    the_migration_causes_no_client_error(cluster, etcd)
    the_password_is_not_exposed(cluster)
    writes_continue_without_a_quorum_and_changes_are_refused(cluster, etcd)
    destroy_deletes_the_keys(cluster, etcd)


def assert_refused(cluster, message):
    started, ran = cluster.started(), cluster.kbpg("apply-all", "--yes")
    assert (ran.code, message in " ".join(ran.output.split())) == (1, True), ran.output
    assert cluster.started() == started


def a_ca_that_patroni_would_reject_is_refused_until_it_is_rewritten(cluster, directory):
    assert_refused(cluster, "rejects etcd's certificates")
    subprocess.run(["sh", "-ec", REWRITE_CA], cwd=directory, check=True)


def the_keys_of_another_cluster_prevent_the_migration(cluster, etcd):
    etcd.ctl(f"put /service/{cluster.settings['cluster']['name']}/initialize 42")
    assert_refused(cluster, "belong to another cluster")
    assert etcd.ctl("del --prefix /service/").strip() == "1"


def the_migration_causes_no_client_error(cluster, etcd):
    with writing(cluster, PROXIES, 4) as load:
        cluster.apply()
    assert load.seen().errors == ()
    assert {"leader", "initialize", *DB} <= etcd.keys()
    assert [cluster.containers(host) for host in DB] == [{"patroni"}] * 3
    assert "external, 3 of 3 endpoints usable" in cluster.kbpg("status").out


def the_password_is_not_exposed(cluster):
    journals = "".join(file.read_text() for file in cluster.directory.glob(".kbpg/journal/*.jsonl"))
    assert "$own" not in journals + cluster.sh(
        DB[0], "docker inspect patroni; docker logs patroni 2>&1; ps axww"
    )


def writes_continue_without_a_quorum_and_changes_are_refused(cluster, etcd):
    with writing(cluster, PROXIES, 4) as load:
        etcd.docker("kill", PORTS[1:])
        load.keep_writing_for(12)  # longer than the leader lock lasts
    assert load.seen().errors == ()
    assert "external-etcd-unusable" in cluster.findings()
    assert_refused(cluster, "cannot read and write")
    etcd.docker("start", PORTS[1:])
    cluster.until(lambda: cluster.kbpg("consensus", "status").code == 0, 60, "etcd has a quorum")


def destroy_deletes_the_keys(cluster, etcd):
    cluster.json("destroy", "--keep-images", "--with-data", "--confirm", "keybuzz")
    assert etcd.keys() == set()
