"""Clusters of other layouts on the five lab hosts, any of which can have either role."""

from __future__ import annotations

import json
import subprocess
from contextlib import contextmanager

from pytest_socket import socket_allow_hosts
from tests.conftest import LOOPBACK
from tests.lab.conftest import HOSTS, REST, Lab
from tests.lab.load import Load

VIRTUAL = "virtual"
"""The name under which `Lab.connect` reaches the virtual IP address."""
VIRTUAL_NUMBER = 142
BACKUP = {"repositories": [{"type": "host", "host": HOSTS[0]}], "restore_test_every": 0}


class Cluster(Lab):
    """A lab whose inventory changes. It keeps the addresses of all hosts."""

    def __init__(self, lab, **sections):
        super().__init__(
            lab.directory, lab.edited(lab.directory / "layout.yaml", lambda s: s.update(sections))
        )
        self.addresses[VIRTUAL] = f"{lab.addresses[HOSTS[0]].rpartition('.')[0]}.{VIRTUAL_NUMBER}"
        self.db, self.proxies = (
            tuple(each["name"] for each in self.settings[key]) for key in ("db", "proxies")
        )

    def set(self, section, **keys):
        self.edited(self.inventory, lambda settings: settings.setdefault(section, {}).update(keys))

    def list_hosts(self, db, proxies):
        self.db, self.proxies = tuple(db), tuple(proxies)
        entries = {name: {"name": name, "address": self.addresses[name]} for name in HOSTS}
        self.edit(db=[dict(entries[name]) for name in db], proxies=[dict(entries[name]) for name in proxies])

    def use_virtual_ip(self):
        self.set("cluster", virtual_ip=self.addresses[VIRTUAL], proxy_listen="any")

    def allow_connections(self):
        socket_allow_hosts([*LOOPBACK, *self.addresses.values()], allow_unix_socket=True)

    def holders(self, hosts=None):
        script = f"ip -o -4 addr show | grep -F ' {self.addresses[VIRTUAL]}/' || true"
        return [name for name, found in self.everywhere(script, hosts or self.proxies).items() if found]

    def rest(self, host, path="/patroni"):
        """Ask from the host itself, which the firewall admits. Raises `ValueError` without a response."""
        return json.loads(self.sh(host, f"curl -s -m 3 {self.curl(host, REST, path)}", check=False))

    def leader(self):
        (found,) = (name for name in self.db if self.rest(name)["role"] == "primary")
        return found

    def await_streaming(self, deadline, *, synchronous=True):
        def streaming():
            try:
                replicas = self.rest(self.leader()).get("replication", ())
            except (OSError, ValueError, KeyError):
                return False
            return sum(each["sync_state"] == "quorum" for each in replicas) == len(self.db) - 1

        self.until(streaming, deadline, "all replicas are synchronous")

    def json(self, *words, code=0):
        ran = self.kbpg("--json", "--yes", *words, timeout=900)
        assert ran.code == code, ran.output
        return json.loads(ran.out)

    def containers(self, host):
        return set(self.sh(host, "docker ps --format '{{.Names}}'").split())

    def assert_healthy(self):
        self.await_streaming(90)
        self.until(lambda: self.kbpg("diagnose").code == 0, 40, Diagnosis(self))
        assert self.json("status")["status"] == "healthy"
        planned = self.kbpg("plan")
        assert planned.code == 0, planned.output


class Diagnosis:
    """Formats as the current diagnosis, for the message of a timeout."""

    def __init__(self, cluster):
        self._cluster = cluster

    def __str__(self):
        return self._cluster.kbpg("diagnose").output


def raise_etcd_term(cluster):
    """Hold some elections, so that a new etcd has a lower term."""
    for member in cluster.sh(cluster.db[0], "docker exec etcd etcdctl member list").splitlines() * 2:
        cluster.everywhere(f"docker exec etcd etcdctl move-leader {member.split(',')[0]} || true", cluster.db)


def power(verb, host):
    """`verb` is kill or start."""
    subprocess.run(["docker", verb, f"kbpg-{host}"], check=True, capture_output=True)


@contextmanager
def empty_hosts(lab, **sections):
    """Yield a cluster that is not installed yet, and leave empty hosts behind."""
    lab.wipe()
    cluster = Cluster(lab, **sections)
    cluster.allow_connections()
    try:
        yield cluster
    finally:
        for host in HOSTS:
            power("start", host)
        lab.until(
            lambda: all(lab.everywhere("docker ps -q >/dev/null && echo up || true").values()), 60, "Docker"
        )
        lab.wipe()
        lab.everywhere(
            f"ip addr del {cluster.addresses[VIRTUAL]}/32 dev eth0; nft delete table inet kbpg; iptables -F; true"
        )
        cluster.inventory.unlink()


@contextmanager
def writing(cluster, through, clients=8):
    """Write during the block; afterwards `result` has what the clients saw, and no row may be lost."""
    cluster.allow_connections()
    load = Load(cluster, clients, through)
    try:
        yield load
        load.keep_writing_for(1)
    finally:
        load.result = load.stop()
    assert load.result.lost == 0
