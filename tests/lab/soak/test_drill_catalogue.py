"""Every drill that `kbpg drill` lists, on a cluster that supports them all."""

import json

import pytest
from tests.lab.snapshots import BACKUP

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.drills.catalogue import all_drills


@pytest.mark.timeout(3600)
def test_every_drill_passes_and_leaves_a_healthy_cluster(bare, tmp_path):
    bare.edit(consensus="raft", backup=BACKUP)
    bare.use_virtual_ip()
    bare.apply()

    ran = bare.kbpg("drill", "all", "--report", str(tmp_path), timeout=3000)

    print(ran.output)
    assert ran.code == 0
    drills = json.loads((tmp_path / "drill.json").read_text())["drills"]
    assert [each["name"] for each in drills] == [each.name for each in all_drills(CAPABILITIES)]
    assert {each["figures"]["lost"] for each in drills} == {0}
    bare.assert_healthy()
