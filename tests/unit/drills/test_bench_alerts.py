"""The alert benchmark: deriving firing periods from Prometheus samples, and flagging wrong results."""

from subprocess import CompletedProcess
from typing import Any, cast

import pytest

import alerts
from alerts import drilled, fault, spells, table, wrong
from monitored import Monitored


def samples(*moments: float) -> list[list[Any]]:
    return [[moment, "1"] for moment in moments]


@pytest.mark.parametrize(
    ("moments", "found"),
    [
        ((1075, 1090, 1105), [(75, 120)]),
        ((1075, 1090, 1180, 1195), [(75, 105), (180, 210)]),
        ((1075, 1290), [(75, 90), (290, None)]),
        ((), []),
    ],
)
def test_alert_lasts_until_the_first_evaluation_without_it(
    moments: tuple[float, ...], found: list[tuple[float, float | None]]
) -> None:
    assert list(spells(samples(*moments), 1000, 1300)) == found


def result(drill: str, *alerts: dict[str, Any], problems: tuple[str, ...] = ()) -> dict[str, Any]:
    return {"drill": drill, "alerts": alerts, "errors": 3, "longest_wait": 11.8, "problems": problems}


HOST = {"alert": "HostDown", "on": "db-1", "after": 195, "until": 240}
WRITES = {"alert": "NoWrites", "on": "", "after": 75, "until": None}


def test_table_lists_alert_periods_and_problems() -> None:
    results = [
        result("all-hosts-reboot", WRITES, HOST),
        result("leader-poweroff", problems=("1 row lost",)),
        {"drill": "quiet, 5 min", "alerts": [], "problems": []},
    ]
    assert list(table(results))[2:] == [
        "| all-hosts-reboot | NoWrites 75–… s, HostDown db-1 195–240 s | 3 | 11.80 s |",
        "| leader-poweroff | none (**wrong**) | 3 | 11.80 s |",
        "| quiet, 5 min | none | – | – |",
        "leader-poweroff: 1 row lost",
    ]


@pytest.mark.parametrize("drill", ["switchover", "rolling-restart", "quiet, 5 min"])
def test_alert_during_a_planned_operation_is_wrong(drill: str) -> None:
    assert wrong(result(drill, HOST))
    assert not wrong(result(drill))
    assert not wrong(result("replica-poweroff", HOST))


def test_fault_time_is_relative_to_the_drill_start() -> None:
    assert fault({"started": "1970-01-01T00:16:40Z", "fault_at": 4.5}) == 1004.5


def test_failed_drill_is_recorded_and_the_cluster_is_repaired(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    said: list[str] = []

    class Broken:
        def kbpg(self, *words: str, seconds: float = 0.0) -> CompletedProcess[str]:
            said.append(words[0])
            return CompletedProcess(words, int(words[0] == "drill"), "", "it broke\n")

        def ask(self, query: str, at: float | None = None) -> list[dict[str, Any]]:
            raise OSError("no Prometheus")

    monkeypatch.setattr(alerts, "await_calm", lambda cluster: "HostDown")
    found = drilled(cast("Monitored", Broken()), "leader-poweroff")
    assert said == ["drill", "apply-all"]
    assert found["problems"] == ["it broke", "left: HostDown", "no Prometheus"]
    assert wrong(found)
