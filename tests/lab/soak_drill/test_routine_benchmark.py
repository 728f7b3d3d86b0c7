"""The counts of bench/routine.py notice what they claim to."""

from random import Random

import pytest
from tests.lab.faults import pooler, psql
from tests.lab.traffic import running_traffic

from kbpg.drills.workload import TABLE
from kbpg.drills.workloads.mixed import Mix
from kbpg.inventory.types import DRILL_DATABASE
from routine import measure, read_primary
from routine_operations import Operation, Outcome, checkpoint

pytestmark = pytest.mark.layout("backup")


def do_harm(lab, random):
    primary = lab.leader()
    psql(lab, primary, f"delete from public.{TABLE} where client = 1 and n < 3", DRILL_DATABASE)  # noqa: S608
    pooler(lab, lab.proxies[0], f"kill {DRILL_DATABASE}")
    pooler(lab, lab.proxies[0], f"resume {DRILL_DATABASE}")
    lab.json("switchover")
    lab.sh(lab.proxies[1], "docker stop haproxy; (sleep 15; docker start haproxy) > /dev/null 2>&1 &")
    return Outcome()


def test_only_a_harmful_operation_is_counted(cluster):
    random = Random(1)  # noqa: S311
    with running_traffic(cluster, Mix(hold=(0.1, 0.2))) as traffic:
        primary = read_primary(cluster)
        harmless, primary = measure(cluster, traffic, Operation("checkpoint", checkpoint), random, primary)
        harmful, _ = measure(cluster, traffic, Operation("harm", do_harm), random, primary)
        (mismatch,) = traffic.row_mismatches()
    assert harmless.incidents == []
    assert harmful.failures == []
    assert {"request", "listener"} <= {text.split()[0] for text in harmful.client_errors}
    assert harmful.primary_changes
    assert harmful.false_alarms
    assert mismatch.startswith("lost rows: 2,")
