"""Clusters of other layouts on the five lab hosts, any of which can have either role."""

import subprocess

from tests.lab.harness import HOSTS

BACKUP = {"repositories": [{"type": "host", "host": HOSTS[0]}], "restore_test_every": 0}


def raise_etcd_term(cluster):
    """Hold some elections, so that a new etcd has a lower term."""
    for member in cluster.sh(cluster.db[0], "docker exec etcd etcdctl member list").splitlines() * 2:
        cluster.everywhere(f"docker exec etcd etcdctl move-leader {member.split(',')[0]} || true", cluster.db)


def power(verb, host):
    """`verb` is kill or start."""
    subprocess.run(["docker", verb, f"kbpg-{host}"], check=True, capture_output=True)
