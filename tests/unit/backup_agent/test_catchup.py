"""Where a replica's replay starts, and so which WAL it needs from the archive."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from tests.fakes.agent_host import SIZE, data, segment, write_wal

from kbpg.on_host.backup import catchup, cluster, host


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
    disk, monkeypatch, patroni, fetches
):
    label = f"START WAL LOCATION: 0/1000028 (file {segment(1)})"
    data(host.DATA, **{"standby.signal": "", "postmaster.pid": "", "backup_label": label})
    for number in range(1, 65):
        write_wal(host.DATA / "pg_wal" / segment(number))
    primary = Mock()
    primary.execute().fetchall.side_effect = [[(segment(200), [segment(200)], SIZE)], [(None,)]]
    fetch = Mock(return_value=64)
    monkeypatch.setattr(cluster, "connect", lambda address: nullcontext(primary))
    monkeypatch.setattr(cluster, "node_status", lambda: patroni)
    monkeypatch.setattr(catchup, "_fetch_segments_into_pg_wal", fetch)
    assert catchup.fetch_removed_wal(None)
    assert fetch.called == fetches
