"""Moves complete while job workers keep transactions of up to 12 s open, and no instant is quiet."""

import pytest
from tests.lab.planned_work import MOVES
from tests.lab.planned_work_checks import assert_completes_without_errors


@pytest.mark.parametrize("work", [each.param for each in MOVES])
def test_it_completes_without_an_error_for_pooled_clients(cluster, work, speed_limit):
    assert_completes_without_errors(cluster, work, speed_limit)
