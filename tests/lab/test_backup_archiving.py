"""The WAL archive stays complete and keeps working through failovers, conflicts and outages."""

import json
import shlex
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from tests.lab.backups import (
    DATA,
    DATA_INSIDE,
    MARKS,
    PROXY,
    REPOSITORY_HOST,
    SCHEDULER_TIMEOUT,
    WAL,
    shared_cluster,
    until,
)
from tests.lab.conftest import DB

pytestmark = MARKS

TESTED_VERSION = "2.55.1"
SFTP = "/home/kbpg/repository"


def test_failover_during_a_repository_outage_loses_no_wal(lab):
    cluster = shared_cluster(lab)
    table, primary, gaps = cluster.create_table(), lab.leader(), cluster.gaps()
    cluster.archive()
    segments = set()
    with cluster.stopped(REPOSITORY_HOST, "pgbackrest"):
        for n in (1, 2, 3, 4):
            cluster.insert(table, n)
            segments.add(cluster.switch_wal())
        during_outage = cluster.now()
        with cluster.powered_off(primary):
            cluster.await_primary(other_than=primary)
    lab.await_streaming(180)
    cluster.insert(table, 5, 6, 7)

    assert cluster.restored_rows(table, "latest") == [1, 2, 3, 4, 5, 6, 7]
    until(lambda: segments <= cluster.archived(), SCHEDULER_TIMEOUT, "the WAL written during the outage")
    assert cluster.restored_rows(table, during_outage) == [1, 2, 3, 4]
    listing = cluster.json("backup", "list")
    assert len(listing["gaps"]) == len(gaps)
    assert listing["window"][-1]["to"] is None


def test_a_backup_starts_while_wal_is_archived_without_a_pause(lab):
    cluster = shared_cluster(lab)
    table, done = cluster.create_table(), Event()
    ready = "select count(*) from pg_ls_archive_statusdir() where name like '%.ready'"

    def write_wal():
        while not done.wait(0.1):
            cluster.sql(f"insert into {table} values (1); select pg_switch_wal()")  # noqa: S608
            until(lambda: cluster.sql(ready) < 3, SCHEDULER_TIMEOUT, "the archiver")

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write_wal)
        try:
            labels = {cluster.back_up() for _ in range(3)}
        finally:
            done.set()
    writer.result()
    assert len(labels & cluster.backups().keys()) == 3


def test_archive_command_works_outside_the_data_directory(lab):
    """Patroni runs it that way, with an absolute path, before it rewinds a former primary."""
    cluster = shared_cluster(lab)
    segment = cluster.archive()
    cluster.remove_from_archive(segment)
    command = cluster.sql("show archive_command")
    command = command.replace("%p", f"{DATA_INSIDE}/pgdata/pg_wal/{segment}").replace("%f", segment)

    lab.sh(lab.leader(), f"docker exec -u 999 -w / patroni sh -c {shlex.quote(command)}")

    until(lambda: segment in cluster.archived(), 45, "the agent to upload the spooled segment")


def archive_under_another_name(cluster, segment, name):
    with cluster.fault(f"cp -p {WAL}/{segment} {DATA}/{name}", f"rm {DATA}/{name}", cluster.lab.leader()):
        cluster.pgbackrest(f"archive-push {DATA_INSIDE}/{name}")


def test_leftover_segment_past_the_end_of_a_timeline_is_set_aside(lab):
    cluster = shared_cluster(lab)
    table, old_timeline = cluster.create_table(1), cluster.archive()[:8]
    cluster.ok("switchover", "--yes")
    lab.await_streaming(60)
    primary, first, second = lab.leader(), cluster.archive(), cluster.archive()
    leftover = old_timeline + second[8:]
    archive_under_another_name(cluster, first, leftover)
    checksum = lab.sh(primary, f"sha1sum {WAL}/{second}").split()[0]
    ready = f"{WAL}/archive_status/{leftover}.ready"
    plant = f"cp -p {WAL}/{second} {WAL}/{leftover} && install -o 999 -g 999 -m 600 /dev/null {ready}"

    with cluster.fault(plant, f"rm -f {ready}", primary):
        cluster.insert(table, 2)
        cluster.archive()
        until(lambda: not cluster.exists(primary, ready), 30, "the leftover to leave the archive queue")

    until(
        lambda: cluster.exists(primary, f"{DATA}/.archive/*/set-aside/{leftover}*"), 45, "it to be set aside"
    )
    assert checksum in lab.sh(primary, f"sha1sum {DATA}/.archive/*/set-aside/{leftover}*")
    assert "archive-conflict" not in cluster.findings()
    assert cluster.restored_rows(table, "latest") == [1, 2]
    cluster.back_up()


