"""Where a replica's replay starts, and so which WAL it needs from the archive."""

from tests.fakes.agent_host import data

from kbpg.backup.agent import catchup, host


def test_a_rewound_replica_starts_at_its_backup_label_and_not_at_the_primarys_checkpoint(disk):
    data(host.DATA)
    control = host.control_data(host.DATA)
    assert catchup.redo_point() == (control.timeline, control.redo)

    label = "START WAL LOCATION: 0/11005490 (file 000000060000000000000011)\nBACKUP METHOD: pg_rewind\n"
    (host.DATA / "backup_label").write_text(label)
    assert catchup.redo_point() == (6, 0x11005490)
