"""Planned work completes while job workers keep transactions of up to 12 s open, and no instant is quiet."""

from contextlib import ExitStack

import pytest
from tests.lab.hints import Terminal
from tests.lab.planned_work import PLANNED_WORK, long_transaction
from tests.lab.traffic import WAIT_MARGIN, mixed_traffic

from kbpg.drills.soak.ledger import format_timestamp
from kbpg.drills.workloads.impact import Impact


@pytest.mark.parametrize("work", [each.param for each in PLANNED_WORK])
def test_it_completes_without_an_error_for_pooled_clients(cluster, work, speed_limit):
    terminal = Terminal(cluster)
    with ExitStack() as stack, mixed_traffic(cluster) as traffic:
        terminal.run(work.command_line(cluster, stack))
        seen = traffic.check(Impact.SESSIONS, work.reconnecting)
    assert "terminating" not in terminal.output
    if not work.reconnecting:
        speed_limit(seen.longest_wait, seen.longest_transaction + WAIT_MARGIN)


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
