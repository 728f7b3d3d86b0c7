"""Page checksum errors and restore tests: real damage is reported, and a good backup stays usable."""

import json
import time
from datetime import UTC, datetime, timedelta

from tests.lab.backups import DATA, MARKS, SCHEDULER_TIMEOUT, sampling, shared_cluster, until

pytestmark = MARKS

RESTORE_TEST = "pgbackrest python3 /etc/pgbackrest/backup.py prove"


def test_backup_with_page_errors_is_reported_restorable_and_not_repeated(lab):
    cluster = shared_cluster(lab)
    intact, damaged = cluster.create_table(1), cluster.create_table(1)
    cluster.checkpoint()
    file = cluster.sql(f"select pg_relation_filepath('{damaged}')")
    lab.sh(lab.leader(), f"printf XXXX | dd of={DATA}/pgdata/{file} bs=1 seek=4000 conv=notrunc")
    try:
        ran = cluster.run("backup", "--full")
        assert ran.code == 1, ran.output
        assert damaged in ran.output
        before = list(cluster.backups())
        due = datetime.now(UTC) + timedelta(minutes=1)
        cluster.apply(lambda settings: settings["backup"].update(at=f"{due:%H:%M}"))

        finding = cluster.await_finding("backup-page-errors")
        assert finding["severity"] == "critical"
        assert damaged in json.dumps(finding)

        cluster.insert(intact, 2)
        assert cluster.restored_rows(intact, before[-1]) == [1]
        by_default = cluster.restore_table(intact, cluster.now())
        assert by_default["values"] == [1, 2]
        assert by_default["recovered"]["backup"] in before[:-1]

        until(lambda: len(cluster.backups()) > len(before), 60 + SCHEDULER_TIMEOUT, "the scheduled backup")
        watch_until = time.monotonic() + 20  # four ticks of the scheduler
        on_request = cluster.restore_table(intact, cluster.now(), "--allow-damaged")
        assert on_request["values"] == [1, 2]
        assert on_request["recovered"]["backup"] not in before[:-1]
        time.sleep(max(0, watch_until - time.monotonic()))
        assert len(cluster.backups()) == len(before) + 1
    finally:
        cluster.sql(f"drop table {damaged}")
        cluster.back_up("--full")
    until(lambda: "backup-page-errors" not in cluster.findings(), SCHEDULER_TIMEOUT, "the finding to clear")


def test_restore_test_without_disk_space_spares_the_replica_and_the_backup(lab):
    cluster = shared_cluster(lab)
    replica, label = cluster.replicas()[0], list(cluster.backups())[-1]
    with cluster.small_disk(DATA, replica):
        lab.await_streaming(60)
        cluster.resize(replica, DATA, free_mb=20)  # more than a WAL segment, less than an empty cluster
        with sampling(lambda: cluster.free_mb(replica, DATA), interval=0) as free:
            output = lab.sh(replica, f"docker exec {RESTORE_TEST} 2>&1", check=False, timeout=180)

        backup = cluster.backups()[label]
        assert (backup["usable"], backup["problem"], backup["proven"]) == (True, None, None), output
        assert min(free) > 1
        assert not cluster.exists(replica, f"{DATA}/copy-*/")

        cluster.resize(replica, DATA, free_mb=2000)
        assert cluster.await_finding("backup-test-failed")["severity"] == "warning"
        assert json.loads(lab.sh(replica, f"docker exec {RESTORE_TEST}", timeout=180))["backup"] == label
        assert "backup-test-failed" not in cluster.findings()


def test_killed_restore_test_is_cleaned_up_and_runs_again(lab):
    cluster = shared_cluster(lab)
    replica, backups = cluster.replicas()[0], cluster.backups()
    for label in (label for label, backup in backups.items() if backup["proven"]):
        cluster.pgbackrest(f"annotate --repo=1 --set={label} --annotation=proven=")  # so that a test is due
    copying = f"timeout 50 sh -c 'until [ -e {DATA}/copy-*/PG_VERSION ]; do sleep 0.02; done'"
    lab.sh(replica, f"docker exec -d {RESTORE_TEST} && {copying} && docker kill pgbackrest")
    assert cluster.exists(replica, f"{DATA}/copy-*/")

    cluster.apply(lambda settings: settings["backup"].update(prove_every="1h"))

    label = list(backups)[-1]
    until(lambda: cluster.backups()[label]["proven"], SCHEDULER_TIMEOUT, "another restore test")
    until(lambda: not cluster.exists(replica, f"{DATA}/copy-*/"), 30, "the copy to be removed")
    assert cluster.backups()[label]["usable"]
