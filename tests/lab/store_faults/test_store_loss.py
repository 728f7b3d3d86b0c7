"""The consensus store loses its data while one replica is behind. kbpg's remedies must lose no row."""

import re
import shlex

import pytest
from tests.lab.every_node import writing_directly
from tests.lab.faults import await_findings, await_log, primary_and_replicas, role
from tests.lab.faults_patroni import await_synchronous_standbys
from tests.lab.harness import DB, PROXIES
from tests.lab.layouts import raise_etcd_term

ERASE_RAFT = "rm -rf /opt/keybuzz/postgres/raft/*"
ERASE_ETCD = "docker rm -f etcd; rm -rf /opt/keybuzz/postgres/etcd/data"
DELETE_KEYS = "printf 'keybuzz\\nYes I am aware\\n' | docker exec -i patroni patronictl remove keybuzz"


def run_as_printed(cluster, command):
    words = shlex.split(command)[1:]
    ran = cluster.kbpg("--yes", *(words[2:] if words[0] == "-i" else words))
    assert ran.code == 0, ran.output


def follow_remedy(cluster):
    lost = ("cluster", "consensus-lost")
    run_as_printed(cluster, await_findings(cluster, {lost})[lost]["remedy"])
    cluster.await_streaming(60)


def is_demoted_or_fenced(cluster, host, since):
    log = cluster.sh(host, f"docker logs --since {since} patroni 2>&1")
    return role(cluster, host) == "replica" or "watchdog: Patroni has not renewed the leader lock" in log


@pytest.mark.layout("raft")
@pytest.mark.keeps_cluster
def test_the_only_remaining_raft_log_is_that_of_an_outdated_replica(cluster):
    primary, behind, replica = primary_and_replicas(cluster)
    with writing_directly(cluster) as await_writes:
        cluster.sh(behind, "docker stop patroni")
        await_writes()
        cluster.everywhere(f"docker kill patroni; {ERASE_RAFT}", (primary, replica))
        cluster.everywhere("docker start patroni", (behind, replica))
        await_log(cluster, replica, "the Raft log is lost")
        follow_remedy(cluster)
    assert cluster.leader() == primary


@pytest.mark.layout("raft")
def test_an_unreachable_or_unlisted_node_may_be_ahead(cluster):
    primary, behind, replica = primary_and_replicas(cluster)
    with writing_directly(cluster) as await_writes:
        cluster.sh(behind, "docker stop patroni")
        await_writes()
        cluster.everywhere("docker kill patroni", (primary, replica))
        cluster.everywhere(ERASE_RAFT, DB)
        cluster.list_hosts([behind], PROXIES)
        ran = cluster.kbpg("apply-all", "--yes")
        cluster.list_hosts(DB, PROXIES)
        assert (ran.code, "the inventory lacks the db host" in ran.err) == (1, True), ran.output
        cut = "iptables -{} INPUT -p tcp --dport 22 -j REJECT --reject-with tcp-reset"
        cluster.sh(primary, cut.format("I"))
        cluster.everywhere("docker start patroni", (behind, replica))
        ran = cluster.kbpg("apply-all", "--host", f"{behind},{replica}")
        assert (ran.code, f"{primary} may have commits" in ran.err) == (1, True), ran.output
        run_as_printed(cluster, re.search(r"kbpg (-i \S+ )?consensus rebuild --without \S+", ran.err)[0])
        await_writes()
        cluster.sh(primary, cut.format("D"))
        cluster.apply()
    assert cluster.leader() == replica


@pytest.mark.layout("etcd")
@pytest.mark.keeps_cluster
def test_a_primary_in_failsafe_mode_keeps_its_role_in_a_new_etcd(cluster):
    primary, behind, _ = primary_and_replicas(cluster)
    raise_etcd_term(cluster)
    with writing_directly(cluster) as await_writes:
        cluster.sh(behind, "docker stop patroni")
        cluster.until(lambda: behind not in cluster.rest(primary, "/failsafe"), 30, "the replica has left")
        cluster.everywhere(ERASE_ETCD, DB)
        cluster.until(lambda: cluster.rest(primary).get("failsafe_mode_is_active"), 30, "failsafe mode")
        await_writes()
        follow_remedy(cluster)
    assert cluster.leader() == primary


@pytest.mark.layout("etcd")
@pytest.mark.keeps_cluster
@pytest.mark.parametrize("restarted", [False, True])
def test_one_run_recovers_an_emptied_etcd_without_a_primary(cluster, restarted):
    """Running nodes remember the former etcd's keys. Failsafe mode needs the stopped replica.

    The primary demotes itself. If etcd fails in the middle of its HA loop, the watchdog may restart it first.
    """
    primary, behind, _ = primary_and_replicas(cluster)
    with writing_directly(cluster) as await_writes:
        cluster.sh(behind, "docker kill patroni")
        await_writes()
        erased_at = int(cluster.sh(primary, "date +%s"))
        cluster.everywhere(ERASE_ETCD, DB)
        cluster.until(lambda: is_demoted_or_fenced(cluster, primary, erased_at), 60, "demotion or fencing")
        if restarted:
            cluster.sh(primary, "docker kill patroni; docker start patroni")
        print(cluster.apply(timeout=100).seconds)
    assert cluster.leader() != behind


@pytest.mark.layout("etcd")
@pytest.mark.keeps_cluster
def test_deleted_keys_do_not_let_an_outdated_replica_take_over(cluster):
    primary, behind, replica = primary_and_replicas(cluster)
    with writing_directly(cluster) as await_writes:
        block = "iptables -{} OUTPUT -p tcp --dport 5432 ! -o lo -j REJECT --reject-with tcp-reset"
        cluster.sh(behind, block.format("I"))
        await_synchronous_standbys(cluster, primary, replica)
        await_writes()
        cluster.sh(replica, "docker stop patroni")
        cluster.sh(primary, "docker stop patroni")
        cluster.sh(behind, block.format("D"))
        cluster.sh(behind, DELETE_KEYS)
        await_log(cluster, behind, "consensus store is empty")
        follow_remedy(cluster)
    assert cluster.leader() == primary
