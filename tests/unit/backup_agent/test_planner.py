"""Which backup and timeline lead to a target. As in older archives, there are no cutover markers."""

from dataclasses import replace

import pytest
from tests.fakes.agent_host import SIZE, at, backup, history, segment

from kbpg.common.wal import History, format_lsn
from kbpg.on_host.backup.catalog import Catalog, Cutover, Position
from kbpg.on_host.backup.planner import Planner, Target, WalRecord
from kbpg.on_host.protocol import AgentError

# A restore at minute 30 went back to LSN 100; timeline 1 had served until then
BACKUPS = [backup(0, 50), backup(20, 200), backup(40, 150, 2)]
RESTORED = {30: history(2, (1, 100, "before 2026-12-24 12:10"))}
RECORDS = [WalRecord(220, name="release"), WalRecord(250, 7, at(99))]


def plan(target, backups=BACKUPS, timelines=RESTORED, current=0):
    """Plan for a target or a minute. `timelines` are the histories, by the minute they were archived."""
    histories = {each.timeline: each for each in timelines.values()}
    archived = {each.timeline: at(minute) for minute, each in timelines.items()}
    catalog = Catalog(backups, {segment(0, each) for each in (1, *histories)}, histories, archived)
    target = target if isinstance(target, Target) else Target("time", at(target).isoformat())
    return Planner(catalog, lambda *_: RECORDS).plan(target, current or catalog.newest_timeline())


@pytest.mark.parametrize(
    ("minutes", "label", "timeline"), [(5, "b0", 1), (25, "b20", 1), (35, "b0", 2), (45, "b40", 2)]
)
def test_a_time_is_on_the_timeline_that_served_then(minutes, label, timeline):
    found = plan(minutes)
    assert (found.backup, found.timeline, found.time) == (label, timeline, at(minutes).isoformat())


def test_a_failover_is_followed_even_if_its_history_was_archived_late():
    assert plan(11, BACKUPS[:1], {12: history(2, (1, 100))}).timeline == 2


def test_timelines_of_abandoned_copies_are_not_followed():
    copies = {10 + number: history(number, (1, 100, "before")) for number in (2, 3, 4)}
    assert plan(20, BACKUPS[:1], copies, current=1).timeline == 1
    assert plan(Target(), BACKUPS[:1], copies, current=1).timeline == 1
    assert plan(12, BACKUPS[:1], copies, current=4).timeline == 2


@pytest.mark.parametrize(("backups", "label"), [(BACKUPS, "b40"), (BACKUPS[:2], "b0")])
def test_latest_uses_the_newest_backup_in_the_current_history(backups, label):
    found = plan(Target(), backups)
    assert (found.backup, found.timeline, found.lsn) == (label, 2, 250)


def test_an_abandoned_backup_is_restored_only_by_name():
    with pytest.raises(AgentError, match="no backup is older"):
        plan(Target(), [BACKUPS[1]])
    found = plan(Target("backup", "b20"), [BACKUPS[1]])
    assert (found.backup, found.timeline, found.lsn, found.time) == ("b20", 1, 0, "")


def test_an_undo_continues_the_first_timeline():
    undone = RESTORED | {50: history(3, (1, 240))}
    assert plan(55, timelines=undone).backup == "b20"
    assert plan(45, timelines=undone).timeline == 2


@pytest.mark.parametrize(
    ("target", "message"),
    [
        (-1, "no backup is older .* the oldest backup is from 2026-12-24 12:00:01 UTC"),
        (100, "cannot verify that the WAL is complete"),
        (Target("backup", "b21"), "there is no backup b21"),
        (Target("xid", "8"), "transaction 8 is not in the WAL"),
        (Target("name", "other"), "restore point other is not in the WAL"),
        (Target("lsn", "1/0"), "missing segment"),
    ],
)
def test_an_unreachable_target_is_refused(target, message):
    with pytest.raises(AgentError, match=message):
        plan(target)


def test_restore_points_and_transaction_ids_with_an_epoch_are_found():
    assert plan(Target("name", "release")).lsn == 220
    assert plan(Target("xid", str((1 << 32) + 7))).lsn == 250


def test_a_damaged_backup_is_used_only_on_request():
    failed, corrupt = backup(20, 200, damaged="a page"), backup(20, 200, error=True)
    assert plan(25, [BACKUPS[0], failed], {}).backup == plan(25, [BACKUPS[0], corrupt], {}).backup == "b0"
    with pytest.raises(AgentError, match="--allow-damaged"):
        plan(Target(), [corrupt], {})
    with pytest.raises(AgentError, match="failed its restore test"):
        plan(Target(allow_damaged=True), [failed], {})
    for target in (Target(allow_damaged=True), Target("backup", "b20")):
        assert plan(target, [corrupt], {}).backup == "b20"


def test_an_idle_clusters_only_backup_is_restored_despite_corrupt_pages():
    planner = Planner(Catalog([backup(0, error=True)], {segment(0)}), lambda *_: [])
    assert planner.plan(Target(allow_damaged=True), 1).backup == "b0"


