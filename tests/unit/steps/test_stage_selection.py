"""Operations select stages by their id."""

from dataclasses import replace

import pytest
from tests.fakes.small_cluster import context

from kbpg.common.secret import Secret
from kbpg.engine.model import Stage
from kbpg.steps import all_steps
from kbpg.steps.selection import StageId, select_stages


def test_a_stage_that_only_has_the_same_title_is_not_selected():
    stages = [Stage("files", (), id=StageId.FILES), Stage("files", ())]
    assert select_stages(stages, [StageId.FILES]) == stages[:1]
    with pytest.raises(KeyError):
        select_stages(stages[1:], [StageId.FILES])


def test_every_id_belongs_to_a_stage_and_is_unique_within_its_step():
    cluster = context("consensus: etcd\nbackup: {repositories: [{type: host}]}\n")
    credentials = replace(cluster.credentials, external={"BACKUP_KEY": Secret("the-backup-key")})
    cluster = replace(cluster, credentials=credentials)
    found = set()
    for step in all_steps(cluster.capabilities):
        ids = [stage.id for stage in step.stages(cluster) if stage.id]
        assert len(ids) == len(set(ids))
        found.update(ids)
    assert found == set(StageId)
