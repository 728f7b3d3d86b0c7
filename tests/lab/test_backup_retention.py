"""A repository that fills up: the warning, expiry, and the policy that keeps the primary running."""

import configparser
import hashlib
import json

from tests.lab.backups import (
    DATA,
    MARKS,
    REPOSITORY,
    REPOSITORY_HOST,
    SCHEDULER_TIMEOUT,
    shared_cluster,
    until,
)
from tests.lab.conftest import DB

pytestmark = MARKS


def test_full_repository_is_announced_and_can_be_expired(lab):
    cluster = shared_cluster(lab)
    table, older = cluster.create_table(1), set(cluster.backups())
    newest = cluster.back_up("--full")
    filler = f"{REPOSITORY}/filler"
    with (
        cluster.small_disk(REPOSITORY, REPOSITORY_HOST),
        cluster.fault(f"fallocate -l 200M {filler}", f"rm {filler}", REPOSITORY_HOST),
    ):
        cluster.resize(REPOSITORY_HOST, REPOSITORY, free_mb=3)
        assert cluster.await_finding("backup-repository-space")["severity"] == "warning"

        cluster.resize(REPOSITORY_HOST, REPOSITORY, free_mb=0)
        cluster.insert(table, 2)
        failures = "select failed_count from pg_stat_archiver"
        before = cluster.sql(failures)
        cluster.switch_wal()
        until(lambda: cluster.sql(failures) > before, 60, "archiving to fail")

        assert set(cluster.json("backup", "expire", "--keep-full", "1", "--yes")["expired"]) == older
        assert list(cluster.backups()) == [newest]
        cluster.archive()
        assert cluster.restored_rows(table, "latest") == [1, 2]


def backdate(cluster, labels, days):
    """Make backups older in pgBackRest's backup.info: retention counts days, and the lab's clock cannot be set."""
    path = f"backup/keybuzz-{cluster.identifier()}/backup.info"
    info = configparser.RawConfigParser(delimiters="=", strict=False)
    info.optionxform = str
    info.read_string(cluster.pgbackrest(f"repo-get {path}"))
    info.remove_option("backrest", "backrest-checksum")
    for label in labels:
        backup = json.loads(info["backup:current"][label])
        for key in ("backup-timestamp-start", "backup-timestamp-stop"):
            backup[key] -= days * 86400
        info["backup:current"][label] = json.dumps(backup, separators=(",", ":"))
    text, members = "", []
    for name in info.sections():
        text += f"[{name}]\n" + "".join(f"{key}={value}\n" for key, value in info.items(name))
        members.append(f'"{name}":{{' + ",".join(f'"{key}":{value}' for key, value in info.items(name)) + "}")
    checksum = hashlib.sha1(f"{{{','.join(members)}}}".encode(), usedforsecurity=False).hexdigest()
    text += f'[backrest]\nbackrest-checksum="{checksum}"'
    for name in (path, f"{path}.copy"):
        cluster.pgbackrest(f"repo-put {name} <<'INFO'\n{text}\nINFO")


def test_lower_retention_takes_effect_without_another_backup(lab):
    cluster = shared_cluster(lab)
    older = set(cluster.backups())
    needed, newest = cluster.back_up("--full"), cluster.back_up("--full")
    backdate(cluster, {*older, needed}, days=2)
    assert set(cluster.backups()) == {*older, needed, newest}

    cluster.apply(lambda settings: settings["backup"].update(keep="1d", full_every="1d"))

    until(lambda: not older & set(cluster.backups()), SCHEDULER_TIMEOUT, "old backups to expire")
    assert list(cluster.backups()) == [needed, newest]


def test_wal_is_discarded_before_the_data_disks_fill_and_the_gap_is_recorded(lab):
    cluster = shared_cluster(lab)
    table, written = cluster.create_table(), {}

    def enough_space():
        cluster.checkpoint(*DB)
        return all(cluster.free_mb(host, DATA) > 80 for host in DB)

    with cluster.broken_on_failure(), cluster.small_disk(DATA, *DB):
        lab.await_streaming(90)
        cluster.await_primary()
        cluster.archive()
        before, started = set(cluster.backups()), cluster.sql("select pg_postmaster_start_time()")
        for host in DB:
            cluster.resize(host, DATA, free_mb=280)
        with cluster.read_only_repository():
            for n in range(30):  # 480 MB of WAL
                cluster.insert(table, n)
                written[cluster.switch_wal()] = cluster.now()
                if n % 3 == 2:
                    until(enough_space, 45, "WAL to be discarded from the nearly full data disks")
            assert cluster.sql("select pg_postmaster_start_time()") == started
            for host in DB:
                cluster.resize(host, DATA, free_mb=2000)
        lab.await_streaming(60)
        cluster.await_finding("archive-discarded")

        until(lambda: set(cluster.backups()) - before, 2 * SCHEDULER_TIMEOUT, "a backup after the gap")
        lost, gaps = sorted(set(written) - cluster.archived()), cluster.gaps()
        assert lost
        assert all(any(gap["first"] <= segment <= gap["last"] for gap in gaps) for segment in lost), gaps
        ran = cluster.run("restore", "--to", written[lost[-1]], "--table", f"public.{table}")
        assert ran.code == 1, ran.output
        assert cluster.restored_rows(table, "latest") == list(range(30))
    lab.wipe()  # archive-discarded is reported for a day
