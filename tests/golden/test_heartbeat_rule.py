"""When the heartbeat fires, checked with `promtool test rules`."""

import json

import pytest
from tests.golden.containers import container, docker, server_image

from kbpg.capabilities.monitoring.heartbeat import ALERT, RECEIVER_NAME, RULE


def case(name, *, fires, failures="0x20", up="1x20", receiver="team", reason="other"):
    counter = f'alertmanager_notifications_failed_total{{receiver_name="{receiver}", reason="{reason}"}}'
    expected = [{"exp_annotations": RULE["annotations"]}] if fires else []
    return {
        "name": name,
        "interval": "1m",
        "input_series": [
            {"series": 'up{job="alertmanager"}', "values": up},
            {"series": counter, "values": failures},
        ],
        "alert_rule_test": [{"eval_time": "20m", "alertname": ALERT, "exp_alerts": expected}],
    }


CASES = [
    case("healthy", fires=True),
    case("failures are not known", fires=False, up="1x18 0 0"),
    case("a recent failure", fires=False, failures="0x11 1x8"),
    case("an old failure", fires=True, failures="0x8 1x11"),
    case("receivers were corrected", fires=True, failures="0x17 1 2 0"),
    case("its own failure", fires=True, failures="0+1x20", receiver=RECEIVER_NAME),
    case("a reload during a delivery", fires=True, failures="0x18 1 1", reason="contextCanceled"),
]
FILES = {
    "/rules/rules.yml": json.dumps({"groups": [{"name": "kb", "rules": [RULE]}]}),
    "/rules/tests.yml": json.dumps({"rule_files": ["rules.yml"], "tests": CASES}),
}


@pytest.mark.docker
def test_it_fires_only_while_alerts_can_be_delivered():
    command = ("promtool", "test", "rules", "/rules/tests.yml")
    with container(server_image(), command, FILES, "--tmpfs", "/tmp:mode=1777") as name:
        done = docker("start", "-a", name, deadline=500)
    assert done.returncode == 0, done.stdout + done.stderr
