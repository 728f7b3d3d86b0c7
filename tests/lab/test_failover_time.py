"""With the preset of new inventories, a failed primary is replaced in 12 seconds, as kbpg predicts."""

from __future__ import annotations

import json
from pathlib import Path
from statistics import median
from typing import Any

import pytest
from tests.lab.conftest import Lab

pytestmark = [pytest.mark.lab, pytest.mark.benchmark, pytest.mark.timeout(1200)]

RUNS = 5
GOAL = 12.5
"""The median time without an acknowledged write, in seconds."""
NEAR = 1.0
"""Seconds by which that may differ from the prediction."""


@pytest.mark.parametrize("name", ["leader-poweroff", "leader-partition"])
def test_unreachable_primary_is_replaced_in_the_predicted_time(
    converged: Lab, instant: Path, name: str
) -> None:
    drills = drilled(converged, instant, name)
    waits = [drill["figures"]["pooled"]["rto"] for drill in drills]
    usual = drills[0]["predicted"]["usual"]
    print(f"\n{name}: {waits}, median {median(waits)}, {usual} predicted")
    assert median(waits) <= GOAL
    assert median(waits) == pytest.approx(usual, abs=NEAR)


def test_primary_lost_during_a_bulk_load_is_replaced_in_the_predicted_time(
    converged: Lab, instant: Path
) -> None:
    drills = drilled(converged, instant, "load-poweroff")
    times = []
    for drill in drills:
        at = {event["kind"]: event["at"] for event in drill["events"]}
        times.append(round(at["promoted"] - drill["fault_at"], 2))
    print(f"\nload-poweroff: another node leads after {times}")
    assert max(times) <= drills[0]["predicted"]["high"]


def drilled(lab: Lab, inventory: Path, name: str) -> list[dict[str, Any]]:
    """Run a drill `RUNS` times, and assert that no acknowledged row is lost."""
    lab.await_streaming(60)
    ran = lab.kbpg("drill", name, "--times", str(RUNS), "--json", inventory=inventory, timeout=1100)
    assert ran.code == 0, ran.output
    found = json.loads(ran.out)["drills"]
    assert [(each["figures"]["lost"], each["figures"]["duplicated"]) for each in found] == [(0, 0)] * RUNS
    return list(found)
