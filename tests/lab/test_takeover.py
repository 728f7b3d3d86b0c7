"""A cluster that the previous release installed is taken over while clients write."""

from __future__ import annotations

import shlex
import subprocess
import sys

import pytest
from tests.lab.conftest import (
    DB,
    ENVIRONMENT,
    PROXIES,
    REST,
    install_earlier_version,
    killed_on_exit,
    without_protect,
)
from tests.lab.faults import psql
from tests.lab.layouts import empty_hosts, raise_etcd_term, writing

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(900)]

FORMAT_3 = "60160ab"
BACKUP = {"repositories": [{"type": "host"}], "restore_test_every": 0}


@pytest.mark.parametrize("sections", [{"backup": BACKUP}, {"consensus": "etcd"}], ids=["raft", "etcd"])
def test_takeover_costs_the_planned_switchover(lab, tmp_path, sections):
    with empty_hosts(lab, **sections) as cluster:
        install_earlier_version(cluster.inventory, tmp_path, commit=FORMAT_3)
        cluster.await_streaming(60)
        impacts = {each["impact"] for each in cluster.json("plan", code=3)["changes"]}
        assert impacts & {"switchover", "downtime"} == {"switchover"}
        with writing(cluster, PROXIES, 4) as load:
            ran = cluster.kbpg("apply-all", timeout=600)
            assert ran.code == 0, ran.output
        print(f"\n{load.result}; {ran.seconds:.0f} s")
        assert load.result.errors == ()
        cluster.assert_healthy()


def test_the_split_brain_that_it_creates_on_a_new_etcd_is_resolved(lab, tmp_path):
    """The primary with all the rows rejects the new etcd, so it does not notice the remedy's pause."""
    with empty_hosts(lab, consensus="etcd") as cluster:
        cluster.set("cluster", failsafe_mode=True)
        cluster.edited(cluster.inventory, without_protect)
        install_earlier_version(cluster.inventory, tmp_path, commit=FORMAT_3)
        cluster.await_streaming(60)
        primary, behind = DB[0], DB[2]
        raise_etcd_term(cluster)
        psql(cluster, primary, "create table split ()")
        cluster.sh(behind, "docker stop patroni")
        cluster.until(lambda: behind not in cluster.rest(primary, "/failsafe"), 30, "the replica has left")
        psql(cluster, primary, "insert into split default values;" * 200)
        cluster.everywhere("docker rm -f etcd; rm -rf /opt/keybuzz/postgres/etcd/data", DB)
        cluster.until(lambda: cluster.rest(primary).get("failsafe_mode_is_active"), 30, "failsafe mode")
        argv = [sys.executable, "-m", "kbpg", "-i", cluster.inventory, "apply-all"]
        with killed_on_exit(subprocess.Popen(argv, env={**ENVIRONMENT, "PYTHONPATH": str(tmp_path / "src")})):
            role = f"curl -s -m 3 {cluster.curl(behind, REST, '/patroni')}; true"
            cluster.until(lambda: '"role": "primary"' in cluster.sh(behind, role), 90, "a second primary")
        result = cluster.json(*shlex.split(cluster.findings()["two-leaders"]["remedy"])[3:])
        assert (result["leader"], list(result["kept"])) == (primary, [behind])
        cluster.await_streaming(60)
        assert {psql(cluster, name, "select count(*) from split") for name in DB} == {"200"}
