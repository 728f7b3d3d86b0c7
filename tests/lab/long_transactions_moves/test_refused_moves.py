"""A transaction that does not end refuses a move before any restart, and the printed command gets through."""

import pytest
from tests.lab.planned_work import MOVES
from tests.lab.planned_work_checks import assert_nothing_restarts_until_cut


@pytest.mark.parametrize("work", [each.param for each in MOVES])
def test_nothing_restarts_until_the_printed_command_is_run(cluster, work):
    assert_nothing_restarts_until_cut(cluster, work)