def test_conflict_on_the_current_timeline_is_critical_until_repaired(lab):
    cluster = shared_cluster(lab)

    def healthy():
        return json.loads(cluster.run("status", "--json").out)["status"] == "healthy"

    until(healthy, SCHEDULER_TIMEOUT, "a healthy cluster")
    with cluster.broken_on_failure():
        previous, table = cluster.archive(), cluster.create_table(1)
        current = cluster.sql("select pg_walfile_name(pg_current_wal_lsn())")
        archive_under_another_name(cluster, previous, current)
        assert cluster.switch_wal() == current

        until(lambda: not healthy(), SCHEDULER_TIMEOUT, "status to report the stuck archive")
        finding = cluster.await_finding("archive-conflict")
        assert finding["severity"] == "critical"
        assert "backup repair" in finding["remedy"]

        cluster.ok("backup", "repair", "--yes")
        cluster.insert(table, 2)
        cluster.archive()
        assert cluster.restored_rows(table, "latest") == [1, 2]
        until(healthy, SCHEDULER_TIMEOUT, "a healthy cluster")
        assert "archive-conflict" not in cluster.findings()


def test_replica_catches_up_from_the_archive(lab):
    cluster = shared_cluster(lab)
    table, primary, replica = cluster.create_table(1), lab.leader(), cluster.replicas()[-1]
    identity = f"stat -c '%i %w' {DATA}/pgdata/PG_VERSION"
    before = lab.sh(replica, identity)
    with cluster.broken_on_failure():
        with cluster.stopped(replica, "patroni"):
            cluster.insert(table, 2)
            cluster.recycle(cluster.switch_wal(), primary)
            cluster.insert(table, 3)

        cluster.await_rows_on(replica, table, [1, 2, 3])
        lab.await_streaming(60)
    assert lab.sh(replica, identity) == before, "the replica was cloned again"


def test_unresponsive_repository_does_not_hold_up_the_other(lab):
    cluster = shared_cluster(lab)
    second = {
        "type": "sftp",
        "address": lab.addresses[PROXY],
        "port": 2222,
        "user": "kbpg",
        "key": lab.settings["ssh"]["key"],
        "fingerprint": lab.sh(PROXY, "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key").split()[1],
        "path": SFTP,
    }
    serve = "/usr/sbin/sshd -p 2222 -o PidFile=/run/sftp.pid -o 'Subsystem sftp internal-sftp'"

    def backups_in_second():
        return set(lab.sh(PROXY, f"ls {SFTP}/backup/*/2*/backup.manifest", check=False).split())

    with cluster.fault(serve, f"kill $(cat /run/sftp.pid); rm -rf {SFTP}", PROXY):
        cluster.apply(lambda settings: settings["backup"]["repositories"].append(second))
        before = until(backups_in_second, SCHEDULER_TIMEOUT, "the first backup in the second repository")
        table, segments = cluster.create_table(), set()
        with cluster.fault("docker pause pgbackrest", "docker unpause pgbackrest", REPOSITORY_HOST):
            for n in range(8):
                cluster.insert(table, n)
                segments.add(cluster.switch_wal())

            until(
                lambda: segments <= cluster.archived(PROXY, SFTP), 60, "8 segments in the healthy repository"
            )
            assert cluster.restored_rows(table, "latest") == list(range(8))
            ran = cluster.run("backup")
            assert backups_in_second() - before, ran.output

        until(lambda: segments <= cluster.archived(), SCHEDULER_TIMEOUT, "the first repository to catch up")
        cluster.apply()


def test_every_host_runs_the_pinned_pgbackrest_version(lab):
    cluster = shared_cluster(lab)
    started = lab.started()

    cluster.apply(lambda settings: settings["versions"].update(pgbackrest=TESTED_VERSION))

    assert lab.started() == started, "the tested version is not the default"
    for container, hosts in (("patroni", DB), ("pgbackrest", (*DB, REPOSITORY_HOST))):
        versions = lab.everywhere(f"docker exec {container} pgbackrest version", hosts)
        assert set(versions.values()) == {f"pgBackRest {TESTED_VERSION}\n"}


def test_archiving_continues_while_patroni_has_another_pgbackrest_version(lab):
    """The state between steps 02 and 07. The lab has one version, so a copy gets another version number."""
    cluster = shared_cluster(lab)
    primary, other = lab.leader(), "2.99.9"
    inside = "nsenter -m -p -t $(docker inspect -f '{{.State.Pid}}' patroni)"
    replace = f"""set -e
        docker exec patroni cat /usr/bin/pgbackrest | LC_ALL=C sed 's/{TESTED_VERSION}/{other}/g' > {DATA}/.other
        chmod 755 {DATA}/.other
        {inside} mount --bind {DATA_INSIDE}/.other /usr/bin/pgbackrest"""

    with cluster.fault(replace, f"{inside} umount -l /usr/bin/pgbackrest && rm {DATA}/.other", primary):
        assert other in lab.sh(primary, "docker exec patroni pgbackrest version")
        segments = {cluster.switch_wal() for _ in range(3)}
        until(lambda: segments <= cluster.archived(), 45, "3 segments in the archive")
    cluster.archive(SCHEDULER_TIMEOUT)
