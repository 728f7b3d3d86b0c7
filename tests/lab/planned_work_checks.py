"""What every kind of planned work must do under short transactions, and under one that never ends."""

from contextlib import ExitStack

from tests.lab.hints import Terminal
from tests.lab.load import writing
from tests.lab.planned_work import CUT_COMMAND, long_transaction, service_starts
from tests.lab.traffic import WAIT_MARGIN, mixed_traffic

from kbpg.drills.workloads.impact import Impact


def assert_completes_without_errors(cluster, work, speed_limit):
    """The drill database stays unless the next test reuses the cluster: an unfinished upgrade still replicates it."""
    terminal = Terminal(cluster)
    with ExitStack() as stack, mixed_traffic(cluster, drop_database=work.keeps_cluster) as traffic:
        terminal.run(work.command_line(cluster, stack))
        seen = traffic.check(Impact.SESSIONS, work.reconnecting)
    assert "terminating" not in terminal.output
    if not work.reconnecting:
        speed_limit(seen.longest_wait, seen.longest_transaction + WAIT_MARGIN)


def assert_refused_and_then_cut(lab, command, refusal_code=1):
    terminal = Terminal(lab)
    before = service_starts(lab)
    with long_transaction(lab) as pid:
        terminal.run(command, code=refusal_code)
        assert f"pid {pid} (kb_app in keybuzz, nightly-job; idle in transaction" in terminal.output
        assert service_starts(lab) == before

        terminal.follow(CUT_COMMAND)
        assert f"pid {pid} " in terminal.output.partition("terminating")[2]


def assert_nothing_restarts_until_cut(cluster, work):
    """The lower limit only makes each refusal come sooner."""
    cluster.set("pgbouncer", transaction_wait=3)
    proxies = [name for name in cluster.proxies if name not in work.reconnecting]
    with ExitStack() as stack, writing(cluster, proxies) as load:
        assert_refused_and_then_cut(cluster, work.command_line(cluster, stack), work.refusal_code)
    assert not load.seen().errors
    cluster.edited(cluster.inventory, lambda settings: settings["pgbouncer"].pop("transaction_wait"))
