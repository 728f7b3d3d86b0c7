"""Whatever happens to the primary, two nodes never accept writes at once, and no acknowledged row is lost."""

import re
import time
from contextlib import ExitStack, contextmanager

import pytest
from tests.lab.every_node import writing_directly
from tests.lab.faults import NO_QUORUM, await_findings, await_promotion, cut, primary_and_replicas
from tests.lab.harness import DB, PROXIES, REST, killed_on_exit
from tests.lab.load import no_client_errors, writing
from tests.lab.silent import KINDS, silent

TTL = 20
"""Seconds until the leader lock expires, with `failover: fast`."""

# Stops only Patroni's main thread, which renews the lock; the REST API's threads keep running. After PTRACE_SEIZE
# and PTRACE_INTERRUPT it stays stopped until it is killed.
STOP_THE_LOOP = r"""
rm -f /run/stopped
docker exec -i --privileged -u 0 patroni python3 - >/run/stopped 2>&1 <<'END' &
import ctypes, os
from pathlib import Path
process = min(int(f.parent.name) for f in Path("/proc").glob("[0-9]*/comm") if f.read_text() == "patroni\n")
ptrace = ctypes.CDLL(None, use_errno=True).ptrace
ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
for request in (0x4206, 0x4207):
    if ptrace(request, process, None, None):
        raise OSError(ctypes.get_errno(), "ptrace")
os.waitpid(process, 0)
print("stopped", flush=True)
os.waitpid(process, 0)
END
timeout 10 sh -c 'until [ -s /run/stopped ]; do sleep 0.1; done'
cat /run/stopped
grep -qx stopped /run/stopped
"""


@contextmanager
def checking_for_two_primaries(cluster):
    """Yield the PgBouncer clients. Afterwards, repair the network and wait for all nodes to rejoin."""
    with writing(cluster, PROXIES, 4) as load, writing_directly(cluster, synchronous=False):
        yield load
        load.keep_writing_for(2)
        cluster.everywhere("iptables -F", DB)
        cluster.await_streaming(120)


def addresses(cluster, hosts):
    return ",".join(cluster.addresses[name] for name in hosts)


def partition(cluster, host, others):
    peers = addresses(cluster, others)
    cluster.sh(host, cut(f"INPUT -s {peers}", f"OUTPUT -d {peers}"))


@pytest.mark.keeps_cluster
def test_a_partitioned_primary_stops_before_a_replica_is_promoted(cluster):
    """Clients still reach it, so asynchronous replication would lose their rows."""
    primary, *replicas = primary_and_replicas(cluster)
    with checking_for_two_primaries(cluster) as load:
        partition(cluster, primary, replicas)
        await_promotion(cluster, replicas)
        load.keep_writing_for(0)
        finding = "etcd-unreachable" if cluster.settings.get("consensus") == "etcd" else "raft-isolated"
        await_findings(cluster, {(primary, finding)})
        status = cluster.json("status")
        assert (status["status"], status["leader"] in replicas) == ("degraded", True)


@pytest.mark.keeps_cluster
def test_the_watchdog_kills_a_hung_patroni_although_its_rest_api_responds(cluster):
    """The requests of `status --watch` make Patroni read the store, which must not count as a renewal."""
    primary = cluster.leader()
    start_time = "docker inspect -f '{{.State.StartedAt}}' patroni"
    started = cluster.sh(primary, start_time)
    with checking_for_two_primaries(cluster), killed_on_exit(cluster.start("status", "--watch")):
        cluster.sh(primary, STOP_THE_LOOP)
        assert cluster.rest(primary)["role"] == "primary"
        cluster.until(lambda: cluster.sh(primary, start_time) != started, 3 * TTL, "the container restarts")
    log = cluster.sh(primary, "docker logs patroni 2>&1")
    overdue = re.findall(r"watchdog: Patroni has not renewed the leader lock for ([\d.]+) s", log)[-1]
    assert TTL / 2 <= float(overdue) < TTL


