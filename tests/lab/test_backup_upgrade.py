"""Backups made by an earlier version of kbpg."""

from datetime import datetime

from tests.lab.backups import (
    MARKS,
    REPOSITORY,
    REPOSITORY_HOST,
    SCHEDULER_TIMEOUT,
    Cluster,
    until,
    write_inventory,
)
from tests.lab.conftest import DB, install_earlier_version

pytestmark = MARKS


def in_window(listing, target):
    parse = datetime.fromisoformat
    return any(
        parse(each["from"]) <= parse(target) <= parse(each["to"] or target) for each in listing["window"]
    )


def test_backups_of_an_earlier_version_restore_and_their_gap_is_reported(lab, tmp_path):
    lab.wipe()
    cluster = Cluster(lab, write_inventory(lab))
    install_earlier_version(cluster.inventory, tmp_path)
    lab.await_streaming(60)
    installed = lab.sh(DB[0], "cat /opt/keybuzz/backup/backup.py")
    assert installed == (tmp_path / "templates/backup/backup.py").read_text()
    manifest = f"{REPOSITORY}/backup/*/2*/backup.manifest"
    until(lambda: cluster.exists(REPOSITORY_HOST, manifest), 120, "the first backup")
    table = cluster.create_table(1)
    cluster.recycle(cluster.archive(), lab.leader())  # also moves the target well past the backup
    before_gap = cluster.now()
    cluster.insert(table, 2)
    cluster.archive()
    cluster.insert(table, 3)
    lost = cluster.archive()
    cluster.insert(table, 4)
    cluster.recycle(lost, *DB)
    after_gap = cluster.now()
    cluster.insert(table, 5)
    cluster.archive()
    cluster.remove_from_archive(lost)

    with cluster.broken_on_failure():
        cluster.apply()
        lab.await_streaming(60)

        assert [(gap["first"], gap["last"]) for gap in cluster.gaps()] == [(lost, lost)]
        listing = cluster.json("backup", "list")
        assert not in_window(listing, after_gap)
        restored = cluster.restore_table(table, before_gap)
        assert restored["values"] == [1]
        assert restored["recovered"]["backup"] == listing["backups"][0]["backup"]
        ran = cluster.run("restore", "--to", after_gap, "--table", f"public.{table}")
        assert ran.code == 1, ran.output

        until(lambda: len(cluster.backups()) > 1, SCHEDULER_TIMEOUT, "a backup after the gap")
        assert cluster.restored_rows(table, "latest") == [1, 2, 3, 4, 5]
        assert in_window(cluster.json("backup", "list"), cluster.now())
        until(
            lambda: cluster.await_finding("backup-gap")["severity"] == "notice",
            SCHEDULER_TIMEOUT,
            "the gap to be reported as covered",
        )
