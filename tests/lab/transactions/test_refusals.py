"""A transaction that does not end refuses planned work before any restart, and the printed command gets through."""

import pytest
from tests.lab.planned_work import RESTARTS
from tests.lab.planned_work_checks import assert_nothing_restarts_until_cut, assert_refused_and_then_cut
from tests.lab.traffic import mixed_traffic

from kbpg.drills.workloads.impact import Impact


@pytest.mark.parametrize("work", [each.param for each in RESTARTS])
def test_nothing_restarts_until_the_printed_command_is_run(cluster, work):
    assert_nothing_restarts_until_cut(cluster, work)


@pytest.mark.keeps_cluster
def test_job_workers_are_not_cut_with_the_long_transaction(cluster):
    with mixed_traffic(cluster) as traffic:
        assert_refused_and_then_cut(cluster, "kbpg switchover")
        traffic.check(Impact.SESSIONS)
