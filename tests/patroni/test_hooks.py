"""Each hook of the default configuration is needed: an unpatched Patroni on etcd misbehaves without it.

A scenario returns whether the cluster has behaved as kbpg promises.
"""

import http.client
import json
import os
import signal
import socket
import ssl
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from tests.patroni.local_cluster import DYNAMIC, local_cluster, until
from tests.unit.node.test_tls import Authority

from kbpg.on_host.node.adapter import etcd_client
from kbpg.on_host.node.adapter.launch import DEFAULT_HOOKS
from kbpg.on_host.node.rewind import MARKER, POINT_OF_NO_RETURN

HEALTH_CHECK = {"Kbpg-Check": "1"}
PROMOTED = "promoted self to leader"
STARTED = "starting as a secondary"
DELAYED_ACK = 0.035
"""Seconds: just below the 40 ms for which Linux delays an ACK."""
IDLE_CONNECTIONS = 50
MAX_WAKEUPS = 40
"""Per second and waiting thread. kbpg's switch interval causes 10, and Python's 200."""


# --- Fencing ---


def probes_report(cluster):
    node = cluster.node("a").start()
    if node.first_logged("Traceback", "initialized a new cluster") == "Traceback":
        return False
    return node.read("/patroni")["kbpg"]["fit"]


def a_fenced_node_stays_down(cluster):
    node = cluster.primary()
    return node.request("/fence", "POST").text == "fenced" and node.request("/primary").status == 503


def the_loop_outlasts_a_clock_step(cluster):
    node = cluster.primary()
    until(lambda: node.log.count("no action") >= 3)  # until then, other threads wake the loop
    node.request("/step_clock_back")
    time.sleep(2 * DYNAMIC["loop_wait"])  # for the cycle that has begun
    logged = len(node.log)
    time.sleep(10 * DYNAMIC["loop_wait"])  # time for a cycle that does not come without the hook
    return len(node.log) > logged


# --- Outdated nodes ---


def no_node_leads_an_empty_store(cluster):
    node = cluster.primary()
    node.stop()
    cluster.etcd.delete_all_keys()
    return node.start().first_logged("the consensus store is empty", PROMOTED) != PROMOTED


def the_lock_does_not_override_a_later_timeline(cluster):
    node = cluster.primary(tags={"db_hosts": "127.0.0.1 127.0.0.2"})
    later = {**node.read("/timeline"), "timeline": 5}
    node.stop()
    cluster.answer_with(later, ("127.0.0.2", node.port))
    cluster.etcd.put("leader", "a")
    return node.start().first_logged("not promoting", PROMOTED) != PROMOTED


def a_removed_host_does_not_register(cluster):
    primary = cluster.primary(tags={"db_hosts": "127.0.0.2"})
    cluster.node("b").start().first_logged("following a leader")
    return [each["name"] for each in primary.read("/cluster")["members"]] == ["a"]


# --- Requested switchovers ---


def a_request_that_nobody_awaits_is_cancelled(cluster):
    primary = cluster.primary()
    replica = cluster.node("b").start()
    replica.wait_for_streaming()
    until(lambda: len(primary.read("/cluster")["members"]) == 2)
    cluster.etcd.put("failover", json.dumps({"leader": "a", "member": "b"}))
    return primary.first_logged("cancelling the requested", "demoting myself") != "demoting myself"


# --- Elections ---


def a_standby_starts_with_commits_that_wait(cluster):
    """A reload may come too late for the checkpointer."""
    primary = cluster.primary()
    primary.request("/config", "PATCH", body={"synchronous_mode": "quorum"})
    replica = cluster.node("b").start()
    replica.wait_for_streaming()
    until(lambda: replica.query("show synchronous_standby_names"))
    return 'parameter "synchronous_standby_names" changed' not in replica.log


def add_rival(cluster, *, received, replayed):
    xlog = {"received_location": received, "replayed_location": replayed}
    url = cluster.answer_with({"state": "running", "role": "replica", "xlog": xlog})
    member = {"api_url": url, "conn_url": "postgres://127.0.0.3:1/postgres", "state": "running"}
    cluster.etcd.put("members/rival", json.dumps(member))


def a_replica_with_a_backlog_yields(cluster):
    primary = cluster.primary()
    delayed = cluster.node("b")
    delayed.configuration["postgresql"]["recovery_conf"] = {"recovery_min_apply_delay": "1h"}
    delayed.start().wait_for_streaming()
    primary.query("create table first ()")
    primary.query("create table backlog as select generate_series(1, 100000)")
    written = primary.query("select (pg_current_wal_flush_lsn() - '0/0')::bigint")
    until(lambda: delayed.read("/patroni")["xlog"]["received_location"] >= written)
    add_rival(cluster, received=written, replayed=written)
    primary.stop()
    return delayed.first_logged("leaving the leader lock to rival", PROMOTED) != PROMOTED


def a_current_replica_streams_the_last_wal(cluster):
    node = cluster.primary()
    node.stop()
    add_rival(cluster, received=2**32, replayed=1)
    node.start()
    until(lambda: node.log.count("streaming the last WAL from rival") >= 5)
    return "127.0.0.3" in node.query("show primary_conninfo")


