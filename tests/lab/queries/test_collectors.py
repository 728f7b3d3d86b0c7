"""The collectors of the query history, from enabling them to removing them."""

import subprocess

from tests.lab.faults import psql
from tests.lab.harness import DB, PROXIES

from kbpg.capabilities.history.collector import CollectorClient
from kbpg.capabilities.history.events import primary_changes
from kbpg.capabilities.history.reader import History
from kbpg.drills.lab.docker import PREFIX
from kbpg.engine.transport.host import Output
from kbpg.on_host.history.messages import StatementFilter
from kbpg.on_host.history.model import TimeRange
from kbpg.services.layout import QUERY_HISTORY

ALWAYS = TimeRange(0, 1 << 40)
CALLS = 3


class LabHost:
    def __init__(self, name):
        self.name = name

    def run(self, argv, *, stdin, timeout, check):
        command = ["docker", "exec", "-i", PREFIX + self.name, *argv]
        done = subprocess.run(command, input=stdin, capture_output=True, timeout=timeout, check=check)
        return Output(done.returncode, done.stdout.decode(), done.stderr.decode())


def read_history():
    return History(list(DB), {name: CollectorClient(LabHost(name)) for name in DB})


def recorded_sleeps():
    totals = read_history().statements(ALWAYS, StatementFilter(database="keybuzz"))
    return {total.node: total.usage.calls for total in totals if "pg_sleep" in (total.statement.text or "")}


def test_history_outlives_its_collector(cluster):
    before = cluster.started()
    cluster.edit(query_history={})
    cluster.apply()
    assert cluster.started().items() > before.items()
    assert cluster.json("plan")["changes"] == []

    primary = cluster.leader()
    for _ in range(CALLS):
        cluster.one(PROXIES[0], 6432, "select pg_sleep(1) /* hunter2 */")
    cluster.everywhere(f"docker restart {QUERY_HISTORY}", DB)  # which stores the current minute
    assert recorded_sleeps() == {primary: CALLS}
    cluster.everywhere("! grep -r hunter2 /opt/keybuzz/query-history/data", DB)

    live = "select count(*) from pg_stat_statements where query like 'select pg_sleep%'"
    assert psql(cluster, primary, live) != "0"
    cluster.json("queries", "reset")
    assert psql(cluster, primary, live) == "0"

    cluster.sh(primary, f"docker kill {QUERY_HISTORY}")
    assert list(read_history().unavailable) == [primary]
    assert recorded_sleeps() == {primary: CALLS}
    assert cluster.findings()["history-container"]["host"] == primary
    cluster.json("step", "09", "--host", primary)

    successor = cluster.json("switchover")["leader"]
    cluster.await_streaming(120)
    psql(cluster, successor, "revoke pg_monitor from kbpg_metrics")
    cluster.until(lambda: "history-not-recorded" in cluster.findings(), 180, "the finding", interval=10)
    [change] = primary_changes(read_history())
    assert change.text == f"{successor} replaced {primary} as the primary"
    cluster.apply()
    cluster.until(lambda: "history-not-recorded" not in cluster.findings(), 120, "recording", interval=5)

    cluster.unset("query_history")
    cluster.apply()
    cluster.everywhere(f"test ! -e /opt/keybuzz/query-history && ! docker inspect {QUERY_HISTORY}", DB)
    assert psql(cluster, successor, "select count(*) from pg_roles where rolname = 'kbpg_metrics'") == "0"
