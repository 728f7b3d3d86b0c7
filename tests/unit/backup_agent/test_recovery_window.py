"""The restore guarantee, on random histories: a target gives exactly the commits served then, or an error."""

from itertools import pairwise

import pytest
from tests.fakes.agent_host import at
from tests.fakes.wal_history import SimulatedCluster

from kbpg.common.wal import format_lsn
from kbpg.on_host.backup.planner import Target
from kbpg.on_host.protocol import AgentError

WEIGHTS = {"commit": 8, "switch": 3, "backup": 3, "damaged_backup": 1, "failover": 2, "restore": 2, "undo": 1}
SEEDS = range(60)


def simulate(seed, *, gaps=True, primary=True):
    cluster, weights = SimulatedCluster(seed), WEIGHTS | {"gap": int(gaps)}
    cluster.run("backup", "commit", *cluster.random.choices(list(weights), list(weights.values()), k=25))
    return cluster.run("commit", "switch") if primary else cluster


def restore(cluster, target, now):
    """Return the restored commits, or None if planning or recovery fails."""
    try:
        plan = cluster.planner.plan(target, cluster.live.history.timeline, now)
    except AgentError:
        return None
    return cluster.recover(plan)


def times(cluster):
    """Yield the time of each event and one before the next, with the commits served then."""
    for minute, served in enumerate(cluster.served):
        yield at(minute), served
        yield at(minute + 0.5), served


@pytest.mark.parametrize("primary", [True, False])
def test_a_time_is_restored_exactly_or_not_at_all(primary):
    for seed in SEEDS:
        cluster = simulate(seed, primary=primary)
        for time, served in times(cluster):
            found = restore(
                cluster, Target("time", time.isoformat()), cluster.position() if primary else None
            )
            assert found in (served, None), f"seed {seed}, {time}: {cluster.events}"


@pytest.mark.parametrize("primary", [True, False])
@pytest.mark.parametrize("where", ["inside", "end"])
def test_every_time_in_the_window_is_restored(primary, where):
    checked = 0
    for seed in SEEDS:
        cluster = simulate(seed, primary=primary)
        now = cluster.position() if primary else None
        window = cluster.planner.recovery_window(cluster.live.history.timeline, now)
        # The instant of a cutover belongs to the next period
        ends = {end for _, end in window} - {each.time for each in cluster.catalog.cutovers.values()}
        for time, served in times(cluster):
            inside = any(start <= time and (end is None or time < end) for start, end in window)
            if inside if where == "inside" else time in ends:
                checked += 1
                found = restore(cluster, Target("time", time.isoformat()), now)
                assert found == served, f"seed {seed}, {time}: {cluster.events}"
    assert checked


def test_without_gaps_the_window_reaches_from_the_first_backup_to_now():
    for seed in SEEDS:
        cluster = simulate(seed, gaps=False)
        now = cluster.position()
        assert cluster.planner.recovery_window(now.timeline, now) == [
            (cluster.catalog.backups[0].earliest_recovery_target, None)
        ], seed
        assert list(cluster.planner.describe_gaps(now.timeline)) == []


@pytest.mark.parametrize("gaps", [False, True])
def test_latest_and_every_transaction_are_restored_exactly(gaps):
    for seed in SEEDS:
        cluster = simulate(seed, gaps=gaps)
        commits = cluster.live.commits
        expected = {Target(): commits}
        for index, commit in enumerate(commits):
            for kind, value in (("lsn", format_lsn(commit.lsn)), ("xid", str(commit.xid))):
                expected[Target(kind, value)] = commits[: index + 1]
                expected[Target(kind, value, exclusive=True)] = commits[:index]
        for target, served in expected.items():
            for now in (cluster.position(), None):
                found = restore(cluster, target, now)
                assert found == served or (gaps and found is None), f"seed {seed}, {target}"


def test_a_gap_ends_the_window_until_the_next_backup():
    cluster = SimulatedCluster().run("backup", "commit", "switch", "commit", "gap", "commit", "switch")
    for now in (cluster.position(), None):
        with pytest.raises(AgentError, match=r"missing segment 0+10+4: .* ends at 2026-12-24 12:01:00"):
            cluster.planner.plan(Target(), 1, now)
    first, second = cluster.run("backup", "commit", "switch").catalog.backups
    assert cluster.planner.recovery_window(1, cluster.position()) == [
        (first.earliest_recovery_target, at(1)),
        (second.earliest_recovery_target, None),
    ]
    (gap,) = cluster.planner.describe_gaps(1)
    assert (gap["from"], gap["to"]) == (at(1).isoformat(), second.earliest_recovery_target.isoformat())


def test_latest_reports_a_gap_that_only_the_history_file_reveals():
    cluster = SimulatedCluster().run(
        "backup", "commit", "switch", "commit", "gap", "commit", "gap", "failover"
    )
    with pytest.raises(AgentError, match="missing segment"):
        cluster.planner.plan(Target(), 2)


def test_latest_works_before_a_new_timeline_has_a_segment():
    cluster = SimulatedCluster().run("backup", "commit", "switch", "failover")
    assert restore(cluster, Target(), None) == cluster.live.commits


def test_an_archive_without_cutover_markers_is_restored_exactly_or_not_at_all():
    """Older versions wrote none, so their restores and undos are inferred from the history files."""
    for seed in SEEDS:
        cluster = simulate(seed)
        cluster.catalog.cutovers.clear()
        for time, served in times(cluster):
            found = restore(cluster, Target("time", time.isoformat()), cluster.position())
            assert found in (served, None), f"seed {seed}, {time}: {cluster.events}"


def test_an_upload_that_was_overtaken_during_the_listing_is_no_gap():
    cluster = SimulatedCluster(0).run("backup", "commit", "switch")
    began = cluster.position()
    cluster.run(*["commit", "switch"] * 4)
    cluster.catalog.segments.remove(sorted(cluster.catalog.segments)[-2])
    assert list(cluster.planner.describe_gaps(1, began)) == []
    assert len(list(cluster.planner.describe_gaps(1, cluster.position()))) == 1


def test_adjacent_ranges_of_the_window_are_merged():
    for seed in SEEDS:
        cluster = simulate(seed)
        now = cluster.position()
        window = cluster.planner.recovery_window(now.timeline, now)
        assert all(end < start for (_, end), (start, _) in pairwise(window)), seed
