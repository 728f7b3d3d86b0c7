"""The `maintenance` section: its windows, also across midnight and clock changes, and its rules."""

from datetime import datetime, timedelta

import pytest
from tests.fakes.pki_scenario import inventory

from kbpg.common.errors import InventoryError
from kbpg.inventory.rules.sites import find_mismatches


def schedule(keys):
    return inventory(f"maintenance: {{{keys}}}").maintenance


def utc(text):
    return datetime.fromisoformat(f"{text}Z")


@pytest.mark.parametrize(("written", "start"), [("03:00", "03:00"), ("3:00", "03:00"), ("23:30", "23:30")])
def test_an_unquoted_time_is_not_a_number(written, start):
    assert inventory(f"maintenance:\n  days: [sun]\n  start: {written}").maintenance.start == start


@pytest.mark.parametrize(
    ("moment", "is_open"),
    [
        ("2027-01-02T22:59", False),
        ("2027-01-02T23:00", True),
        ("2027-01-03T01:29", True),
        ("2027-01-03T01:30", False),
        ("2027-01-03T23:00", False),
    ],
)
def test_a_window_belongs_to_the_day_of_its_start_and_closes_at_its_margin(moment, is_open):
    assert bool(schedule("days: [sat], start: '23:00'").open_window(utc(moment))) is is_open


@pytest.mark.parametrize(
    ("first", "second"), [("2027-03-28T01:30", "2027-04-04T00:30"), ("2027-10-31T00:30", "2027-11-07T01:30")]
)
def test_a_skipped_or_repeated_start_time_gives_one_window_of_full_length(first, second):
    paris = schedule("days: [sun], start: '02:30', time_zone: Europe/Paris")
    window = paris.next_window(utc(first) - timedelta(days=2))
    assert window.start == utc(first)
    assert window.end - window.start == timedelta(hours=3)
    assert paris.next_window(window.start).start == utc(second)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("days: [sun], start: 180", "expected a time of day"),
        ("days: [sun], start: '24:00'", "expected a time of day"),
        ("days: [], start: '03:00'", "at least one"),
        ("days: [sundae], start: '03:00'", "maintenance.days"),
        ("days: [sun], start: '03:00', time_zone: Europe", "such as Europe/Paris"),
        ("days: [sun], start: '03:00', time_zone: ../x", "such as Europe/Paris"),
        ("days: [sun], start: '03:00', time_zone: localtime", "such as Europe/Paris"),
    ],
)
def test_invalid_values_are_explained(keys, message):
    with pytest.raises(InventoryError, match=message):
        schedule(keys)


@pytest.mark.parametrize(("start", "overlaps"), [("21:00", False), ("22:00", True)])
def test_windows_of_two_sites_must_not_overlap_in_any_season(start, overlaps):
    own = inventory("maintenance: {days: [sun], start: '05:00'}")
    peer = inventory(f"maintenance: {{days: [sat], start: '{start}', time_zone: America/New_York}}")
    assert [key for key, _ in find_mismatches(own, peer)] == [("maintenance",)] * overlaps
