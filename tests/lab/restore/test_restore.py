"""Point-in-time recovery of the whole cluster: it serves the original or the restored data, and keeps the other."""

import os
import signal
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest
from tests.lab.backups import DATA, sampling, until
from tests.lab.harness import DB, ENVIRONMENT, killed_on_exit
from tests.lab.load import Load
from tests.lab.snapshots import TABLESPACES

pytestmark = pytest.mark.layout("backup")

SPOOL_OWNED_BY_ROOT = f"mkdir -p -m 700 {DATA}/.archive; chown -R 0:0 {DATA}/.archive"
SLOW_SHUTDOWN = f"""
archiver=$(pgrep -f '^postgres: .*archiver'); kill -STOP $archiver
(while [ -d /proc/$archiver ] && ! grep -q stopping {DATA}/pgdata/postmaster.pid; do sleep 0.3; done
 sleep 8; kill -CONT $archiver) >/dev/null 2>&1 &
"""
"""The postmaster waits for its archiver, which is frozen until 8 s into the next shutdown."""
SUSPENDING_KBPG = """
import os, signal
from kbpg.__main__ import main
from kbpg.capabilities.backup.operations import restore

restore.checkpoint = lambda *_: os.kill(os.getpid(), signal.SIGSTOP)
main()
"""
"""Runs kbpg, which suspends itself once the copy is running."""


def rotate_passwords(cluster):
    """Return the revoked logins."""
    before = cluster.logins()
    cluster.json("credentials", "rotate", "app", "superuser", "replication")
    return before


def create_table_in_a_new_tablespace(cluster):
    cluster.everywhere(f"install -d -o 999 -g 999 -m 700 {TABLESPACES}/extra", DB)
    cluster.sql(f"create tablespace extra location '{TABLESPACES}/extra'")
    return cluster.create_table(1, tablespace="extra")


def test_restore_with_a_tablespace_new_passwords_and_troubled_replicas(cluster):
    table = create_table_in_a_new_tablespace(cluster)
    with closing(Load(cluster, clients=2)) as clients:
        target = cluster.now()
        cluster.insert(table, 2)
        revoked = rotate_passwords(cluster)
        cluster.everywhere(f"{SPOOL_OWNED_BY_ROOT}; {SLOW_SHUTDOWN}", cluster.replicas())

        with sampling(lambda: cluster.accepted(revoked), interval=1) as accepted:
            assert not cluster.json("restore", "--to", target)["problems"]

        clients.keep_writing_for(0)
        assert clients.stop().errors == ()
    assert not any(accepted), "a revoked password worked during the restore"
    assert cluster.accepted(cluster.logins()) == {"kb_app", "kb_admin"}
    cluster.json("restore", "discard")
    cluster.insert(table, 3)
    cluster.assert_rows_on_every_node(table, [1, 3])
    assert cluster.data_directories() == {"pgdata"}


def assert_served_without_kbpg(cluster, table, expected):
    guards = "grep -alsE '[k]bpg-guard' /proc/[0-9]*/cmdline || true"
    until(lambda: not any(cluster.everywhere(guards, DB).values()), 60, "the cutover guard to exit")
    cluster.await_primary()
    assert cluster.rows(table) == expected


def test_a_killed_cutover_is_finished_once_the_old_primary_has_stopped(cluster):
    table, target = create_table_in_a_new_tablespace(cluster), cluster.now()
    cluster.insert(table, 2)

    cluster.interrupt("restore.resume-clients", "restore", "--to", target)
    assert_served_without_kbpg(cluster, table, [1])
    assert "restore-unfinished" in cluster.findings()
    cluster.insert(table, 3)
    for phase in ("keep-old-data", "resume-patroni", "rejoin-replicas", "clean-up"):
        cluster.interrupt(f"restore.{phase}", "apply-all")
    assert "the restored data is live" in cluster.apply().err
    cluster.assert_rows_on_every_node(table, [1, 3])

    # Before that point it is rolled back, and the data that the undo returns to must survive
    cluster.interrupt("restore.stop-primary", "restore", "undo")
    assert_served_without_kbpg(cluster, table, [1, 3])
    cluster.interrupt("restore.update-logins", "restore", "undo")
    assert_served_without_kbpg(cluster, table, [1, 2])


def test_latest_includes_the_commits_since_a_declined_restore(cluster):
    table = cluster.create_table(1)
    declined = cluster.kbpg("restore", "--to", "latest")
    assert declined.code != 0, declined.output
    assert "copy-restored" in cluster.data_directories()
    cluster.insert(table, 2)

    assert not cluster.json("restore", "--to", "latest")["reused"]
    cluster.assert_rows_on_every_node(table, [1, 2])


