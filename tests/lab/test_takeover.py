"""A cluster that the previous release installed is taken over while clients write."""

from __future__ import annotations

import pytest
from tests.lab.conftest import PROXIES, install_earlier_version
from tests.lab.layouts import empty_hosts, writing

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