@pytest.mark.parametrize(("timeline", "stops"), [(1, [4, 6]), (2, [4, 8, 256]), (3, [4, 8, 10])])
def test_a_backup_after_a_fork_is_not_in_the_history(timeline, stops):
    catalog = Catalog([backup(0, lsn, on) for on, lsn in ((1, 4), (1, 6), (2, 8), (2, 256), (3, 10))])
    chosen = history(3, (1, 5), (2, 9)).with_ancestors()[timeline]
    assert [each.stop_lsn for each in catalog.backups_on(chosen)] == stops


def test_a_history_skips_timelines_that_recovery_never_reached():
    found = History.parse(3, "1\t0/9000000\tno recovery target specified\n\n2\t0/5000000\tbefore noon\n")
    assert found.timelines == [3, 1]
    assert [found.segment(number, SIZE) for number in (4, 5)] == [segment(4), segment(5, 3)]
    assert History.parse(3, found.text()) == found


def test_a_cutover_is_read_back_from_its_file_name():
    cutover = Cutover(26, at(1.000001), Position(25, 1 << 40, at(0.5)))
    assert Cutover.parse(cutover.file_name) == cutover
    assert Cutover.parse("0000001A.history") is None


def test_the_segment_size_follows_from_the_backups():
    assert Catalog([replace(backup(0, 12 * SIZE + 99), start_segment=segment(3))]).segment_size == 4 * SIZE


def test_a_target_in_the_first_missing_segment_is_refused():
    assert plan(Target("lsn", format_lsn(SIZE - 1))).lsn == SIZE - 1
    with pytest.raises(AgentError, match="missing segment"):
        plan(Target("lsn", format_lsn(SIZE)))


def archive(backups, segments, commits=(), timelines=()):
    """Return a planner whose commits can be read only from the segments that contain them."""
    catalog = Catalog(backups, set(segments), {each.timeline: each for each in timelines})
    return Planner(catalog, lambda _, number: [each for each in commits if each.lsn // SIZE == number])


def test_latest_includes_a_commit_directly_after_the_backup():
    planner = archive([backup(0, 100)], [segment(0)], [WalRecord(100, 7, at(1))])
    assert planner.plan(Target(), 1).lsn == 100


def test_a_backup_is_used_only_from_its_end():
    assert plan(Target("lsn", format_lsn(198)), timelines={}).backup == "b0"
    earliest = BACKUPS[1].earliest_recovery_target
    assert plan(Target("time", earliest.isoformat()), timelines={}).backup == "b20"


def test_a_backup_that_ends_with_its_segment_needs_no_further_one():
    planner = archive([backup(0, SIZE)], [segment(0)])
    assert planner.plan(Target(), 1).lsn == SIZE - 1


def test_latest_stops_at_the_fork_if_the_new_timeline_has_no_segment():
    """The former primary has archived a commit that the new one never received."""
    fork = 2 * SIZE + 200
    kept = WalRecord(fork - 100, 7, at(1))
    abandoned = WalRecord(fork, 8, at(2))
    timelines = [history(2, (1, SIZE + 100)), history(3, (1, SIZE + 100), (2, fork))]
    segments = [segment(0), segment(1, 2), segment(2, 2)]
    found = archive([backup(0)], segments, [kept, abandoned], timelines).plan(Target(), 3)
    assert (found.timeline, found.lsn) == (2, kept.lsn)


def test_latest_includes_commits_between_two_failovers_in_one_segment():
    commit = WalRecord(SIZE + 200, 7, at(1))
    timelines = [history(2, (1, SIZE + 100)), history(3, (1, SIZE + 100), (2, SIZE + 300))]
    found = archive([backup(0)], [segment(0), segment(1, 2)], [commit], timelines).plan(Target(), 3)
    assert (found.timeline, found.lsn) == (2, commit.lsn)


def test_latest_is_refused_if_wal_between_two_failovers_is_missing():
    timelines = [history(2, (1, 200)), history(3, (1, 200), (2, 3 * SIZE + 100))]
    with pytest.raises(AgentError, match="missing segment"):
        archive([backup(0)], [segment(0, 2)], timelines=timelines).plan(Target(), 3)


@pytest.mark.parametrize(
    "first", [backup(0), backup(0, SIZE + 50, damaged="a page")], ids=["without WAL", "damaged"]
)
def test_the_window_starts_with_the_first_restorable_backup(first):
    second = backup(10, SIZE + 100)
    window = archive([first, second], [segment(1)]).recovery_window(1, Position(1, SIZE + 200, at(20)))
    assert window == [(second.earliest_recovery_target, None)]


def test_a_gap_without_a_later_backup_has_no_end():
    (gap,) = archive([backup(0)], [segment(0), segment(3)]).describe_gaps(1)
    assert gap == {"first": segment(1), "last": segment(2), "from": at(0).isoformat(), "to": None}


def test_a_time_after_the_last_commit_stops_there_although_a_later_backup_exists():
    """With a time as its target, recovery would fail for lack of a later commit."""
    planner = archive(BACKUPS[:2], [segment(0)], [WalRecord(100, 7, at(1))])
    found = planner.plan(Target("time", at(10).isoformat()), 1)
    assert (found.backup, found.lsn, found.time) == ("b0", 100, "")
