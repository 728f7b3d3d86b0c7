"""Restores without a primary, and after the loss of all db hosts."""

from tests.lab.backups import DATA, MARKS, REPOSITORY, REPOSITORY_HOST, sampling, shared_cluster
from tests.lab.conftest import DB

pytestmark = MARKS


def test_restore_works_without_a_primary(lab):
    """Patroni runs on every host, but PostgreSQL cannot start from any of the data directories."""
    cluster = shared_cluster(lab)
    table, target = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    cluster.archive()
    with cluster.broken_on_failure():
        lab.everywhere(f"rmdir {DATA}/pgdata/pg_notify", DB)
        lab.everywhere("docker exec -u 999 patroni pg_ctl stop --no-wait -m immediate", DB)
        lab.until(lambda: all(lab.rest(host)["state"] != "running" for host in DB), 30, "PostgreSQL is down")

        cluster.ok("restore", "--to", target, "--yes")

        cluster.insert(table, 3)
        assert cluster.rows(table) == [1, 3]
        lab.await_streaming(90)


def test_disaster_recovery_skips_a_backup_of_an_abandoned_timeline(lab):
    cluster = shared_cluster(lab)
    table, target = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    cluster.back_up()
    with cluster.broken_on_failure():
        lab.sh(REPOSITORY_HOST, f"cp -a {REPOSITORY}/backup {REPOSITORY}.saved")
        cluster.ok("restore", "--to", target, "--yes")
        cluster.insert(table, 3)
        cluster.archive()
        cluster.wipe(*DB)
        # The hosts are lost before the scheduler has backed up the new timeline.
        lab.sh(REPOSITORY_HOST, f"rm -r {REPOSITORY}/backup && mv {REPOSITORY}.saved {REPOSITORY}/backup")

        cluster.ok("restore", "--from-nothing")

        assert cluster.rows(table) == [1, 3]
        lab.await_streaming(60)
        cluster.archive()


def test_disaster_recovery_refuses_an_archive_that_is_still_written_to(lab):
    """The lab has hosts for one cluster, so its last segments are withheld and arrive during the restore."""
    cluster, withheld = shared_cluster(lab), f"{REPOSITORY}.withheld"
    segments = [*(cluster.switch_wal() for _ in range(15)), cluster.archive()]
    patterns = " ".join(f"{REPOSITORY}/archive/*/*/*/{segment}-*" for segment in segments)
    files = lab.sh(REPOSITORY_HOST, f"ls {patterns}").split()

    def deliver():
        if files:
            file = files.pop(0)
            lab.sh(REPOSITORY_HOST, f"mv {withheld}/$(basename {file}) {file} && touch {file}")

    try:
        cluster.wipe(*DB)
        lab.sh(REPOSITORY_HOST, f"mkdir {withheld} && mv {patterns} {withheld}")
        with sampling(deliver, interval=6):
            ran = cluster.run("restore", "--from-nothing")

        assert ran.code == 1, ran.output
        assert not any(cluster.exists(host, f"{DATA}/pgdata/PG_VERSION") for host in DB)
    finally:
        lab.wipe()
