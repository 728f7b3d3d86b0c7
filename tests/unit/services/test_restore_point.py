"""Which backup and which timeline lead to a moment: the cases in which PostgreSQL by itself loses rows."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from kbpg.services.restore_point import Timeline, earliest, of_backup, points

from kbpg.errors import Refused
from kbpg.services.pgbackrest import SeenBackup

NOON = datetime(2026, 12, 24, 12, tzinfo=UTC)


def at(minutes: float) -> datetime:
    return NOON + timedelta(minutes=minutes)


def backup(minutes: float, lsn: int, timeline: int = 1, **more: object) -> SeenBackup:
    """Return one that ended so many minutes after noon, at the position `lsn`."""
    ended = at(minutes)
    return SeenBackup(
        f"b{minutes:g}",
        "full",
        ended,
        ended,
        timeline,
        lsn,
        1,
        1,
        **more,  # type: ignore[arg-type]
    )


# A restore at minute 30 went back to minute 10 (position 100): timeline 2 forks there, and 1 had gone on until then
BACKUPS = [backup(0, 50), backup(20, 200), backup(40, 150, 2)]
RESTORED = [Timeline(2, at(30), {1: 100})]


@pytest.mark.parametrize(
    ("minutes", "label", "timeline"),
    [
        (5, "b0", 1),  # before the fork
        (25, "b20", 1),  # after it, while timeline 1 still served: `latest` would leave rows out
        (35, "b0", 2),  # timeline 2, before it had a backup: that of minute 20 is of an abandoned part of 1
        (45, "b40", 2),
    ],
)
def test_a_moment_is_looked_for_on_the_timeline_that_served_then(
    minutes: float, label: str, timeline: int
) -> None:
    first = points(BACKUPS, RESTORED, at(minutes))[0]
    assert (first.backup.label, first.timeline) == (label, timeline)
    assert f"--target-timeline={timeline}" in first.words()
    assert f"--target={at(minutes):%Y-%m-%d %H:%M:%S.%f}+0000" in first.words()


def test_a_history_that_was_archived_late_is_tried_second() -> None:
    found = points([backup(0, 50)], [Timeline(2, at(12), {1: 100})], at(11))
    assert [each.timeline for each in found] == [1, 2]


def test_the_timeline_of_the_cluster_comes_before_those_that_led_nobody() -> None:
    """As where restores were broken off, and the timelines of their copies are in the archive."""
    left = [Timeline(number, at(10 + number), {1: 100}) for number in (2, 3, 4)]
    assert points([backup(0, 50)], left, at(20), 1)[0].timeline == 1
    assert points([backup(0, 50)], left, None, 1)[0].timeline == 1
    assert points([backup(0, 50)], left, at(12), 4)[0].timeline == 2


def test_the_newest_moment_is_on_the_newest_timeline() -> None:
    (found,) = points(BACKUPS, RESTORED)
    assert (found.backup.label, found.timeline) == ("b40", 2)
    assert "--type=default" in found.words()


def test_an_undo_leads_on_from_the_first_timeline() -> None:
    undone = [*RESTORED, Timeline(3, at(50), {1: 300})]
    assert points(BACKUPS, undone, at(55))[0].backup.label == "b20"
    assert points(BACKUPS, undone, at(45))[0].timeline == 2


def test_nothing_is_older_than_the_first_backup() -> None:
    with pytest.raises(Refused, match="no backup is older") as refusal:
        points(BACKUPS, RESTORED, at(-1))
    assert refusal.value.hint == "the earliest moment that can be had is 2026-12-24 12:00:01 UTC"
    assert earliest(BACKUPS) == NOON + timedelta(seconds=1)


def test_a_backup_that_was_found_damaged_is_not_used() -> None:
    found = points([backup(0, 50), backup(20, 200, damaged="a page")], [], at(25))
    assert found[0].backup.label == "b0"
    with pytest.raises(Refused, match="no backup to restore from"):
        points([backup(0, 50, error=True)], [])


def test_a_backup_by_its_name_ends_where_it_ended() -> None:
    found = of_backup(BACKUPS, "b20")
    assert found is not None
    assert "--type=immediate" in found.words()
    assert of_backup(BACKUPS, "b21") is None