# --- Rewinds ---


def diverge(cluster):
    """Return a stopped node with a commit that the new primary lacks, and that primary."""
    former = cluster.primary()
    new = cluster.node("b").start()
    new.wait_for_streaming()
    new.stop()
    former.query("create table diverged ()")
    former.stop()
    # Until the new primary has published its role, Patroni would start the other node before rewinding it
    new.start().first_logged("no action. I am (b), the leader with the lock")
    return former, new


def data_is_replaced_after_a_failed_rewind(cluster):
    former, _ = diverge(cluster)
    failing = former.directory / "pg_rewind"
    failing.write_text(
        f'#!/bin/sh\ncase "$1" in --help | --version) exit ;; esac\necho {POINT_OF_NO_RETURN}\nexit 1\n'
    )
    failing.chmod(0o755)
    former.configuration["postgresql"]["bin_name"] = {"pg_rewind": str(failing)}
    former.start().first_logged("pg_rewind exit code=1")
    until(lambda: former.query("select true"))
    return former.query("select to_regclass('diverged') is null")


def a_rewind_waits_for_disk_space(cluster):
    former, new = diverge(cluster)
    with (new.data / "sparse").open("w") as file:
        file.truncate(4 * 2**40)
    return former.start().first_logged("No space left on device", STARTED) != STARTED


def a_partly_rewound_replica_is_cloned(cluster):
    cluster.primary()
    replica = cluster.node("b").start()
    replica.wait_for_streaming()
    replica.stop()
    os.mkfifo(replica.data / MARKER)
    if replica.start().first_logged("reinitializing", "not starting PostgreSQL") != "reinitializing":
        return False
    replica.wait_for_streaming()
    return True


def a_restart_does_not_start_partly_rewound_data(cluster):
    node = cluster.primary()
    os.mkfifo(node.data / MARKER)
    return node.request("/restart", "POST", body={"timeout": 60}).status != 200


# --- The REST API ---


def a_lock_does_not_delay_the_health_check(cluster):
    node = cluster.primary()
    until(lambda: node.log.count("no action") >= 5)  # for the monitor's first sample
    with node.connect() as connection, connection.transaction():
        connection.execute("lock table pg_authid")
        status = node.request("/primary", headers=HEALTH_CHECK)
    return status.status == 200 and json.loads(status.text)["state"] == "running"


def a_replica_is_queried_despite_a_serializable_default(cluster):
    cluster.primary().query("alter role all set default_transaction_isolation = serializable")
    refusal = "cannot use serializable mode in a hot standby"
    return cluster.node("b").start().first_logged(refusal, "following a leader") != refusal


def metrics_are_added_and_connections_kept(cluster):
    node = cluster.primary()
    is_kept = node.request("/primary", headers=HEALTH_CHECK).headers["Connection"] == "keep-alive"
    return is_kept and "kbpg_node_stall_seconds" in node.request("/metrics").text


def a_response_does_not_wait_for_an_ack(cluster):
    """Without the hook, the kernel delays each body. So only the quickest response counts, and load does not."""
    node = cluster.primary()
    durations = []
    with closing(http.client.HTTPConnection("127.0.0.1", node.port, timeout=30)) as connection:
        for _ in range(100):
            began = time.monotonic()
            connection.request("GET", "/primary", headers=HEALTH_CHECK)
            connection.getresponse().read()
            durations.append(time.monotonic() - began)
    return min(durations[50:]) < DELAYED_ACK  # a new connection is acknowledged at once


def threads_of_closed_connections_wait_idly(cluster):
    node = cluster.node("a")
    node.configuration["restapi"]["thread_pool_size"] = 2 * IDLE_CONNECTIONS
    node.start().wait_for_primary()
    with ThreadPoolExecutor() as pool, ExitStack() as connections:
        for _ in range(IDLE_CONNECTIONS):
            connections.enter_context(socket.create_connection(("127.0.0.1", node.port)))
            node.request("/liveness")  # by then, that connection has its thread
        wakeups = pool.submit(node.read, "/hold_gil")
        node.first_logged("holding the GIL")
    return wakeups.result() / IDLE_CONNECTIONS < MAX_WAKEUPS


def the_rest_api_outlives_an_error(cluster):
    node = cluster.primary()
    node.request("/fail_rest_loop")
    node.first_logged("failing the REST loop")
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{node.port}/primary", timeout=15):
            return True
    except TimeoutError:
        return False


def a_new_ca_is_trusted_without_a_new_certificate(cluster):
    node = cluster.node("a")
    old = Authority(node.directory / "old")
    new = Authority(node.directory / "new")
    for name, content in (("ca.crt", old.ca), ("server.crt", old.leaf), ("server.key", old.leaf)):
        (node.directory / name).write_bytes(content)
    files = {"cafile": "ca.crt", "certfile": "server.crt", "keyfile": "server.key"}
    node.configuration["restapi"] |= {**files, "verify_client": "optional"}
    node.tls = ssl.create_default_context(cafile=old.ca_file)
    node.start().wait_for_primary()
    (node.directory / "ca.crt").write_bytes(old.ca + new.ca)
    node.tls.load_cert_chain(new.leaf_file)
    try:
        return node.request("/primary").status == 200
    except OSError:
        return False


