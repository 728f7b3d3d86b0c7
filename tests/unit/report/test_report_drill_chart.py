"""A drill's timeline chart: label placement, the position of the outage, and bounds."""

import re
from itertools import combinations
from typing import Any

import pytest
from tests.fakes.drill_document import (
    broken,
    crash,
    idle,
    nothing,
    poweroff,
    proxy,
    series,
    switchover,
)

from kbpg.cli.report.drill_chart import (
    MAX_LABELS,
    NARROW_LAYOUT,
    WIDE_LAYOUT,
    Chart,
    ChartLayout,
    EventMark,
    Label,
    TimeBin,
    affected_all_clients,
    build_chart,
    downsample_bins,
    longest_gap,
    parse_time_bins,
    place_labels,
    round_up_to_nice_number,
)

ALL = [poweroff(), crash(), switchover(), proxy(), broken(), idle(), nothing()]


def texts(drawn: Chart, kind: str) -> list[str]:
    """Return the visible texts of one kind."""
    return ["".join(words for words, _ in text.parts) for text in drawn.texts if kind in text.kind.split()]


def shape(drawn: Chart, kind: str) -> str:
    """Return the data of the first path of that kind."""
    return next(each.path for each in drawn.shapes if kind in each.kind.split())


# --- the whole ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("frame", [WIDE_LAYOUT, NARROW_LAYOUT], ids=lambda frame: frame.name)
@pytest.mark.parametrize("found", ALL, ids=lambda found: found["name"])
def test_chart_stays_within_its_bounds(found: dict[str, Any], frame: ChartLayout) -> None:
    drawn = build_chart(found, frame)
    assert drawn.height <= (300 if frame is WIDE_LAYOUT else 420)
    for each in drawn.shapes:
        assert "nan" not in each.path
        for x in re.findall(r"[MHL](-?[\d.]+)", each.path):
            assert 0 <= float(x) <= frame.width
        for y in re.findall(r"(?:V|[ML][\d.]+ )(-?[\d.]+)", each.path):
            assert 0 <= float(y) <= drawn.height
    for text in drawn.texts:
        assert 0 <= text.x <= frame.width
        assert 0 < text.y <= drawn.height


def test_power_cut_chart_has_all_its_labels() -> None:
    drawn = build_chart(poweroff(), WIDE_LAYOUT)
    assert texts(drawn, "outage") == ["21.3 s without writes"]
    assert texts(drawn, "label") == [
        *("fault", "detected +18.9 s", "new primary +20.0 s", "writes resume +21.3 s", "repaired +30.0 s"),
        "redundant +46.0 s",
    ]
    assert texts(drawn, "name") == [
        "Writes, pooled",
        "Expected recovery",
        "Write latency",
        "Writes, direct",
        "Reads",
    ]
    assert texts(drawn, "note") == ["predicted 18.3–26.5 s, goal 23 s"]
    assert texts(drawn, "tick")[-6:] == ["0 s", "+10 s", "+20 s", "+30 s", "+40 s", "+50 s"]
    assert [each.kind for each in drawn.shapes].count("failed") == 3
    assert drawn.description.startswith("Writes, pooled: longest wait 21.3 s, 3 errors. Writes, direct:")
    assert "+21.3 s writes resume: first acknowledged write." in drawn.description


def test_the_outage_begins_at_the_fault_and_ends_with_the_first_write() -> None:
    drawn = build_chart(poweroff(), WIDE_LAYOUT)
    begin, end = (float(x) for x in re.findall(r"[MH]([\d.]+)", shape(drawn, "away"))[:2])
    fault, again = (float(re.findall(r"M([\d.]+)", shape(drawn, kind))[0]) for kind in ("fault", "recovered"))
    assert abs(begin - fault) < 4
    assert abs(end - again) < 4


def test_writes_that_never_come_back_are_shaded_to_the_end() -> None:
    drawn = build_chart(broken(), WIDE_LAYOUT)
    assert texts(drawn, "outage") == ["55.0 s without writes until the end"]


