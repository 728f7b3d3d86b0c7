"""A transaction that does not end refuses planned work before any restart, and the printed command gets through."""

from contextlib import ExitStack

import pytest
from tests.lab.hints import Terminal
from tests.lab.planned_work import PLANNED_WORK, long_transaction, service_starts
from tests.lab.traffic import mixed_traffic

from kbpg.drills.workloads.impact import Impact

CUT_COMMAND = r"kbpg [^\n;]*--cut-transactions"


@pytest.mark.parametrize("work", [each.param for each in PLANNED_WORK])
def test_nothing_restarts_until_the_printed_command_cuts_only_that_transaction(cluster, work):
    terminal = Terminal(cluster)
    with ExitStack() as stack, mixed_traffic(cluster) as traffic:
        command = work.command_line(cluster, stack)
        traffic.check(Impact.SESSIONS)
        before = service_starts(cluster)
        with long_transaction(cluster) as pid:
            terminal.run(command, code=work.refusal_code)
            assert f"pid {pid} (kb_app in keybuzz, nightly-job; idle in transaction" in terminal.output
            assert service_starts(cluster) == before
            traffic.check(Impact.NONE)

            terminal.follow(CUT_COMMAND)
            assert f"pid {pid} " in terminal.output.partition("terminating")[2]
        traffic.check(Impact.SESSIONS, work.reconnecting)