SCENARIOS = {
    "Ha.__init__": probes_report,
    "Ha.run_cycle": a_fenced_node_stays_down,
    "Ha.is_healthiest_node": no_node_leads_an_empty_store,
    "Ha.enforce_primary_role": the_lock_does_not_override_a_later_timeline,
    "Ha.process_manual_failover_from_leader": a_request_that_nobody_awaits_is_cancelled,
    "Ha.touch_member": a_removed_host_does_not_register,
    "Ha.fetch_nodes_statuses": a_replica_with_a_backlog_yields,
    "Ha._get_node_to_follow": a_current_replica_streams_the_last_wal,
    "Rewind.pg_rewind": data_is_replaced_after_a_failed_rewind,
    "Ha._handle_rewind_or_reinitialize": a_rewind_waits_for_disk_space,
    "Postgresql.follow": a_standby_starts_with_commits_that_wait,
    "Ha.recover": a_partly_rewound_replica_is_cloned,
    "Postgresql.start": a_restart_does_not_start_partly_rewound_data,
    "RestApiHandler.get_postgresql_status": a_lock_does_not_delay_the_health_check,
    "RestApiHandler.write_response": metrics_are_added_and_connections_kept,
    "session settings": a_replica_is_queried_despite_a_serializable_default,
    "Nagle": a_response_does_not_wait_for_an_ack,
    "switch interval": threads_of_closed_connections_wait_idly,
    "RestApiServer.serve_forever": the_rest_api_outlives_an_error,
    "RestApiServer.process_request_thread": a_new_ca_is_trusted_without_a_new_certificate,
}


def test_each_default_hook_has_a_scenario():
    assert SCENARIOS.keys() - {"Nagle", "switch interval", "session settings"} == {
        hook.name for hook in DEFAULT_HOOKS
    }


@pytest.mark.parametrize("installed", [True, False], ids=["with", "without"])
@pytest.mark.parametrize("hook", SCENARIOS)
def test_a_scenario_succeeds_only_with_its_hook(hook, installed, build, directory):
    with local_cluster(build, directory, without="" if installed else hook) as cluster:
        assert SCENARIOS[hook](cluster) is installed


@pytest.mark.parametrize("installed", [True, False], ids=["with", "without"])
def test_a_release_before_5_needs_the_steady_clock(installed, build_before_5, directory):
    with local_cluster(build_before_5, directory, without="" if installed else "clock") as cluster:
        assert the_loop_outlasts_a_clock_step(cluster) is installed


def test_patroni_5_outlasts_a_clock_step_by_itself(build, directory):
    with local_cluster(build, directory, without="clock") as cluster:
        assert the_loop_outlasts_a_clock_step(cluster)


def test_postgresql_runs_again_after_a_smart_shutdown(build, directory):
    with local_cluster(build, directory) as cluster:
        node = cluster.primary()
        started = node.query("select pg_postmaster_start_time()")
        with closing(node.connect()):
            os.kill(int((node.data / "postmaster.pid").read_text().split()[0]), signal.SIGTERM)
            until(lambda: node.query("select pg_postmaster_start_time()") != started)
        node.wait_for_primary()
        assert "making it a fast one" in node.log


def test_only_the_default_hooks_are_installed_in_strict_mode(build, directory):
    with local_cluster(build, directory) as cluster:
        node = cluster.primary(kbpg={"strict": True})
        expected = (*DEFAULT_HOOKS, *etcd_client.load_hooks())
        assert set(node.read("/replaced_methods")) == {hook.name for hook in expected}


def test_other_hooks_are_installed_once_their_feature_is_enabled(build_before_5, directory):
    with local_cluster(build_before_5, directory) as cluster:
        node = cluster.primary()
        assert node.read("/patroni")["kbpg"]["features"] == []

        node.configuration["kbpg"] = {"strict": True}
        node.reload()
        until(lambda: node.read("/patroni")["kbpg"]["features"] == ["strict"])
        node.request("/config", "PATCH", body={"synchronous_mode": True, "synchronous_mode_strict": True})
        assert until(lambda: node.query("show synchronous_standby_names")) == "kbpg_no_standby"


def test_patroni_creates_no_logical_slot_that_kbpg_manages(build, directory):
    slot = {"type": "logical", "database": "postgres", "plugin": "pgoutput"}
    with local_cluster(build, directory) as cluster:
        node = cluster.primary()
        node.request("/config", "PATCH", body={"postgresql": {"parameters": {"wal_level": "logical"}}})
        until(lambda: node.read("/patroni").get("pending_restart"))
        assert node.request("/restart", "POST", body={"timeout": 60}).status == 200
        node.request(
            "/config", "PATCH", body={"slots": {"managed": {**slot, "kbpg_timeline": 1}, "other": slot}}
        )
        assert until(lambda: node.query("select array_agg(slot_name::text) from pg_replication_slots")) == [
            "other"
        ]
