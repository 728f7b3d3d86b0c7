"""A running cluster moves from Raft to etcd and back, although kbpg is killed and a host is lost."""

import re

import pytest
from tests.lab.faults import await_promotion, primary_and_replicas
from tests.lab.harness import DB
from tests.lab.layouts import power
from tests.lab.load import writing

from kbpg.services.layout import RAFT_VOTER


@pytest.mark.layout("raft")
def test_interrupted_migrations(cluster):
    """The image for etcd has none of Raft's patches, but the voter that stands in for a node needs them."""
    cluster.set("build", patch_patroni="auto")
    cluster.edit(failover="fast")
    cluster.apply()
    with writing(cluster) as load:
        interrupt_migration(cluster, "etcd", "start-node:2")
        patches = cluster.everywhere(f"docker exec {RAFT_VOTER} ls /usr/local/share/kbpg; true", DB)
        (of_first_node,) = filter(None, patches.values())  # the second node's voter has not started yet
        assert "raft-resent-entries.patch" in of_first_node
        assert "consensus-migration" in cluster.findings()
        finish_migration(cluster, "etcd")
        assert load.seen().errors == ()

        interrupt_migration(cluster, "raft", "next-node:3")
        continue_without_the_primary(cluster, load)
        finish_migration(cluster, "raft")


def interrupt_migration(cluster, store, phase):
    cluster.edit(consensus=store)
    cluster.interrupt(f"consensus-migration.{phase}", "apply-all", "--yes")


def continue_without_the_primary(cluster, load):
    """Only the primary is still on the old store. The failover does not need kbpg."""
    primary, *replicas = primary_and_replicas(cluster)
    power("kill", primary)
    refused = cluster.kbpg("apply-all", "--yes")
    limit = re.search(r"--host (\S+)", refused.err)
    assert limit, refused.output
    await_promotion(cluster, replicas)
    cluster.json("apply-all", "--host", limit[1])
    load.keep_writing_for(0)
    assert [each["name"] for each in cluster.rest(replicas[0], "/cluster")["members"]] == replicas
    power("start", primary)
    cluster.until(lambda: cluster.kbpg("plan").code == 3, 90, "the host is back")


def finish_migration(cluster, store):
    cluster.apply()
    members = cluster.json("consensus", "status")
    assert (members["store"], members["healthy"]) == (store, True)
    for host in DB:
        assert cluster.containers(host) == ({"patroni", "etcd"} if store == "etcd" else {"patroni"})