def test_the_copy_of_a_killed_cutover_is_reused(cluster):
    table, target = create_table_in_a_new_tablespace(cluster), cluster.now()
    cluster.insert(table, 2)

    # The copy is running on its new timeline by then
    cluster.interrupt("restore.pause-clients", "restore", "--to", target)
    assert_served_without_kbpg(cluster, table, [1, 2])
    assert "the restored copy is kept: a restore" in " ".join(cluster.apply().err.split())
    assert cluster.data_directories() >= {"pgdata", "copy-restored"}
    findings = cluster.findings()
    assert "restore-copy" in findings
    assert "restore-unfinished" not in findings
    cluster.insert(table, 3)
    cluster.assert_rows_on_every_node(table, [1, 2, 3])
    revoked = rotate_passwords(cluster)

    restored = cluster.json("restore", "--to", target)
    assert restored["reused"]
    assert not restored["problems"]
    assert not cluster.accepted(revoked)
    cluster.insert(table, 4)
    cluster.assert_rows_on_every_node(table, [1, 4])
    cluster.json("backup", "check")
    cluster.json("restore", "discard")
    assert cluster.data_directories() == {"pgdata"}


def test_a_suspended_kbpg_does_not_stop_the_primary_after_the_guard_has_rolled_back(cluster):
    table, target, primary = cluster.create_table(1), cluster.now(), cluster.leader()
    cluster.insert(table, 2)
    start_time = cluster.rest(primary)["postmaster_start_time"]
    words = ["-i", str(cluster.inventory), "--yes", "restore", "--to", target]
    argv = [sys.executable, "-c", SUSPENDING_KBPG, *words]
    started = subprocess.Popen(argv, env=ENVIRONMENT, stderr=subprocess.PIPE, text=True)
    with killed_on_exit(started) as process:
        change = os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        assert change.si_code == os.CLD_STOPPED, process.communicate()
        assert_served_without_kbpg(cluster, table, [1, 2])
        process.send_signal(signal.SIGCONT)
        _, errors = process.communicate(timeout=180)

    assert process.returncode == 1, errors
    assert "lost contact with the cutover guard" in " ".join(errors.split())
    assert cluster.rest(primary)["postmaster_start_time"] == start_time
    cluster.insert(table, 3)
    cluster.assert_rows_on_every_node(table, [1, 2, 3])


@contextmanager
def restoring_until_the_copy_is_in_place(cluster, target):
    """Yield the command and the copy's host."""
    with killed_on_exit(cluster.start("restore", "--yes", "--to", target)) as process:
        line = next(line for line in process.stderr if "replacing its data directory" in line)
        (host,) = (name for name in DB if name in line)
        cluster.sh(host, f"until [ -e {DATA}/pgdata/archive.hold ]; do sleep 0.02; done")
        yield process, host


def test_the_original_data_is_served_if_the_copys_host_loses_power(cluster):
    table, target, primary = cluster.create_table(1), cluster.now(), cluster.leader()
    cluster.insert(table, 2)
    with restoring_until_the_copy_is_in_place(cluster, target) as (process, host), cluster.powered_off(host):
        print(process.stderr.read())
        assert process.wait() == 1
        assert not cluster.rest(primary).get("pause")
        cluster.insert(table, 3)

    reported = " ".join(cluster.apply().err.split())
    assert "the original data is live" in reported
    cluster.assert_rows_on_every_node(table, [1, 2, 3])
    # Patroni starts with its host, and usually rewinds the copy before kbpg gets there
    is_kept = "copy-restored" in cluster.data_directories()
    assert ("the restored copy is kept" if is_kept else "the restored copy is lost") in reported
    cluster.json("restore", "discard")
    assert cluster.data_directories() == {"pgdata"}


def test_the_original_data_survives_a_power_loss_of_the_old_primary(cluster):
    """The copy is served if the leader lock expires before kbpg rolls back."""
    table, target, primary = cluster.create_table(1), cluster.now(), cluster.leader()
    cluster.insert(table, 2)
    with restoring_until_the_copy_is_in_place(cluster, target) as (process, _), cluster.powered_off(primary):
        print(process.stderr.read())
        assert process.wait() == 1
        cluster.await_primary(other_than=primary)
        cluster.insert(table, 3)
        served = cluster.rows(table)

    cluster.apply()
    cluster.assert_rows_on_every_node(table, served)
    if served != [1, 2, 3]:
        assert served == [1, 3]
        cluster.interrupt("restore.update-logins", "restore", "undo")
        assert_served_without_kbpg(cluster, table, [1, 2])
