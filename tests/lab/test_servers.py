"""What real servers have and plain lab hosts lack: firewalls, volumes, late addresses, slow SSH, Rust coreutils."""

import json
import socket
import threading
import time
from contextlib import ExitStack, contextmanager, suppress

import psycopg
import pytest
from tests.lab.backups import MARKS, Cluster, new_cluster, until
from tests.lab.conftest import DB, HOSTS, PROXIES

pytestmark = MARKS

UFW = """set -e; mkdir -p /etc/ufw; echo ENABLED=yes > /etc/ufw/ufw.conf
iptables -A INPUT -i lo -j ACCEPT
iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT
iptables -A INPUT -p tcp --dport 22 -j ACCEPT
iptables -A INPUT -j {}"""
"""The rules of `ufw allow ssh; ufw enable`."""
NO_UFW = "iptables -F INPUT; rm -r /etc/ufw"


@pytest.fixture
def plain(lab):
    lab.apply()
    lab.await_streaming(60)
    return Cluster(lab, lab.inventory)


def test_a_firewall_stops_the_installation_and_its_rule_is_printed(bare):
    cluster = Cluster(bare, bare.inventory)
    with cluster.fault(UFW.format("DROP"), NO_UFW, DB[2]):
        for command in ("plan", "apply-all"):
            ran = cluster.run(command)
            assert ran.code == 1, ran.output
            text = " ".join(ran.output.split())
            assert "ufw is active" in text
            assert f"ufw allow proto tcp from {bare.addresses[PROXIES[0]]} to any port 5432,8008" in text
            assert f"ufw allow proto tcp from {bare.addresses[DB[0]]} to any port 5432,8008,7000" in text
    assert not bare.started()


@pytest.mark.parametrize("verdict", ["DROP", "REJECT"])
def test_a_firewall_on_an_installed_host_is_reported(lab, plain, verdict):
    replica = plain.replicas()[0]
    assert "port-blocked" not in plain.findings()
    with plain.fault(UFW.format(verdict), NO_UFW, replica):
        finding = plain.findings()["port-blocked"]
        assert finding["host"] == replica
        assert (
            f"ufw allow proto tcp from {lab.addresses[PROXIES[1]]} to any port 5432,8008" in finding["remedy"]
        )
        assert "cannot reach port" in plain.run("plan").output


def test_a_volume_that_is_not_mounted_is_refused(plain):
    line = "/dev/sdb /opt/keybuzz/postgres ext4 discard,nofail,defaults 0 0"
    with plain.fault(f"echo '{line}' >> /etc/fstab", "sed -i /sdb/d /etc/fstab", DB[1]):
        ran = plain.run("apply-all")
        assert ran.code == 1, ran.output
        assert "/opt/keybuzz/postgres is in /etc/fstab but not mounted" in ran.output
        assert plain.findings()["volume-unmounted"]["host"] == DB[1]
    plain.ok("plan")


def test_services_come_up_when_the_address_appears_after_docker(lab, plain):
    proxy, replica = PROXIES[0], plain.replicas()[0]
    late = """set -e; address=$(ip -o -4 addr show eth0 | awk '{print $4}'); containers=$(docker ps -q)
        docker stop $containers; ip addr del $address dev eth0
        docker start $containers; sleep 8; ip addr add $address dev eth0"""

    lab.everywhere(late, (proxy, replica))

    def serves():
        with suppress(psycopg.OperationalError):
            return lab.one(proxy, 6432, "select 1") == lab.one(proxy, 5432, "select 1") == 1

    until(serves, 60, "the proxy to serve")
    lab.await_streaming(90)
    assert lab.sh(proxy, f"ss -Hltn src {lab.addresses[proxy]}:6432").split()[2] == "4096"
    for host, name in ((proxy, "pgbouncer"), (replica, "patroni")):
        check = json.loads(lab.sh(host, f"docker inspect {name}"))[0]["Config"]["Healthcheck"]["Test"][1]
        assert lab.addresses[host] in check
        lab.sh(host, f"docker exec -i {name} sh <<'END'\n{check}\nEND")


@contextmanager
def slow_ssh(address, delay):
    """Yield a local port that forwards to a host's sshd, delaying its banner by `delay` seconds."""

    def copy(source, target):
        with suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def forward(client):
        time.sleep(delay)
        with client, socket.create_connection((address, 22)) as server:
            threading.Thread(target=copy, args=(client, server), daemon=True).start()
            copy(server, client)

    def accept(listener):
        with suppress(OSError):
            while True:
                threading.Thread(target=forward, args=(listener.accept()[0],), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, args=(listener,), daemon=True).start()
        yield listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize(
    ("timeout", "verdict"),
    [(None, "healthy"), (20, "healthy"), (1, "unknown")],
    ids=["default", "long", "short"],
)
def test_status_waits_for_slow_ssh_and_never_calls_it_down(lab, plain, tmp_path, timeout, verdict):
    with ExitStack() as stack:
        ports = {name: stack.enter_context(slow_ssh(lab.addresses[name], 3.5)) for name in HOSTS}

        def change(settings):
            settings["ssh"] |= {"connect_timeout": timeout} if timeout else {}
            for host in (*settings["db"], *settings["proxies"]):
                key = lab.sh(host["name"], "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key").split()[1]
                host["ssh"] = {"host": "127.0.0.1", "port": ports[host["name"]], "fingerprint": key}

        ran = lab.kbpg("status", "--json", inventory=lab.edited(lab.directory / "slow.yaml", change))
    assert json.loads(ran.out)["status"] == verdict, ran.output


def test_everything_works_with_rust_coreutils(lab):
    links = "/usr/lib/cargo/bin/coreutils"
    use = (
        f"for name in $(ls {links}); do [ ! -e /usr/bin/$name ] || ln -s {links}/$name /usr/local/bin/; done"
    )
    with Cluster(lab, lab.inventory).fault(use, f"find /usr/local/bin -lname '{links}/*' -delete", *HOSTS):
        assert lab.sh(DB[0], "readlink -f $(which install)").strip() == "/usr/bin/coreutils"
        cluster = new_cluster(lab, lambda settings: settings.update(monitoring={}))
        cluster.ok("plan")
        table = cluster.create_table(1)
        target = cluster.now()
        cluster.insert(table, 2)
        cluster.ok("switchover", "--yes")
        cluster.ok("restore", "--to", target, "--yes")
        assert cluster.rows(table) == [1]
        cluster.ok("restore", "--discard", "--yes")
        until(lambda: cluster.run("diagnose").code == 0, 90, "a healthy cluster")
        assert json.loads(cluster.run("diagnose", "--json").out)["unknown"] == 0
        cluster.ok("destroy", "--keep-images", "--yes")
    lab.wipe()