def test_wait_that_affects_only_some_clients_is_not_an_outage() -> None:
    drawn = build_chart(proxy(), WIDE_LAYOUT)
    assert texts(drawn, "outage") == ["longest wait 0.90 s"]
    assert shape(drawn, "away")


# --- labels ---------------------------------------------------------------------------------------------


def apart(labels: tuple[Label, ...]) -> None:
    """Check that no label overlaps another and that no line crosses one."""
    for one, other in combinations(labels, 2):
        upper, lower = sorted((one, other), key=lambda label: label.row)
        if one.row == other.row:
            assert one.x_extent[1] <= other.x_extent[0] or other.x_extent[1] <= one.x_extent[0]
        else:
            assert not lower.x_extent[0] < upper.mark.x < lower.x_extent[1]


@pytest.mark.parametrize(
    "xs", [(0, 1, 2, 3), (0, 60, 61, 300), (300, 320, 330, 335), (50,) * 4, (0, 300, 310)]
)
def test_labels_do_not_overlap(xs: tuple[float, ...]) -> None:
    labels = place_labels([EventMark(x, "ten chars.", "fault", rank) for rank, x in enumerate(xs)], 0, 336)
    assert len(labels) == len(xs)
    assert all(label.x_extent[0] >= 0 and label.x_extent[1] <= 336 for label in labels)
    apart(labels)


def test_lowest_ranked_labels_are_dropped_when_space_runs_out() -> None:
    marks = [EventMark(x, "a label of some length", "fault", 40 - x) for x in range(40)]
    labels = place_labels(marks, 0, 336)
    assert 0 < len(labels) <= MAX_LABELS
    assert max(label.mark.rank for label in labels) <= MAX_LABELS
    apart(labels)
    assert place_labels([EventMark(5, "wider than all there is", "fault")], 0, 20) == ()


# --- series ---------------------------------------------------------------------------------------------


def steady(*counts: int) -> tuple[TimeBin, ...]:
    return tuple(
        TimeBin(index / 4, (index + 1) / 4, count, 0, 5.0, 9.0) for index, count in enumerate(counts)
    )


def test_coarser_bins_keep_sums_and_extremes() -> None:
    fine = parse_time_bins(series(60.0, pooled=(5.0, 26.0)), "pooled")
    coarse = downsample_bins(fine, 50)
    assert len(fine) == 240
    assert len(coarse) == 48
    assert sum(each.acknowledged for each in coarse) == sum(each.acknowledged for each in fine)
    assert sum(each.failed for each in coarse) == sum(each.failed for each in fine)
    assert max(each.worst or 0 for each in coarse) == 21_000
    assert (coarse[0].begin, coarse[-1].end) == (0.0, 60.0)


def test_the_longest_gap_is_found_after_the_fault() -> None:
    found = steady(0, 0, 0, 5, 0, 0, 5, 0, 5)
    assert longest_gap(found, 0.9) == (1.0, 1.5)
    assert longest_gap(found, 0.0) == (0.0, 0.75)
    assert longest_gap(steady(1, 1), 0.0) is None


@pytest.mark.parametrize(
    ("counts", "waited", "expected"),
    [
        ((5, 5, 0, 0, 0, 0, 5, 5), 1.1, True),
        ((5, 5, 0, 0, 0, 0, 5, 5), 9.0, False),  # one client waited longer than the outage lasted
        ((5, 5, 0, 0, 0, 0), 1.0, True),
        ((0, 0, 0, 0), 1.0, False),  # there never were writes
        ((5, 5), 0.1, False),
    ],
)
def test_outage_affects_all_clients(counts: tuple[int, ...], waited: float, expected: bool) -> None:
    assert affected_all_clients(steady(*counts), 0.25, waited) is expected


@pytest.mark.parametrize(
    ("value", "step"), [(0, 1), (0.03, 0.05), (1, 1), (1.2, 2), (4.9, 5), (70, 100), (200, 200)]
)
def test_steps_are_round(value: float, step: float) -> None:
    assert round_up_to_nice_number(value) == pytest.approx(step)
