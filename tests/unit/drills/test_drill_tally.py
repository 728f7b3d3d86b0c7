"""Comparing the outcomes that clients saw with the stored rows, and the statistics derived from them."""

from collections.abc import Sequence

import pytest

from kbpg.drills.measurements import (
    BIN_SECONDS,
    build_chart_series,
    count_outcomes,
    longest_time_without_success,
    most_frequent_errors,
)
from kbpg.drills.workload import Attempt, AttemptOutcome, StoredRow, compare_attempts_with_rows


def attempt(
    n: int, outcome: AttemptOutcome = AttemptOutcome.ACKNOWLEDGED, *, ended: float = 1.0, **more: object
) -> Attempt:
    given = {"client": 1, "rows": 1, "begun": ended - 0.01, "at": 100.0 + ended, "timeline": 1, **more}
    return Attempt(first=n, ended=ended, outcome=outcome, **given)  # type: ignore[arg-type]


def there(*numbers: int, copies: int = 1) -> list[StoredRow]:
    return [StoredRow(1, n, copies) for n in numbers]


def test_rows_that_match_the_outcomes_are_not_a_problem() -> None:
    tried = [
        attempt(1),
        attempt(2, rows=2),
        attempt(4, AttemptOutcome.REFUSED),
        attempt(5, AttemptOutcome.UNKNOWN),
    ]
    tally = compare_attempts_with_rows(tried, there(1, 2, 3))
    assert tally.problems == []
    assert (tally.acknowledged, tally.unknown, tally.unknown_there) == (3, 1, 0)


@pytest.mark.parametrize(
    ("tried", "rows", "said"),
    [
        ([attempt(1), attempt(2)], there(1), "1 acknowledged rows were lost"),
        ([attempt(1)], there(1, copies=2), "1 rows are duplicated"),
        (
            [attempt(1, AttemptOutcome.REFUSED)],
            there(1),
            "1 rows exist although their transactions were reported as failed",
        ),
        # Half of a transaction is as bad as none
        ([attempt(1, rows=2)], there(1), "1 acknowledged rows were lost"),
    ],
)
def test_lost_duplicated_and_refused_rows_are_reported(
    tried: Sequence[Attempt], rows: Sequence[StoredRow], said: str
) -> None:
    assert compare_attempts_with_rows(tried, rows).problems == [said]


def test_rows_written_to_restored_data_must_be_gone_after_the_undo() -> None:
    tried = [attempt(n, ended=float(n), timeline=4 + n) for n in (1, 2, 3)]
    tally = compare_attempts_with_rows(tried, there(1, 3), {6})
    assert tally.problems == []
    assert tally.acknowledged == 2
    (said,) = compare_attempts_with_rows(tried, there(1, 2, 3), {6}).problems
    assert said == "1 rows written to the restored data still exist after the undo"


def test_rows_with_an_unknown_outcome_are_optional() -> None:
    tried = [attempt(1, AttemptOutcome.UNKNOWN), attempt(2, AttemptOutcome.UNKNOWN)]
    tally = compare_attempts_with_rows(tried, there(2))
    assert tally.problems == []
    assert tally.unknown_there == 1


def test_old_primary_accepting_writes_after_promotion_is_a_problem() -> None:
    old, new = attempt(1, ended=5.0, timeline=3), attempt(2, ended=4.5, timeline=4)
    (said,) = compare_attempts_with_rows([old, new], there(1, 2)).problems
    assert said == "timeline 3 still accepted writes 0.500 s after timeline 4 had begun"
    apart = compare_attempts_with_rows([attempt(1, ended=4.0, timeline=3), new], there(1, 2))
    assert apart.problems == []
    assert (apart.terms[3].last, apart.terms[4].first) == (104.0, 104.5)


def test_downtime_is_the_longest_wait_of_any_client() -> None:
    quick = [attempt(n, ended=n * 0.1) for n in range(1, 100)]
    stuck = [attempt(n, ended=t, client=2) for n, t in enumerate((1.0, 2.0, 6.5, 7.0, 8.0, 9.0, 9.9), 1)]
    seconds, begin = longest_time_without_success([*quick, *stuck], 0.0, 10.0)
    assert (seconds, begin) == (4.5, 2.0)


def test_client_without_a_success_waits_for_the_whole_run() -> None:
    assert longest_time_without_success([attempt(1, AttemptOutcome.NO_CONNECTION, ended=3.0)], 1.0, 11.0) == (
        10.0,
        1.0,
    )


def test_failed_attempts_do_not_end_downtime() -> None:
    tried = [attempt(1, ended=1.0), attempt(2, AttemptOutcome.UNKNOWN, ended=2.0), attempt(3, ended=4.0)]
    assert longest_time_without_success(tried, 0.0, 4.0) == (3.0, 1.0)


def test_counts_and_errors() -> None:
    tried = [
        attempt(1, rows=2),
        attempt(0, AttemptOutcome.NO_CONNECTION, rows=0, error="refused", ended=2.0),
        attempt(0, AttemptOutcome.NO_CONNECTION, rows=0, error="refused", ended=1.5),
        attempt(3, AttemptOutcome.UNKNOWN, error="gone", ended=1.0),
    ]
    assert count_outcomes(tried) == {
        "acknowledged": 2,
        "refused": 0,
        "unknown": 1,
        "errors": 3,
        "failed_connects": 2,
    }
    assert most_frequent_errors(tried)[0] == {
        "outcome": "no connection",
        "text": "refused",
        "count": 2,
        "first": 1.5,
    }


def test_chart_series_include_every_attempt() -> None:
    tried = [attempt(n, ended=n * 0.1) for n in range(100)] + [
        attempt(200, AttemptOutcome.REFUSED, ended=99.0)
    ]
    curves = build_chart_series({"pooled": tried}, 9.9)["pooled"]
    assert sum(curves["acknowledged"]) == 100
    assert sum(curves["failed"]) == 1
    assert len({len(curve) for curve in curves.values()}) == 1
    assert len(curves["failed"]) == int(9.9 / BIN_SECONDS) + 1
    assert curves["latency_ms"][0] == pytest.approx(10.0)
