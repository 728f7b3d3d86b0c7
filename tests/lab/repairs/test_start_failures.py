"""A setting keeps a replica from starting, and the remedy that `diagnose` prints starts it."""

import pytest
from tests.lab.commands import run
from tests.lab.faults import await_findings, primary_and_replicas
from tests.lab.hints import Terminal

pytestmark = pytest.mark.keeps_cluster


def test_config_unset_removes_the_setting_although_the_cluster_is_unhealthy(cluster):
    primary, replica, _ = primary_and_replicas(cluster)
    cluster.set("postgresql", parameters={"huge_pages": "on"})
    cluster.sh(primary, "docker exec patroni patronictl edit-config -q --force -p huge_pages=\\'on\\'")
    cluster.until(lambda: cluster.rest(replica).get("pending_restart"), 30, "a pending restart")
    cluster.sh(replica, f"docker exec patroni patronictl restart keybuzz {replica} --force", check=False)
    remedy = await_findings(cluster, {(replica, "postgres-down")})[replica, "postgres-down"]["remedy"]
    assert remedy.endswith("config unset huge_pages")

    before = cluster.inventory.read_text()
    run(cluster, "config", "set", "work_mem=9MB", "--yes", code=1)
    assert cluster.inventory.read_text() == before
    assert "9MB" not in str(cluster.rest(primary, "/config"))

    Terminal(cluster).run(f"{remedy} --yes")

    assert "huge_pages" not in cluster.inventory.read_text()
    cluster.assert_healthy()
