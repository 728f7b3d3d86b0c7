"""A transaction that does not end refuses a move before any restart, and the printed command gets through."""

import pytest
from tests.lab.planned_work import MOVES, Work, new_version
from tests.lab.planned_work_checks import assert_nothing_restarts_until_cut


def prepare_first(lab, stack):
    version = new_version(lab, stack)
    lab.json("upgrade", "prepare", *version.split())
    return version


CUTOVER = Work("upgrade-cutover", "upgrade", prepare_first, layout="backup")


@pytest.mark.parametrize("work", [each.param for each in (*MOVES, CUTOVER)])
def test_nothing_restarts_until_the_printed_command_is_run(cluster, work):
    assert_nothing_restarts_until_cut(cluster, work)
