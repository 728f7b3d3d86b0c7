"""Whether PostgreSQL's messages reach Docker's log file."""

import json
import os
import subprocess
import time
from datetime import UTC, datetime

import pytest
from tests.fakes.small_cluster import context, knowing

from kbpg.cluster.assessment.log_promise import LogTailFact, verify_log
from kbpg.engine.gather import _result_or_not_known
from kbpg.engine.transport.host import Output
from kbpg.on_host.node.log_marker import STAMP

pytestmark = pytest.mark.external

MARKER = "LOG:  kbpg log marker"
PATRONI = 'INFO: no action. I am "db-1"'
LOST = [(-60, MARKER), (1, PATRONI)]


@pytest.fixture
def verify(tmp_path):
    def verify(lines, age=10, inventory=""):
        """Each line has its time in seconds after the stamp."""
        marked_at = time.time() - (age or 0)
        if age is not None:
            stamp = tmp_path / STAMP.relative_to("/")
            stamp.parent.mkdir(parents=True)
            stamp.touch()
            os.utime(stamp, (marked_at, marked_at))
        with (tmp_path / "log").open("w") as log:
            for offset, text in lines:
                at = f"{datetime.fromtimestamp(marked_at + offset, UTC):%Y-%m-%dT%H:%M:%S.%f}123Z"
                print(json.dumps({"log": f"{text}\n", "stream": "stderr", "time": at}), file=log)
        fact = LogTailFact()
        printed = subprocess.check_output(
            ["sh", "-c", f"root=. log=log; {fact.shortcut}"], cwd=tmp_path, text=True
        )
        result = _result_or_not_known(lambda: fact.parse(Output(0, printed)))
        return verify_log(context(inventory), knowing({"db-1": {fact.key: result}}, "db-1"), "db-1").outcome

    return verify


@pytest.mark.parametrize(
    ("lines", "outcome"),
    [
        ([(-1, PATRONI), (0.01, MARKER), (1, PATRONI)], "ok"),
        ([(0.01, MARKER), *[(2, "LOG:  busy")] * 5000], "ok"),
        (LOST, "failed"),
        ([(-60, PATRONI)], "failed"),
        pytest.param([(1, PATRONI)], "unknown", id="rotated"),
        ([], "unknown"),
    ],
)
def test_outcomes(verify, lines, outcome):
    assert verify(lines) == outcome


@pytest.mark.parametrize("age", [None, 1000, -1000])
def test_without_a_recent_marker_nothing_is_known(verify, age):
    assert verify(LOST, age) == "unknown"


def test_an_inventory_that_sends_the_log_elsewhere_does_not_degrade_the_cluster(verify):
    assert verify(LOST, inventory="postgresql: {parameters: {logging_collector: on}}\n") == "unknown"
