"""Damaged backups are reported and avoided, and expiry keeps what a restore needs."""

import json

import pytest
from tests.lab.backups import DATA, REPOSITORY, REPOSITORY_HOST, sampling, until

pytestmark = pytest.mark.layout("backup")

AGENT = "docker exec -i pgbackrest python3 /etc/pgbackrest/backup.py"


def run_restore_test(cluster):
    """Return the job's final state."""
    replica = cluster.replicas()[0]
    cluster.sh(replica, f"echo '{{}}' | {AGENT} start-job test")

    def final_state():
        state = json.loads(cluster.sh(replica, f"{AGENT} wait-job test < /dev/null"))
        return None if state["status"] == "running" else state

    return until(final_state, 180, "the restore test")


def take_a_backup_that_fails_its_restore_test(cluster):
    label = cluster.back_up("--full")
    damage = f"""
      for file in {REPOSITORY}/backup/*/{label}/bundle/*; do
        size=$(stat -c %s "$file")
        head -c 4096 /dev/zero | dd of="$file" bs=1 seek=$((size / 2)) conv=notrunc status=none
      done"""
    cluster.sh(REPOSITORY_HOST, damage)
    assert f"the backup {label} cannot be used" in run_restore_test(cluster)["error"]


def take_a_backup_with_a_corrupt_page(cluster):
    table = cluster.create_table(1)
    cluster.checkpoint()
    file = cluster.sql(f"select pg_relation_filepath('{table}')")
    cluster.sh(cluster.leader(), f"printf XXXX | dd of={DATA}/pgdata/{file} bs=1 seek=4000 conv=notrunc")
    assert table in cluster.fails("backup", "--full")
    assert table in json.dumps(cluster.await_finding("backup-page-errors"))
    cluster.sql(f"drop table {table}")


@pytest.mark.keeps_cluster
def test_damaged_backups_are_not_restored_and_expire(cluster):
    table, intact = cluster.create_table(1), set(cluster.backups())
    take_a_backup_that_fails_its_restore_test(cluster)
    take_a_backup_with_a_corrupt_page(cluster)

    restored = cluster.restore_table(table, "latest")
    assert restored["values"] == [1]
    assert restored["recovered"]["backup"] in intact

    with sampling(cluster.switch_wal, interval=1):  # archiving must not make a backup fail at its start
        newest = cluster.back_up("--full")
    assert set(cluster.json("backup", "expire", "--keep-full", "1")["expired"]) > intact
    assert run_restore_test(cluster)["result"]["backup"] == newest


@pytest.mark.keeps_cluster
def test_a_backup_waits_for_the_locks_of_the_repository_server(cluster):
    """Any node's upload takes one of them, and the result of a restore test the other."""
    stanza = cluster.sh(REPOSITORY_HOST, f"ls {REPOSITORY}/backup").strip()
    hold = "".join(f"flock /tmp/pgbackrest/{stanza}-{kind}-1.lock " for kind in ("archive", "backup"))
    script = f"mkdir -p /tmp/pgbackrest && {hold} sleep 8 && touch /tmp/released"
    cluster.sh(REPOSITORY_HOST, f"docker exec -d pgbackrest sh -c '{script}'")
    label = cluster.json("backup")["backup"]
    cluster.sh(REPOSITORY_HOST, "docker exec pgbackrest rm /tmp/released")
    assert label in cluster.backups()


def backup_key(path):
    (line,) = [line for line in path.read_text().splitlines() if line.startswith("BACKUP_KEY=")]
    return line


def test_backups_are_encrypted_with_a_key_that_can_be_recovered(cluster):
    files = f"{REPOSITORY}/backup/*/2*/bundle/1 {REPOSITORY}/archive/*/*/*/*.zst"
    headers = cluster.sh(REPOSITORY_HOST, f"for file in {files}; do head -c 4 $file | od -An -tx1; done")
    assert headers
    assert "28 b5 2f fd" not in headers, "a file begins with zstd's magic number"

    path = cluster.directory / "credentials" / "postgres.env"
    key = backup_key(path)
    path.unlink()
    ran = cluster.kbpg("credentials", "recover", "--new-app-password")
    assert ran.code == 0, ran.output
    assert backup_key(path) == key
