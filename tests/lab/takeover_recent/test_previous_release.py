"""A cluster of 0.8.0 gets Patroni 5 and strict mode under the mixed workload."""

import pytest
from tests.lab.releases import FORMAT_8, extract_release, running_with
from tests.lab.traffic import mixed_traffic

from kbpg.drills.workloads.impact import Impact


@pytest.mark.parametrize(
    "store", [pytest.param(each, marks=pytest.mark.layout(each)) for each in ("etcd", "raft")]
)
def test_plan_announces_both_and_pooled_clients_have_no_error(bare, tmp_path, store):
    extract_release(FORMAT_8, tmp_path)
    with running_with(tmp_path, bare, "apply-all") as process:
        assert process.wait(900) == 0
    assert bare.rest(bare.leader())["patroni"]["version"] == "4.1.6"
    assert "patroni-outdated" in bare.findings()

    plan = bare.kbpg("plan").output
    print(plan)
    assert "4.1.6 → 5.0.0" in plan
    assert "strict mode: with no replica left, commits wait" in plan
    with mixed_traffic(bare) as traffic:
        bare.apply()
        print(store, traffic.check(Impact.SESSIONS))

    assert {bare.rest(host)["patroni"]["version"] for host in bare.db} == {"5.0.0"}
    assert bare.rest(bare.leader(), "/config")["synchronous_mode_strict"]
    bare.assert_healthy()
