"""Damage to the repository breaks a promise at once, and the printed remedy repairs it."""

import pytest
from tests.lab import s3
from tests.lab.backups import DATA, REPOSITORY, REPOSITORY_HOST, SCHEDULER_TIMEOUT, until
from tests.lab.faults import psql
from tests.lab.stalls import run_as_printed

from kbpg.capabilities.backup.health.promises import verifications
from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.cluster.assessment.promises import Outcome, Promise
from kbpg.engine.transport.host import Output

pytestmark = pytest.mark.layout("backup")


def stored(cluster, promise=Promise.RESTORE):
    fact, primary = BackupStateFact("/opt/keybuzz"), cluster.leader()
    state = fact.parse(Output(0, cluster.sh(primary, fact.script), ""))
    return next(each for each in verifications(primary, 1, state) if each.promise is promise)


def damage(cluster, command):
    cluster.sh(REPOSITORY_HOST, f"cd {REPOSITORY} && {command}")
    print(cluster.kbpg("backup", "list").output)
    found = stored(cluster)
    assert found.outcome is Outcome.FAILED, found
    return found


def repair(cluster, found):
    command = found.remedy[found.remedy.index("{kbpg}") :]
    run_as_printed({"remedy": command.format(kbpg=f"kbpg -i {cluster.inventory}")}, confirmations=0)
    assert stored(cluster, found.promise).outcome is Outcome.OK


@pytest.mark.keeps_cluster
def test_a_restore_passes_over_damaged_backups(cluster):
    table, intact = cluster.create_table(1), cluster.back_up("--full")
    overwritten, deleted = cluster.back_up("--full"), cluster.back_up("--full")
    assert stored(cluster).outcome is Outcome.OK

    bundle = f"$(ls -S backup/*/{overwritten}/bundle/* | head -n 1)"
    found = damage(
        cluster, f"rm -r backup/*/{deleted}; dd if=/dev/zero of={bundle} seek=9 count=9 conv=notrunc"
    )
    assert not cluster.backups()[deleted]["usable"]
    assert cluster.findings()["restore-would-fail"]["remedy"].endswith("backup --full")
    restored = cluster.restore_table(table, "latest")
    assert (restored["values"], restored["recovered"]["backup"]) == ([1], intact)
    repair(cluster, found)


@pytest.mark.keeps_cluster
def test_lost_permissions_and_info_files_cost_no_backup(cluster):
    table, label = cluster.create_table(1), cluster.back_up("--full")
    for command in (
        f"chown 0:0 backup/*/{label}/bundle/1",
        f"chmod 0 backup/*/{label}",
        "rm backup/*/backup.info*",
    ):
        repair(cluster, damage(cluster, command))

    found = damage(cluster, "rm archive/*/archive.info*")
    cluster.insert(table, 2)
    cluster.switch_wal()
    repair(cluster, found)
    cluster.archive(SCHEDULER_TIMEOUT)
    assert cluster.restored_rows(table, "latest") == [1, 2]


@pytest.mark.keeps_cluster
def test_an_archive_command_that_stores_nothing_is_noticed(cluster):
    def reconfigure(change):
        for host in cluster.db:
            psql(cluster, host, f"alter system {change};\nselect pg_reload_conf()")

    def failure():
        found = stored(cluster, Promise.RECORDING)
        return found.outcome is Outcome.FAILED and found

    reconfigure("set archive_command = '/bin/true'")
    try:
        s3.await_archiver(cluster, cluster.leader(), s3.write_segments(cluster, cluster.leader(), 2)[-1])
        found = until(failure, SCHEDULER_TIMEOUT, "the periodic verification")
    finally:
        reconfigure("reset archive_command")
    repair(cluster, found)


def test_without_a_copy_of_an_info_file_a_new_path_resumes_archiving(cluster):
    table = cluster.create_table(1)
    damage(cluster, "rm archive/*/archive.info*")
    cluster.everywhere("rm -f /opt/keybuzz/backup/state/*.archive.info", cluster.db)
    cluster.switch_wal()
    cluster.await_finding("archive-failing")
    assert "set another `path`" in cluster.fails("backup", "repair")

    cluster.set("backup", repositories=[{"type": "host", "path": "/srv/repository"}])
    cluster.apply()
    until(lambda: stored(cluster).outcome is Outcome.OK, 2 * SCHEDULER_TIMEOUT, "a new backup")
    assert cluster.restored_rows(table, "latest") == [1]


def test_replicas_below_the_disk_reserve_archive_the_wal_of_a_lost_primary(cluster):
    primary, replicas = cluster.leader(), tuple(cluster.replicas())
    whole_disk = r"""sed -i -E 's/(RESERVE_PERCENT=|"disk_reserve": )[0-9]+/\1100/' archive.env backup.json"""
    cluster.everywhere(f"cd /opt/keybuzz/backup && {whole_disk}", replicas)
    archiver = psql(cluster, primary, "select pid from pg_stat_activity where backend_type = 'archiver'")
    cluster.sh(primary, f"docker stop pgbackrest && docker exec patroni sh -c 'kill -STOP {archiver}'")
    segments = set(s3.write_segments(cluster, primary, 8))
    table = cluster.create_table(1)
    for host in replicas:
        cluster.await_rows_on(host, table, [1])
    assert not segments & cluster.archived()

    with cluster.powered_off(primary):
        until(lambda: segments <= cluster.archived(), 150, "the replicas to upload the WAL")
    assert not any(cluster.exists(host, f"{DATA}/.archive/*/discarded/*") for host in replicas)
