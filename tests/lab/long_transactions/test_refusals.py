"""A transaction that does not end refuses planned work before any restart, and the printed command gets through."""

from contextlib import ExitStack

import pytest
from tests.lab.hints import Terminal
from tests.lab.load import writing
from tests.lab.planned_work import CUT_COMMAND, PLANNED_WORK, long_transaction, service_starts
from tests.lab.traffic import mixed_traffic

from kbpg.drills.workloads.impact import Impact


def assert_refused_and_then_cut(lab, command, refusal_code=1):
    terminal = Terminal(lab)
    before = service_starts(lab)
    with long_transaction(lab) as pid:
        terminal.run(command, code=refusal_code)
        assert f"pid {pid} (kb_app in keybuzz, nightly-job; idle in transaction" in terminal.output
        assert service_starts(lab) == before

        terminal.follow(CUT_COMMAND)
        assert f"pid {pid} " in terminal.output.partition("terminating")[2]


@pytest.mark.parametrize("work", [each.param for each in PLANNED_WORK])
def test_nothing_restarts_until_the_printed_command_is_run(cluster, work):
    """The lower limit only makes each refusal come sooner."""
    cluster.set("pgbouncer", transaction_wait=3)
    proxies = [name for name in cluster.proxies if name not in work.reconnecting]
    with ExitStack() as stack, writing(cluster, proxies) as load:
        assert_refused_and_then_cut(cluster, work.command_line(cluster, stack), work.refusal_code)
    assert not load.seen().errors
    cluster.edited(cluster.inventory, lambda settings: settings["pgbouncer"].pop("transaction_wait"))


@pytest.mark.keeps_cluster
def test_job_workers_are_not_cut_with_the_long_transaction(cluster):
    with mixed_traffic(cluster) as traffic:
        assert_refused_and_then_cut(cluster, "kbpg switchover")
        traffic.check(Impact.SESSIONS)
