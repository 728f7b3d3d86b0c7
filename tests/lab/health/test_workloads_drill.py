"""One round of `kbpg drill workloads`."""

import json

import pytest

from kbpg.drills.workloads.catalogue import JOBS

pytestmark = pytest.mark.keeps_cluster


def test_heavy_work_disconnects_no_client(cluster):
    ran = cluster.kbpg("drill", "workloads", "--minutes", "0.1", "--json")

    assert ran.code == 0, ran.output
    result = json.loads(ran.out)
    finished = {
        (each["name"], each["route"])
        for each in result["workloads"]
        if each["completed"] or each["recovery_conflicts"]
    }
    others = {("dump-restore", "direct"), ("writers", "pooled"), ("writers", "direct")}
    assert finished == {(job.name, job.kind) for job in JOBS} | others, result["skipped"]
    assert result["acknowledged"] > 0
    databases = "select count(*) from pg_database where datname = 'kbpg_drill'"
    assert cluster.one(cluster.proxies[0], 5432, databases) == 0
    assert not (cluster.directory / ".kbpg" / "drill.json").exists()
