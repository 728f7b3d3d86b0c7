"""Where a replica's replay starts, and so which WAL it needs from the archive."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from tests.fakes.agent_host import SIZE, data, history, segment, write_wal

from kbpg.on_host.backup import catchup, cluster, host


@pytest.fixture
def fake_primary(disk, monkeypatch):
    def serve(files, history_text=None):
        """The last file is the current segment. Return the mock that fetches from the archive."""
        primary = Mock()
        primary.execute().fetchall.side_effect = [[(files[-1], files, SIZE)], [(history_text,)]]
        fetch = Mock(side_effect=len)
        monkeypatch.setattr(cluster, "connect", lambda address: nullcontext(primary))
        monkeypatch.setattr(catchup, "_fetch_segments_into_pg_wal", fetch)
        return fetch

    return serve


def test_a_rewound_replica_starts_at_its_backup_label_and_not_at_the_primarys_checkpoint(disk):
    data(host.DATA)
    control = host.control_data(host.DATA)
    assert catchup.redo_point() == (control.timeline, control.redo)

    label = "START WAL LOCATION: 0/11005490 (file 000000060000000000000011)\nBACKUP METHOD: pg_rewind\n"
    (host.DATA / "backup_label").write_text(label)
    assert catchup.redo_point() == (6, 0x11005490)


@pytest.mark.parametrize(
    ("patroni", "fetches"),
    [
        ({"xlog": {"replayed_location": 2 * SIZE}}, False),
        ({"xlog": {"replayed_location": 60 * SIZE}}, True),
        ({"state": "starting"}, True),
    ],
)
def test_fetching_waits_for_the_replay_of_a_replica_that_rejects_the_password(
    fake_primary, monkeypatch, patroni, fetches
):
    label = f"START WAL LOCATION: 0/1000028 (file {segment(1)})"
    data(host.DATA, **{"standby.signal": "", "postmaster.pid": "", "backup_label": label})
    for number in range(1, 65):
        write_wal(host.DATA / "pg_wal" / segment(number))
    fetch = fake_primary([segment(200)])
    monkeypatch.setattr(cluster, "node_status", lambda: patroni)
    assert catchup.fetch_removed_wal(None)
    assert fetch.called == fetches


FIRST_FORK = 5 * SIZE + 1000
SECOND_FORK = 5 * SIZE + 2000
PARTIAL = f"{segment(5, 2)}.partial"


@pytest.mark.parametrize(
    ("replayed", "middle_file", "fetched"),
    [
        (5 * SIZE, PARTIAL, [segment(5, 3), segment(6, 3)]),
        (5 * SIZE - 100, PARTIAL, [segment(4), segment(5, 3), segment(6, 3)]),
        (FIRST_FORK, PARTIAL, []),
        (5 * SIZE, segment(5, 2), []),
    ],
    ids=["before-both", "record-spans-segments", "on-the-middle-timeline", "not-renamed"],
)
def test_a_segment_with_two_promotions_comes_from_the_archive(fake_primary, replayed, middle_file, fetched):
    label = f"START WAL LOCATION: 0/1000028 (file {segment(1)})"
    data(host.DATA, **{"standby.signal": "", "postmaster.pid": "", "backup_label": label})
    files = [segment(4), segment(5), middle_file, *(segment(number, 3) for number in range(5, 9))]
    fetch = fake_primary(files, history(3, (1, FIRST_FORK, ""), (2, SECOND_FORK, "")).text())

    is_catching_up = catchup.fetch_removed_wal(cluster.LocalStatus(primary=False, timeline=0, lsn=replayed))

    assert [name for call in fetch.call_args_list for name in call.args[0]] == fetched
    assert is_catching_up == bool(fetched)
