"""Planned work completes while job workers keep transactions of up to 12 s open, and no instant is quiet."""

import pytest
from tests.lab.hints import Terminal
from tests.lab.planned_work import RESTARTS, long_transaction
from tests.lab.planned_work_checks import assert_completes_without_errors
from tests.lab.traffic import mixed_traffic

from kbpg.drills.soak.ledger import format_timestamp


@pytest.mark.parametrize("work", [each.param for each in RESTARTS if each.keeps_cluster])
def test_it_completes_without_an_error_for_pooled_clients(cluster, work, speed_limit):
    assert_completes_without_errors(cluster, work, speed_limit)


@pytest.mark.layout("backup")
def test_a_restore_waits_for_no_transaction(cluster):
    terminal = Terminal(cluster)
    with mixed_traffic(cluster) as traffic, long_transaction(cluster) as pid:
        target = traffic.server_time()
        with traffic.restoring(target):
            terminal.run(f"kbpg --yes restore --to '{format_timestamp(target)}'")
        print(traffic.observe())
    assert "these transactions may be cut" in terminal.output
    assert f"pid {pid} " in terminal.output
