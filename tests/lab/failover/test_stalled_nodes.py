"""A node that hangs is replaced, by itself or on request. tests/lab/benchmarks has what must not cause that."""

import json
import re

import pytest
from tests.lab import stalls
from tests.lab.every_node import writing_directly
from tests.lab.faults import await_promotion, primary_and_replicas, undone
from tests.lab.harness import PROXIES
from tests.lab.load import no_client_errors, writing


@pytest.mark.keeps_cluster
def test_a_primary_whose_disk_hangs_fences_itself(cluster):
    primary, *replicas = primary_and_replicas(cluster)
    with writing(cluster), writing_directly(cluster):
        with stalls.hung_disk(cluster, primary):
            cluster.until(lambda: cluster.rest(primary)["kbpg"]["stall"], 20, "the stall is noticed")
            assert "has not completed a write" in json.loads(cluster.kbpg("status", "--json").out)["summary"]
            assert "kbpg failover fence" in cluster.kbpg("switchover").output
            await_promotion(cluster, replicas)
            assert stalls.await_first_finding(cluster, "node-stalled")["host"] == primary
        cluster.await_streaming(90)
    stalls.forget_fencings(cluster)


def test_an_operator_fences_a_hung_postmaster_of_a_paused_cluster(cluster):
    primary = cluster.leader()
    cluster.json("pause")
    with writing(cluster), writing_directly(cluster), stalls.hung_postmaster(cluster, primary):
        cluster.until(lambda: cluster.rest(primary)["kbpg"]["no_failover"], 30, "the stall is noticed")
        found = stalls.await_first_finding(cluster, "primary-stalled")
        assert found["evidence"] == ["no automatic failover: Patroni is paused"]
        stalls.run_as_printed(found)
        assert cluster.leader() != primary
        cluster.json("resume")
        cluster.await_streaming(90)


@pytest.mark.keeps_cluster
def test_sessions_outlast_health_checks_that_get_no_answer(cluster):
    rule = f"INPUT -s {cluster.addresses[PROXIES[0]]} -p tcp --dport 8008 -m length --length 100: -j DROP"
    statistics = f"curl -s {cluster.curl(PROXIES[0], 8404, '/;csv')}"
    primary = cluster.leader()
    with no_client_errors(cluster) as load, cluster.connect(PROXIES[0], 5432) as direct:
        load.keep_writing_for(1)
        with undone(cluster, primary, f"iptables -A {rule}", "iptables -F"):
            load.keep_writing_for(15)
            assert not re.search(
                f"^primary,{primary},.*,L7OK,", cluster.sh(PROXIES[0], statistics), re.MULTILINE
            )
            assert direct.execute("select 1").fetchone() == (1,)
