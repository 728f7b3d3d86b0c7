"""Raft: a rebuild after the permanent loss of the quorum, and a removed member that returns."""

import pytest
from tests.lab.every_node import writing_directly
from tests.lab.faults import add_stale_raft_member, await_log, primary_and_replicas
from tests.lab.harness import PROXIES
from tests.lab.layouts import power

pytestmark = pytest.mark.layout("raft")


def test_a_killed_rebuild_is_finished_by_the_next_run(cluster):
    """Three stale members outvote the real ones, while the primary keeps serving in failsafe mode."""
    cluster.set("cluster", failsafe_mode=True)
    cluster.apply()
    primary = cluster.leader()
    with writing_directly(cluster) as await_writes:
        for port in (7001, 7002, 7003):
            add_stale_raft_member(cluster, primary, port)
        cluster.until(lambda: cluster.rest(primary).get("failsafe_mode_is_active"), 60, "failsafe mode")
        await_writes()
        cluster.interrupt("raft-rebuild.start-first", "consensus", "rebuild", "--yes")
        assert cluster.findings()["raft-rebuild-unfinished"]["remedy"].endswith("consensus rebuild")
        assert cluster.kbpg("apply-all").code == 1
        assert cluster.json("consensus", "rebuild")["healthy"]
    cluster.assert_healthy()


def test_a_removed_host_that_returns_does_not_join(cluster):
    primary, removed, _ = primary_and_replicas(cluster)
    power("kill", removed)
    cluster.list_hosts([primary], PROXIES)
    cluster.json("apply-all")
    power("start", removed)
    await_log(cluster, removed, "not joining")
    assert [each["name"] for each in cluster.rest(primary, "/cluster")["members"]] == [primary]
    assert cluster.json("consensus", "status")["healthy"]
