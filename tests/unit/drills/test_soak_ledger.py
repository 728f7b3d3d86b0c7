"""The soak test's ledger, checked against a model that keeps a snapshot of the table for every second."""

from math import inf
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kbpg.common.errors import KbpgError
from kbpg.drills.soak.ledger import Commit, Cutover, Ledger, commits_of
from kbpg.drills.workload import Attempt, AttemptOutcome


def commit(second, timeline=1):
    return Commit((1, second), second, second + 0.1, timeline)


@given(st.lists(st.tuples(st.sampled_from(["write", "failover", "restore", "undo"]), st.integers(0, 99))))
def test_expected_rows_match_snapshots_on_every_branch(actions):
    commits, cutovers, snapshots, kept, timeline = [commit(0)], [], [{(1, 0)}], None, 1
    for second, (action, choice) in enumerate(actions, 1):
        table = snapshots[-1]
        if action == "restore":
            # It starts while clients still commit on the old branch
            cutovers.append(Cutover(second - 1.01, timeline, choice % second + 0.5))
            table, kept = snapshots[choice % second], table
        elif action == "undo" and kept:
            cutovers.append(Cutover(second - 1.01, timeline, None))
            table, kept = kept, table
        timeline += action != "write"
        commits.append(commit(second, timeline))
        snapshots.append(table | {(1, second)})
    ledger = Ledger(reversed(commits), cutovers)
    for second, table in enumerate(snapshots):
        assert ledger.expected_rows(second + 0.5) == (table, table)
    assert ledger.expected_rows(inf) == (snapshots[-1], snapshots[-1])


def test_commits_in_flight_or_unknown_are_optional_and_refused_ones_forbidden():
    attempts = [
        Attempt(1, 1, 1, 0, 1, AttemptOutcome.ACKNOWLEDGED, at=100, timeline=1),
        Attempt(1, 2, 1, 2, 3, AttemptOutcome.UNKNOWN),
        Attempt(1, 0, 0, 3, 4, AttemptOutcome.NO_CONNECTION),
        Attempt(1, 3, 1, 4, 5, AttemptOutcome.REFUSED),
        Attempt(1, 4, 1, 6, 8, AttemptOutcome.ACKNOWLEDGED, at=106, timeline=2),
    ]
    ledger = Ledger(commits_of(attempts))
    assert ledger.expected_rows(99) == (set(), set())
    assert ledger.expected_rows(107) == ({(1, 1)}, {(1, 1), (1, 2), (1, 4)})
    assert ledger.expected_rows(109) == ({(1, 1), (1, 4)}, {(1, 1), (1, 2), (1, 4)})


def test_a_job_commits_right_after_its_last_row():
    job = Attempt(1, 1, 2, 0, 11, AttemptOutcome.ACKNOWLEDGED, at=110, timeline=1, held=10)
    ledger = Ledger(commits_of([job]))
    assert ledger.expected_rows(109) == (set(), set())
    assert ledger.expected_rows(112) == ({(1, 1), (1, 2)}, {(1, 1), (1, 2)})


def test_lost_extra_and_duplicate_rows_are_reported():
    ledger = Ledger([commit(1), commit(2), commit(3)])
    assert ledger.mismatches([(1, 1), (1, 2)], 1.5, 3.5) == []
    lost, extra, duplicate = ledger.mismatches([(1, 1), (1, 1), (1, 3)], 2.5, 2.5)
    assert lost.startswith("lost rows: 1, such as (client, n) = (1, 2), written from 1970-01-01T00:00:02.0")
    assert extra.startswith("extra rows: 1, such as (client, n) = (1, 3)")
    assert duplicate.startswith("duplicate rows: 1, such as (client, n) = (1, 1)")


def test_targets_cover_abandoned_periods_but_not_cutovers():
    ledger = Ledger([commit(0), commit(4), commit(7, 2), commit(10, 2)], [Cutover(3, 1, 2)])
    targets = [ledger.random_target(Random(seed), 1, 9) for seed in range(200)]  # noqa: S311
    assert set(map(int, targets)) == {1, 2, 3, 7, 8}


def test_a_cutover_must_change_the_timeline():
    with pytest.raises(KbpgError, match="still write on timeline 1"):
        Ledger([commit(0), commit(4)], [Cutover(3, 1, 2)])
