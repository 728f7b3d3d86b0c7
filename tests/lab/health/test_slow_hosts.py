"""A slow host gets a warning, and a hung service is still critical."""

import json
import subprocess
import time
from contextlib import contextmanager

import pytest
from tests.lab.faults import primary_and_replicas, undone
from tests.lab.harness import HOSTS, PROXIES, killed_on_exit

SLOW_DOCKER = (
    'printf \'#!/bin/sh\\n[ "$1" != inspect ] || sleep 8\\nexec /usr/bin/docker "$@"\\n\' > /usr/local/bin/docker;'
    " chmod 755 /usr/local/bin/docker"
)


@contextmanager
def cpu_limit(hosts, cores):
    """Limit each host to a fraction of a core. A cpuset cannot be narrowed while the host runs containers."""

    def set_quota(microseconds):
        containers = [f"kbpg-{host}" for host in hosts]
        command = ["docker", "update", f"--cpu-quota={microseconds}", *containers]
        subprocess.run(command, capture_output=True, check=True)

    set_quota(round(cores * 100_000))
    try:
        yield
    finally:
        set_quota(-1)


def cores_for(multiplications_per_second):
    """Return the fraction of one of this machine's cores that is as fast as that."""
    count = 10_000_000
    started = time.process_time()
    sum(number * number for number in range(count))
    return (time.process_time() - started) * multiplications_per_second / count


def faults_of(ran):
    """Return the warnings and critical findings of `diagnose --json`, by (host, id)."""
    findings = json.loads(ran.out)["findings"]
    return {(each["host"], each["id"]): each for each in findings if each["severity"] != "notice"}


@pytest.mark.keeps_cluster
def test_a_slow_docker_is_a_warning(cluster):
    _, replica, _ = primary_and_replicas(cluster)
    with undone(cluster, replica, SLOW_DOCKER, "rm /usr/local/bin/docker"):
        ran = cluster.kbpg("diagnose", "--json")
    found = faults_of(ran)
    assert {finding for _, finding in found} == {"host-slow"}
    assert "Docker" in found[replica, "host-slow"]["seen"]
    assert ran.code == 3


@pytest.mark.keeps_cluster
def test_a_slow_login_is_a_warning(cluster):
    """The kernel accepts the connection while sshd is stopped. It resumes 5 s after that."""
    script = (
        "sshd=$(pgrep -o -x sshd); kill -STOP $sshd;"
        " (timeout 30 sh -c 'until ss -Hltn sport = :22 | grep -q \"^LISTEN *[1-9]\"; do sleep 0.1; done';"
        " sleep 5; kill -CONT $sshd) >/dev/null 2>&1 &"
    )
    with undone(cluster, PROXIES[0], script, "pkill -CONT -x sshd"):
        found = faults_of(cluster.kbpg("diagnose", "--json"))
    assert {finding for _, finding in found} == {"host-slow"}
    assert "the SSH login" in found[PROXIES[0], "host-slow"]["seen"]


def test_a_frozen_host_is_named_before_the_report(cluster, speed_limit):
    _, replica, _ = primary_and_replicas(cluster)
    started = time.monotonic()
    assert cluster.kbpg("status").code == 0
    status_seconds = time.monotonic() - started

    subprocess.run(["docker", "pause", f"kbpg-{replica}"], check=True)
    try:
        started = time.monotonic()
        with killed_on_exit(cluster.start("diagnose")) as diagnose:
            assert diagnose.stderr.readline() == f"waiting for the SSH login to {replica}\n"
            speed_limit(time.monotonic() - started, status_seconds + 3)
            assert any(line.startswith("so far: degraded: ") for line in diagnose.stderr)
            print(f"status {status_seconds:.2f} s, first verdict {time.monotonic() - started:.2f} s")
            assert f"{replica}: host unreachable" in diagnose.stdout.read()
    finally:
        subprocess.run(["docker", "unpause", f"kbpg-{replica}"], check=True)


def test_a_hung_docker_is_critical(cluster):
    _, replica, _ = primary_and_replicas(cluster)
    with undone(cluster, replica, "pkill -STOP -x dockerd", "pkill -CONT -x dockerd"):
        found = faults_of(cluster.kbpg("diagnose", "--json"))
    assert found[replica, "docker-down"]["severity"] == "critical"


@pytest.mark.keeps_cluster
def test_a_starved_proxy_is_a_warning(cluster):
    with cpu_limit([PROXIES[1]], 0.05):
        found = faults_of(cluster.kbpg("diagnose", "--json"))
    assert (PROXIES[1], "host-slow") in found
    assert [key for key, each in found.items() if each["severity"] == "critical"] == []


def test_concurrent_diagnoses_of_a_starved_cluster_report_nothing_critical(cluster):
    """A slow machine needs a larger share. With less, etcd misses Patroni's timeouts, and the primary is fenced."""
    primary = cluster.leader()
    with cpu_limit(HOSTS, max(0.2, cores_for(1_600_000))):
        runs = [cluster.start("diagnose", "--json") for _ in range(3)]
        status = cluster.kbpg("status")
        documents = [json.loads(run.communicate(timeout=300)[0]) for run in runs]
    assert cluster.leader() == primary
    assert [
        each for document in documents for each in document["findings"] if each["severity"] == "critical"
    ] == []
    assert status.code == 0, status.output