@pytest.mark.keeps_cluster
def test_a_hung_patroni_that_is_told_to_stop_leaves_no_postgresql_running(cluster):
    """Patroni's shutdown guard stops a replica cleanly. On the primary, the watchdog must still act in time."""
    primary, replica, _ = primary_and_replicas(cluster)
    with checking_for_two_primaries(cluster):
        for host in (replica, primary):
            cluster.sh(host, STOP_THE_LOOP)
            log = f"docker logs --since {cluster.sh(host, 'date +%s').strip()} patroni 2>&1"
            cluster.sh(host, "docker kill --signal TERM patroni")
            cluster.until(lambda: not cluster.sh(host, "pgrep -x postgres || true"), TTL + 5, "the stop")  # noqa: B023
            if host == replica:
                assert "database system is shut down" in cluster.sh(host, log)
            cluster.sh(host, "docker restart patroni")
            cluster.await_streaming(90)


@pytest.mark.keeps_cluster
def test_idle_rest_connections_cause_no_failover(cluster):
    primary, started = cluster.leader(), cluster.started()
    with writing(cluster) as load, ExitStack() as stack:
        for kind in KINDS:
            stack.enter_context(silent([(cluster.addresses[primary], REST)], kind, 100, TTL + 5))
    assert (load.seen().errors, cluster.leader(), cluster.started()) == ((), primary, started)


@pytest.mark.layout("etcd")
@pytest.mark.keeps_cluster
def test_failsafe_mode_keeps_the_primary_only_while_it_reaches_all_nodes(cluster):
    primary, *replicas = primary_and_replicas(cluster)
    started = cluster.started()
    with checking_for_two_primaries(cluster) as load:
        cluster.everywhere(NO_QUORUM, DB)
        # Patroni reports the mode only after a whole cycle has failed, and the current one may have renewed the lock
        cluster.until(lambda: cluster.rest(primary).get("failsafe_mode_is_active"), 3 * TTL, "failsafe mode")
        load.keep_writing_for(TTL)
        assert cluster.rest(primary)["failsafe_mode_is_active"]
        assert (load.seen().errors, cluster.started()) == ((), started)

        partition(cluster, primary, replicas)
        cluster.everywhere("iptables -F", replicas)
        await_promotion(cluster, replicas)


@pytest.mark.layout("etcd")
@pytest.mark.keeps_cluster
def test_failsafe_mode_begins_before_the_watchdog_fences_the_primary(cluster):
    """An unpatched Patroni waits longest if every etcd member hangs, and does not even list the others."""
    primary, started = cluster.leader(), cluster.started()

    def in_failsafe_mode():
        return cluster.rest(primary).get("failsafe_mode_is_active")

    def has_recorded_both_standbys():
        """The primary is fenced if etcd hangs while Patroni writes this list (docs/etcd.md)."""
        members = cluster.rest(primary, "/cluster")["members"]
        return [each["role"] for each in members].count("quorum_standby") == 2

    with no_client_errors(cluster) as load:
        for _ in range(3):
            cluster.until(has_recorded_both_standbys, 3 * TTL, "the list of synchronous standbys")
            cluster.everywhere("pkill -STOP -x etcd", DB)
            print(f"failsafe mode after {cluster.until(in_failsafe_mode, 3 * TTL, 'failsafe mode'):.1f} s")
            load.keep_writing_for(TTL / 2)
            cluster.everywhere("pkill -CONT -x etcd", DB)
            cluster.until(lambda: not in_failsafe_mode(), 3 * TTL, "a renewal of the lock")
            cluster.await_streaming(90)
    assert (cluster.leader(), cluster.started()) == (primary, started)


@pytest.mark.layout("etcd")
@pytest.mark.keeps_cluster
def test_a_primary_in_failsafe_mode_is_replaced_only_after_it_is_fenced(cluster):
    """The replicas have a quorum and no leader lock, and cannot query the primary. It still reaches them."""
    primary, *replicas = primary_and_replicas(cluster)
    no_requests = cut(f"INPUT -s {addresses(cluster, replicas)} -p tcp --dport {REST}")
    with checking_for_two_primaries(cluster) as load:
        cluster.sh(primary, f"{NO_QUORUM}; {no_requests}")
        load.keep_writing_for(TTL + 5)
        assert cluster.leader() == primary

        cluster.everywhere("pkill -KILL -x patroni", replicas)  # they restart, and have forgotten the primary
        time.sleep(TTL + 5)  # time for a promotion that must not happen

        cluster.sh(primary, "pkill -STOP -x patroni")
        await_promotion(cluster, replicas)
        load.keep_writing_for(2)
        cluster.sh(primary, "pkill -CONT -x patroni; true")
