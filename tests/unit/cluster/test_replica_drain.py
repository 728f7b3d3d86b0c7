"""Reads are sent elsewhere and get time to finish before a replica stops."""

import os
import subprocess
from contextlib import contextmanager
from unittest.mock import Mock

import pytest
from tests.fakes.client_traffic import Traffic
from tests.fakes.simulation import node_status
from tests.fakes.small_cluster import PROXIES
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.cluster.replica_drain import draining_replica
from kbpg.common.errors import HostError
from kbpg.common.local import load_host_script


@pytest.fixture
def traffic(monkeypatch, clock):
    return Traffic(monkeypatch, clock)


def draining_proxies(traffic):
    return [name for name, script in traffic.drains.items() if script.alive]


def test_every_proxy_drains_the_replica_until_it_has_restarted(traffic, clock):
    traffic.connect_idle(node="db-2")
    with draining_replica(traffic.runtime(), "db-2"):
        assert draining_proxies(traffic) == list(PROXIES)
    assert {script.answer for script in traffic.drains.values()} == {"haproxy db-2 600"}
    assert (draining_proxies(traffic), clock.now, traffic.said, traffic.pauses) == ([], 0, [], {})


@pytest.mark.parametrize(
    ("fallback", "up", "drained"),
    [
        ("primary", ["db-2"], ["px-1", "px-2"]),
        ("none", ["db-2"], ["px-1"]),
        ("primary", ["db-3"], ["px-1"]),
    ],
)
def test_a_proxy_drains_only_if_it_uses_the_replica_and_has_another_server(
    monkeypatch, clock, fallback, up, drained
):
    traffic = Traffic(monkeypatch, clock, f"haproxy: {{read_fallback: {fallback}}}\n")
    traffic.replicas_up["px-2"] = up
    with draining_replica(traffic.runtime(), "db-2"):
        assert draining_proxies(traffic) == drained


@pytest.mark.parametrize(("primary", "running"), [(True, True), (False, False)])
def test_a_primary_or_a_stopped_node_is_not_drained(traffic, primary, running):
    traffic.status = lambda host: node_status(host, primary=primary, running=running)
    with draining_replica(traffic.runtime(), "db-2"):
        assert (traffic.drains, traffic.reads) == ({}, [])


def test_only_the_open_transactions_of_this_replica_are_waited_for(traffic, clock):
    traffic.begin(10, age=4, node="db-2", pooled=False)
    traffic.begin(age=600, node="db-3", pooled=False)
    traffic.begin(age=600)
    with draining_replica(traffic.runtime(), "db-2"):
        assert clock.now == 6
    assert traffic.said[0].startswith("waiting for up to 30 s for reads, such as db-2: pid 71 ")
    assert "cut" not in traffic.output


@pytest.mark.parametrize("pooled", [True, False])
def test_a_long_read_is_named_after_a_bounded_wait_and_causes_no_refusal(traffic, clock, pooled):
    traffic.begin(age=600, node="db-2", pooled=pooled)
    traffic.connect_idle(node="db-2", pooled=False)
    with draining_replica(traffic.runtime(), "db-2"):
        assert clock.now == 30
        assert "warning: these transactions may be cut:\n  db-2: pid 71 " in traffic.output
        assert traffic.said[-1] == "idle sessions that may be disconnected: 1"


def test_a_failed_restart_ends_the_drain(traffic):
    with pytest.raises(HostError), draining_replica(traffic.runtime(), "db-2"):
        raise HostError("db-2", "did not start")
    assert (list(traffic.drains), draining_proxies(traffic)) == (list(PROXIES), [])


def test_an_interrupted_wait_ends_the_drain(traffic, clock):
    traffic.begin(age=600, node="db-2")
    clock.after(5, Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt), draining_replica(traffic.runtime(), "db-2"):
        pytest.fail("the replica would be stopped")
    assert (list(traffic.drains), draining_proxies(traffic)) == (list(PROXIES), [])


def test_a_proxy_that_cannot_drain_does_not_stop_the_restart(traffic):
    traffic.hosts["px-1"].start_background = Mock(side_effect=HostError("px-1", "timed out"))
    with draining_replica(traffic.runtime(), "db-2"):
        assert draining_proxies(traffic) == ["px-2"]


# --- drain-replica.sh ---

DOCKER = """#!/bin/sh
[ "$1 $3" = "exec haproxy" ] || exit 2
[ ! -e "$FAILS_ONCE" ] || { rm "$FAILS_ONCE"; exit 1; }
cat >> "$COMMANDS"
"""
DRAIN = "set server replicas/db-2 state drain"
READY = "set server replicas/db-2 state ready"


@contextmanager
def running_script(directory, seconds=600):
    (directory / "docker").write_text(DOCKER)
    (directory / "docker").chmod(0o755)
    environment = {
        "PATH": f"{directory}:{os.environ['PATH']}",
        "COMMANDS": str(directory / "commands"),
        "FAILS_ONCE": str(directory / "fails"),
    }
    argv = ["sh", "-c", load_host_script("drain-replica.sh"), "kbpg-drain", "haproxy", "db-2", str(seconds)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as script:
        assert script.stdout.readline() == b"kbpg-drain:started\n"
        yield script


def haproxy_commands(directory):
    return (directory / "commands").read_text().splitlines()


@pytest.mark.external
def test_the_script_drains_until_its_input_is_closed(tmp_path):
    with running_script(tmp_path):
        assert haproxy_commands(tmp_path) == [DRAIN]
    assert haproxy_commands(tmp_path) == [DRAIN, READY]


@pytest.mark.external
def test_the_script_ends_the_drain_at_its_time_limit(tmp_path):
    with running_script(tmp_path, seconds=0.1) as script:
        assert script.wait(HANG_TIMEOUT) == 0
        assert haproxy_commands(tmp_path) == [DRAIN, READY]


@pytest.mark.external
def test_the_script_does_not_leave_the_replica_drained_if_docker_fails_once(tmp_path):
    with running_script(tmp_path):
        (tmp_path / "fails").touch()
    assert haproxy_commands(tmp_path) == [DRAIN, READY]
