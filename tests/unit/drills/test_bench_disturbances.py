"""The disturbance benchmark: its result table, and the undo steps of each disturbance."""

from typing import Any

from tests.fakes.small_cluster import context

from disturbances import DISTURBANCES, table


def run(preset: str, title: str, failovers: int | None, wait: float | None) -> dict[str, Any]:
    return {"preset": preset, "title": title, "failovers": failovers, "longest_wait": wait}


def test_runs_with_a_failover_are_counted_and_waits_have_a_median() -> None:
    runs = [
        run("instant", "cut for 4 s", 0, 4.1),
        run("instant", "cut for 4 s", 2, 12.0),
        run("instant", "cut for 4 s", 0, 4.3),
        run("fast", "cut for 4 s", None, None),
        run("fast", "busy", 0, 0.4),
    ]
    assert list(table(runs)) == [
        "| disturbance of the leader's host | `instant` | `fast` |",
        "|---|---|---|",
        "| cut for 4 s | 1 of 3, 4.3 s | – |",
        "| busy | – | 0 of 1, 0.4 s |",
    ]


def test_every_disturbance_has_a_unique_name_and_undo_steps() -> None:
    assert len({each.name for each in DISTURBANCES}) == len(DISTURBANCES)
    assert all(each.undo(context(), "db-1") for each in DISTURBANCES)
