"""Backups, table restores, point-in-time recovery and disaster recovery on lab hosts, while clients write."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest
from tests.lab.conftest import DB, STATISTICS, CommandResult, Lab, backing_up, killed_on_exit, listed
from tests.lab.load import writing

pytestmark = [pytest.mark.lab, pytest.mark.timeout(900)]

LONGEST = 5.0
"""Seconds that a PgBouncer client may wait during the cutover, on a machine that is busy with tests."""
LOST = 5.0
"""Seconds of changes that may be lost with all db hosts, while WAL is streamed to a proxy."""


def done(lab: Lab, path: Path, *args: str, timeout: float = 300) -> CommandResult:
    ran = lab.kbpg(*args, inventory=path, timeout=timeout)
    assert ran.code == 0, ran.output
    return ran


def ask(lab: Lab, query: str, **more: Any) -> Any:
    return lab.one("haproxy-01", 5432, query, admin=True, **more)


def tell(lab: Lab, statements: str) -> None:
    with lab.connect("haproxy-01", 5432, admin=True) as connection:
        connection.execute(statements.encode())


def moment(lab: Lab) -> str:
    """Return the current time, one second after the last backup and before the next write."""
    time.sleep(1.1)  # pgBackRest and users specify times in whole seconds
    found = str(ask(lab, "select date_trunc('second', clock_timestamp())::text"))
    time.sleep(1.1)
    return found


def test_backup_is_taken_listed_and_encrypted(lab: Lab, backed: Path) -> None:
    made = json.loads(done(lab, backed, "backup", "--json").out)
    found = listed(lab, backed)
    assert found["backups"][-1]["backup"] == made["backup"]
    assert found["problems"] == []
    assert "archived" in done(lab, backed, "backup", "check").out
    assert lab.kbpg("plan", inventory=backed).code == 0
    lab.sh("haproxy-02", "! grep -rqa 'kb_app' /opt/keybuzz/backup/repository")
    assert lab.kbpg("diagnose", inventory=backed).code == 0


def test_recovered_credentials_file_has_the_backup_key(lab: Lab, backed: Path) -> None:
    path = lab.directory / "credentials" / "postgres.env"
    kept = path.rename(path.with_name("kept-by-the-test.env"))
    try:
        done(lab, backed, "credentials", "recover", "--new-app-password")
        assert key_in(path) == key_in(kept)
    finally:
        kept.replace(path)


def key_in(path: Path) -> str:
    (line,) = [line for line in path.read_text().splitlines() if line.startswith("BACKUP_KEY=")]
    return line


def test_backups_encrypted_with_another_key_are_reported_before_any_change(lab: Lab, backed: Path) -> None:
    """The backups belong to an earlier cluster of the same name; the stanza name has its system identifier."""
    former = "/opt/keybuzz/backup/repository/backup/keybuzz-7722589778547270376"
    begins = (
        "U2FsdGVkX19Vn8vl8aPkoxol0kiAT5WbiIEPaXtxbEs="  # a pgBackRest backup.info, encrypted with another key
    )
    lab.sh("haproxy-02", f"mkdir {former} && echo {begins} | base64 -d > {former}/backup.info")
    try:
        ran = lab.kbpg("plan", inventory=backed)
        print(ran.output)
        assert f"{former}: the backups of an earlier cluster" in ran.output
        assert "kbpg does not delete these backups" in ran.output
        assert lab.kbpg("apply-all", inventory=backed).code == 1
    finally:
        lab.sh("haproxy-02", f"rm -r {former}")
    assert lab.kbpg("plan", inventory=backed).code == 0


def test_dropped_table_is_restored_into_a_new_schema(lab: Lab, backed: Path) -> None:
    """The application that owned the table can read it there and copy it back."""
    with lab.connect("haproxy-01", 6432) as application:
        application.execute("create table public.lost as select generate_series(1, 1000) as id")
        before = moment(lab)
        application.execute("drop table public.lost")
        words = ("restore", "--to", before, "--table", "public.lost")
        found = json.loads(done(lab, backed, *words, "--json").out)
        assert found["rows"] == 1000
        beside = f"select sum(id) from {found['schema']}.lost"  # noqa: S608
        assert application.execute(beside.encode()).fetchone() == (500_500,)
        assert ask(lab, "select to_regclass('public.lost') is null")
        back = done(lab, backed, *words)
        hint = re.search("alter table .* set schema public", back.out)
        assert hint
        application.execute(hint[0].encode())
        assert application.execute("select sum(id) from public.lost").fetchone() == (500_500,)
        application.execute("drop table public.lost")
    missing = lab.kbpg("restore", "--to", before, "--table", "public.never", inventory=backed)
    assert missing.code == 1
    assert 'relation "public.never" does not exist' in missing.err
    done(lab, backed, "restore", "--discard")
    assert not any(lab.everywhere("ls /opt/keybuzz/postgres/data | grep copy- || true", DB).values())


def test_database_is_restored_under_another_name_with_its_owner(lab: Lab, backed: Path) -> None:
    found = json.loads(done(lab, backed, "restore", "--to", "latest", "--database", "keybuzz", "--json").out)
    try:
        with lab.connect("haproxy-01", 6432, dbname=found["database"]) as application:
            application.execute("create table public.own (n int)")
    finally:
        tell(lab, f"drop database {found['database']} with (force)")


def test_restore_and_undo_while_clients_write(lab: Lab, backed: Path, speed_limit) -> None:
    """Restore to a point in time, then to an earlier one, then undo the second restore."""
    tell(lab, "create table steps (name text); insert into steps values ('first')")
    first = moment(lab)
    tell(lab, "insert into steps values ('second')")
    with writing(lab) as load:
        second = moment(lab)
        tell(lab, "insert into steps values ('third')")
        load.reset()
        there = done(lab, backed, "restore", "--to", second, "--yes", "--json")
        assert names(lab) == {"first", "second"}
        load.keep_writing_for(1)
        seen = load.seen()
        assert not seen.errors, seen
        speed_limit(seen.worst, LONGEST)
    assert json.loads(there.out)["leader"] == lab.leader()
    lab.await_streaming(60)
    tell(lab, "insert into steps values ('fourth')")
    done(lab, backed, "restore", "--to", first, "--yes")
    assert names(lab) == {"first"}
    done(lab, backed, "restore", "--undo", "--yes")
    assert names(lab) == {"first", "second", "fourth"}
    lab.await_streaming(60)
    done(lab, backed, "restore", "--discard", "--yes")
    left = lab.everywhere("ls /opt/keybuzz/postgres/data", DB)
    assert {text.strip() for text in left.values()} == {"pgdata"}
    assert lab.kbpg("plan", inventory=backed).code == 0


@pytest.mark.faults
def test_a_replica_without_the_wal_to_rewind_is_cloned(lab: Lab, backed: Path) -> None:
    """The replica was cloned after the recovery target."""
    tell(lab, "drop table if exists steps; create table steps (name text); insert into steps values ('old')")
    before = moment(lab)
    for _ in range(2):
        lab.one("haproxy-01", 5432, "select pg_switch_wal()", admin=True)
        tell(lab, "insert into steps values ('new')")
    for replica in (host for host in DB if host != lab.leader()):
        done(lab, backed, "reinit", replica, "--yes")
    done(lab, backed, "restore", "--to", before, "--yes")
    assert names(lab) == {"old"}
    lab.await_streaming(10)
    done(lab, backed, "restore", "--discard", "--yes")


def names(lab: Lab) -> set[str]:
    found = ask(lab, "select json_agg(name) from steps")
    return set(found)


@contextmanager
def restoring_until_cutover(
    lab: Lab, backed: Path, *words: str, said: str = "replacing its data directory"
) -> Iterator[subprocess.Popen[str]]:
    """Start a restore to when the table `steps` had the row `old` but not `new`, and wait for the cutover.

    `said` selects another line of output to wait for.
    """
    tell(lab, "drop table if exists steps; create table steps (name text); insert into steps values ('old')")
    before = moment(lab)
    tell(lab, "insert into steps values ('new')")
    process = lab.start("restore", "--to", before, "--yes", *words, inventory=backed)
    with killed_on_exit(process):
        assert process.stderr
        assert any(said in line for line in process.stderr), "it never got there"
        yield process


def guarded(lab: Lab) -> bool:
    """Whether the cutover guards are still running. Until they exit, the old primary may accept a write and step
    down.
    """
    found = lab.everywhere("grep -alsE '[k]bpg-guard|[s]et-aside' /proc/[0-9]*/cmdline || true", DB)
    return any(found.values())


def take_over(lab: Lab) -> None:
    """Promote another node, and let the former primary follow it."""
    former = lab.leader()
    lab.sh(former, "docker stop -t 30 patroni")
    try:
        lab.until(lambda: writes(lab), 90, "a write to another leader")
    finally:
        lab.sh(former, "docker start patroni")


@pytest.mark.faults
def test_failover_while_the_copy_is_queried_aborts_the_restore(lab: Lab, backed: Path) -> None:
    """The copy and the new primary have started timelines with the same number."""
    asking = ("--show", "select pg_sleep(60)")
    with restoring_until_cutover(lab, backed, *asking, said="is ready on") as process:
        take_over(lab)
        _, error = process.communicate(timeout=180)
    assert process.returncode == 1
    assert "the primary has changed since the copy was made" in error
    assert names(lab) == {"old", "new"}
    lab.await_streaming(60)
    left = lab.everywhere("ls /opt/keybuzz/postgres/data", DB)
    assert {text.strip() for text in left.values()} == {"pgdata"}


@pytest.mark.faults
def test_failover_after_a_killed_cutover_keeps_the_restored_data(lab: Lab, backed: Path) -> None:
    with restoring_until_cutover(lab, backed) as process:
        assert process.stderr
        assert any("is the primary; clients of" in line for line in process.stderr), "it never got there"
        lab.until(lambda: not lab.rest(lab.leader()).get("pause"), 60, "Patroni is resumed")
        lab.until(lambda: "quorum_standby" in roles(lab), 120, "a replica that may take over")
        os.kill(process.pid, signal.SIGKILL)
    take_over(lab)
    said = lab.kbpg("apply-all", inventory=backed, timeout=300)
    assert said.code == 0, said.output
    assert "the original data is live" not in said.err
    assert names(lab) == {"old"}
    lab.await_streaming(90)
    left = lab.everywhere("ls /opt/keybuzz/postgres/data", DB)
    assert sum("pgdata.before-" in text for text in left.values()) == 1, "--undo needs it"
    done(lab, backed, "restore", "--discard", "--yes")


@pytest.mark.faults
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL])
def test_copy_of_an_interrupted_restore_stays_until_discarded(lab: Lab, backed: Path, how: int) -> None:
    asking = ("--show", "select pg_sleep(5)")
    with restoring_until_cutover(lab, backed, *asking, said="is ready on") as process:
        os.kill(process.pid, how)
        process.wait(30)
    assert "restore-copy" in findings(lab, backed)
    done(lab, backed, "restore", "--discard")
    left = lab.everywhere("ls /opt/keybuzz/postgres/data", DB)
    assert {text.strip() for text in left.values()} == {"pgdata"}
    assert "restore-copy" not in findings(lab, backed)


@pytest.mark.faults
@pytest.mark.parametrize("tenths", range(0, 50, 5))
def test_killed_cutover_serves_either_the_original_or_the_restored_data(
    lab: Lab, backed: Path, tenths: int
) -> None:
    """Whenever kbpg is killed, writes resume by themselves, and the next command reports which data is served."""
    with restoring_until_cutover(lab, backed) as process:
        time.sleep(tenths / 10)
        os.kill(process.pid, signal.SIGKILL)
    lab.until(lambda: writes(lab), 40, "a write, without another kbpg")
    lab.until(lambda: not guarded(lab), 40, "the guard has decided")
    served = names(lab)
    assert served in ({"old"}, {"old", "new"})
    assert "restore-unfinished" in findings(lab, backed)
    said = lab.kbpg("apply-all", inventory=backed, timeout=300)
    assert said.code == 0, said.output
    assert names(lab) == served
    assert ("the restored data is live" in said.err) == (served == {"old"}), said.err
    lab.await_streaming(60)
    if served == {"old"}:
        done(lab, backed, "restore", "--undo", "--yes")
        assert names(lab) == {"old", "new"}
    done(lab, backed, "restore", "--discard", "--yes")


@pytest.mark.faults
@pytest.mark.parametrize("tenths", range(0, 50, 5))
def test_primary_loses_power_during_the_cutover(lab: Lab, backed: Path, tenths: int) -> None:
    """Whichever data is served afterwards, the other still exists once the host is back."""
    leader = lab.leader()
    with restoring_until_cutover(lab, backed) as process:
        time.sleep(tenths / 10)
        subprocess.run(["docker", "kill", f"kbpg-{leader}"], check=True, capture_output=True)
        try:
            # Until then, HAProxy may send one connection to the restored data and the next one to the lost host
            lab.until(lambda: marked_down(lab, leader), 60, "HAProxy has noticed the power loss")
            lab.until(lambda: writes(lab), 60, "a write, without the host")
            served = names(lab)
            process.wait(120)
        finally:
            subprocess.run(["docker", "start", f"kbpg-{leader}"], check=True, capture_output=True)
    lab.until(lambda: lab.sh(leader, "docker ps -q", check=False) != "", 60, "the host is back")
    said = lab.kbpg("apply-all", inventory=backed, timeout=300)
    assert said.code == 0, said.output
    assert names(lab) == served
    lab.await_streaming(90)
    if served == {"old"}:
        done(lab, backed, "restore", "--undo", "--yes")
        assert names(lab) == {"old", "new"}
    done(lab, backed, "restore", "--discard", "--yes")
    left = lab.everywhere("ls /opt/keybuzz/postgres/data", DB)
    assert {text.strip() for text in left.values()} == {"pgdata"}


# --- Disks too small for two copies of the data


ROOM = 240
"""The most MiB of free disk space: less than a restore requires for the smallest copy."""
WAL_KEPT = 130
"""MiB of WAL that no checkpoint removes. More than that does not count as data, because it can become free space."""
DATA = "/opt/keybuzz/postgres/data"
_SMALL = f"""
set -e
docker stop --time 60 patroni pgbackrest
mkdir -p {DATA}.small
data=$(du -sm --exclude=pg_wal {DATA} | cut -f1)
wal=$(du -sm {DATA}/pgdata/pg_wal | cut -f1)
mount -t tmpfs -o size=$((data + (wal < {WAL_KEPT} ? wal : {WAL_KEPT}) + {ROOM}))m tmpfs {DATA}.small
cp -a {DATA}/. {DATA}.small/
chown --reference={DATA} {DATA}.small
chmod --reference={DATA} {DATA}.small
mount --bind {DATA}.small {DATA}
docker start patroni pgbackrest"""
_LARGE = f"""
set -e
mountpoint -q {DATA} || exit 0
docker stop --time 60 patroni pgbackrest
umount {DATA}
rm -rf {DATA}/*
cp -a {DATA}.small/. {DATA}/
umount {DATA}.small
rmdir {DATA}.small
docker start patroni pgbackrest"""


def little_wal(settings: dict[str, Any]) -> None:
    """Limit PostgreSQL's WAL to what fits into `ROOM`, as kbpg does for a disk that it knows to be small."""
    backing_up(settings)
    sizes = {"max_wal_size": "64MB", "min_wal_size": "32MB", "wal_keep_size": f"{WAL_KEPT}MB"}
    settings["postgresql"]["parameters"] = sizes


@pytest.fixture
def small_disks(lab: Lab, backed: Path) -> Iterator[Path]:
    """The cluster of `backed`, with its data on small in-memory file systems."""
    path = lab.edited(lab.directory / "small.yaml", little_wal)
    lab.apply(path)
    done(lab, path, "backup")  # a copy must replay all newer WAL
    by_node(lab, _SMALL)
    yield path
    lab.kbpg("restore", "--discard", "--yes", inventory=path)
    by_node(lab, _LARGE)
    lab.apply(backed)
    path.unlink()


def by_node(lab: Lab, script: str) -> None:
    """Run it on one db host at a time, the primary last."""
    for host in sorted(DB, key=[lab.leader()].count):
        lab.sh(host, script, timeout=120)
        lab.await_streaming(60)


def streaming(lab: Lab) -> list[str]:
    """Return the states of the primary's replicas."""
    return [each["state"] for each in lab.rest(lab.leader()).get("replication", ())]


def roles(lab: Lab) -> set[str]:
    """Return the members' roles according to Patroni."""
    return {each["role"] for each in lab.rest(lab.leader(), "/cluster")["members"]}


@pytest.mark.faults
def test_there_and_back_where_no_disk_has_room_for_the_data_twice(
    lab: Lab, small_disks: Path, speed_limit
) -> None:
    tell(lab, "drop table if exists steps; create table steps (name text); insert into steps values ('old')")
    with writing(lab) as load:
        before = moment(lab)
        tell(lab, "insert into steps values ('new')")
        refused = lab.kbpg("restore", "--to", before, "--yes", inventory=small_disks)
        assert refused.code == 1
        assert "--make-room" in refused.err
        lab.await_streaming(1)
        load.reset()
        done(lab, small_disks, "restore", "--to", before, "--yes", "--make-room")
        load.keep_writing_for(1)
        seen = load.seen()
        assert not seen.errors, seen
        speed_limit(seen.worst, LONGEST)
    assert names(lab) == {"old"}
    assert streaming(lab) == ["streaming"]
    assert "restore --discard" in lab.kbpg("plan", inventory=small_disks).output
    undone = done(lab, small_disks, "restore", "--undo", "--yes")
    assert names(lab) == {"old", "new"}
    assert "no disk space for a clone" in undone.output
    assert streaming(lab) == ["streaming"]
    done(lab, small_disks, "restore", "--discard", "--yes")
    lab.await_streaming(60)
    assert {text.strip() for text in lab.everywhere(f"ls {DATA}", DB).values()} == {"pgdata"}
    assert names(lab) == {"old", "new"}


@pytest.mark.faults
@pytest.mark.parametrize(
    "said", ["removing the replica's data", "is ready on", "replacing its data directory"]
)
def test_killed_restore_with_make_room_gets_its_replica_back(lab: Lab, small_disks: Path, said: str) -> None:
    """--discard turns the host whose data was removed back into a replica."""
    tell(lab, "drop table if exists steps; create table steps (name text); insert into steps values ('old')")
    before = moment(lab)
    tell(lab, "insert into steps values ('new')")
    process = lab.start("restore", "--to", before, "--yes", "--make-room", inventory=small_disks)
    with killed_on_exit(process):
        assert process.stderr
        assert any(said in line for line in process.stderr), "it never got there"
        time.sleep(1)
        os.kill(process.pid, signal.SIGKILL)
    lab.until(lambda: writes(lab), 40, "a write, without another kbpg")
    served = names(lab)
    done(lab, small_disks, "resume")
    assert names(lab) == served
    if served == {"old"}:
        done(lab, small_disks, "restore", "--undo", "--yes")
    assert names(lab) == {"old", "new"}
    done(lab, small_disks, "restore", "--discard", "--yes")
    lab.await_streaming(60)


def marked_down(lab: Lab, host: str) -> bool:
    statistics = lab.sh("haproxy-01", f"curl -sf {lab.curl('haproxy-01', STATISTICS, '/;csv')}")
    return any(row.startswith(f"primary,{host},") and ",DOWN" in row for row in statistics.splitlines())


def writes(lab: Lab) -> bool:
    try:
        tell(lab, "create table if not exists tried (n int)")
    except psycopg.Error:
        return False
    return True


@pytest.mark.faults
def test_disaster_recovery_from_the_repository_alone(lab: Lab, backed: Path) -> None:
    """The newest backup is on a timeline that a restore has abandoned."""
    tell(lab, "create table kept as select generate_series(1, 100) as id")
    before = moment(lab)
    tell(lab, "insert into kept values (-1)")
    done(lab, backed, "backup")
    done(lab, backed, "restore", "--to", before, "--yes")
    done(lab, backed, "backup", "check")
    lab.everywhere("docker ps -aq | xargs -r docker rm -f >/dev/null")
    lab.everywhere("rm -rf /opt/keybuzz", (*DB, "haproxy-01"))
    refused = lab.kbpg("restore", "--from-nothing", "--table", "public.kept", inventory=backed)
    assert refused.code == 2
    done(lab, backed, "restore", "--from-nothing", timeout=600)
    assert ask(lab, "select sum(id) from kept") == 5050
    lab.await_streaming(60)
    assert lab.kbpg("plan", inventory=backed).code == 0
    again = lab.kbpg("restore", "--from-nothing", inventory=backed)
    assert again.code == 1
    assert "already has a cluster" in again.err


def with_stream(settings: dict[str, Any]) -> None:
    backing_up(settings)
    settings["backup"]["stream_wal"] = True


@pytest.fixture
def streamed(lab: Lab, backed: Path) -> Iterator[Path]:
    """The cluster with backups, streaming its WAL to the proxy that has the repository."""
    path = lab.edited(lab.directory / "streamed.yaml", with_stream)
    lab.apply(path)
    yield path
    lab.apply(backed)
    lab.sh("haproxy-02", "! docker inspect kbpg-wal-stream && ! ls /opt/keybuzz/backup/repository/stream")
    path.unlink()


@pytest.mark.faults
def test_streamed_wal_survives_the_simultaneous_loss_of_all_db_hosts(lab: Lab, streamed: Path) -> None:
    """Their disks are lost too. All acknowledged rows are restored, except those of the last few seconds."""
    tell(lab, "drop table if exists moments; create table moments (n int)")
    acknowledged: list[float] = []
    with lab.connect("haproxy-01", 5432, admin=True) as connection:
        writer = threading.Thread(target=write_timestamped_rows, args=(connection, acknowledged), daemon=True)
        writer.start()
        lab.until(lambda: len(acknowledged) > 500, 60, "500 rows")
        with ThreadPoolExecutor(len(DB)) as pool:
            list(pool.map(lambda name: outer("kill", name), DB))
        connection.close()
        writer.join(30)
    with ThreadPoolExecutor(len(DB)) as pool:
        list(pool.map(lambda name: come_back_empty(lab, name), DB))
    done(lab, streamed, "restore", "--from-nothing", timeout=600)
    restored = ask(lab, "select count(*) from moments")
    assert acknowledged[-1] - acknowledged[min(restored, len(acknowledged)) - 1] < LOST
    lab.until(lambda: "backup-stream" not in findings(lab, streamed), 60, "WAL is streamed again")
    lab.await_streaming(60)
    assert lab.kbpg("plan", inventory=streamed).code == 0


def write_timestamped_rows(connection: psycopg.Connection[Any], acknowledged: list[float]) -> None:
    """Write one row per transaction until the connection is lost, and record when each was acknowledged."""
    with suppress(psycopg.Error):
        while True:
            connection.execute("insert into moments values (%s)", (len(acknowledged),))
            acknowledged.append(time.monotonic())


def outer(command: str, host: str) -> None:
    """Power a lab host off or on."""
    subprocess.run(["docker", command, f"kbpg-{host}"], check=True, capture_output=True)


def come_back_empty(lab: Lab, host: str) -> None:
    """Start a host, and remove its data before Docker restarts the containers."""
    outer("start", host)
    lab.sh(host, "rm -rf /opt/keybuzz || true")  # the old containers may have started and be writing
    lab.until(lambda: lab.sh(host, "docker info >/dev/null 2>&1 && echo up", check=False) != "", 60, "Docker")
    lab.sh(host, "docker ps -aq | xargs -r docker rm -f >/dev/null; rm -rf /opt/keybuzz")


@pytest.mark.faults
def test_stopped_wal_receiver_is_reported_and_resumes(lab: Lab, streamed: Path) -> None:
    """The restarted receiver streams again, even if the primary has removed WAL in the meantime."""
    lab.sh("haproxy-02", "docker stop kbpg-wal-stream")
    try:
        lab.until(lambda: "backup-stream" in findings(lab, streamed), 30, "backup-stream")
        tell(lab, "create table if not exists away (n int); select pg_switch_wal()")
        done(lab, streamed, "backup", "check")
    finally:
        lab.sh("haproxy-02", "docker start kbpg-wal-stream")
    lab.until(lambda: "backup-stream" not in findings(lab, streamed), 60, "WAL is streamed again")


@pytest.mark.faults
def test_damaged_backup_is_reported_and_not_used(lab: Lab, backed: Path) -> None:
    done(lab, backed, "backup", "--full")
    tell(lab, "drop table if exists intact; create table intact as select generate_series(1, 100) as id")
    label = json.loads(done(lab, backed, "backup", "--full", "--json").out)["backup"]
    damage = f"""
      for file in /opt/keybuzz/backup/repository/backup/*/{label}/bundle/*; do
        size=$(stat -c %s "$file")
        head -c 4096 /dev/urandom | dd of="$file" bs=1 seek=$((size / 2)) conv=notrunc status=none
      done"""
    lab.sh("haproxy-02", damage)
    replica = next(name for name in DB if name != lab.leader())
    proof = "docker exec pgbackrest python3 /etc/pgbackrest/backup.py prove"
    said = lab.sh(replica, f"{proof} 2>&1 || true", timeout=300)
    assert f"the backup {label} cannot be used" in said

    def named() -> bool:
        found = json.loads(lab.kbpg("diagnose", "--json", inventory=backed).out)["findings"]
        return any(each["id"] == "backup-damaged" and label in each["seen"] for each in found)

    lab.until(named, 90, "backup-damaged")
    problems = {each["backup"]: each["problem"] for each in listed(lab, backed)["backups"]}
    assert problems[label]
    back = done(lab, backed, "restore", "--to", "latest", "--table", "public.intact", "--json")
    assert json.loads(back.out)["rows"] == 100
    newest = json.loads(done(lab, backed, "backup", "--full", "--json").out)["backup"]
    proven = json.loads(lab.sh(replica, proof, timeout=300))
    assert proven["backup"] == newest
    lab.until(lambda: "backup-damaged" not in findings(lab, backed), 90, "a later full backup is enough")


@pytest.mark.faults
def test_two_minute_repository_outage_is_reported_and_loses_no_wal(
    lab: Lab, backed: Path, speed_limit
) -> None:
    """Clients are unaffected, kbpg reports the outage, and all WAL is archived afterwards."""
    with writing(lab) as load:
        load.keep_writing_for(1)
        load.reset()
        began = time.monotonic()
        lab.sh("haproxy-02", "docker pause pgbackrest")
        try:
            # `diagnose` in a loop would take the CPU that the lab hosts share, and Patroni would miss health checks.
            load.keep_writing_for(110 - (time.monotonic() - began))
            assert "backup-repository" in findings(lab, backed)
            load.keep_writing_for(120 - (time.monotonic() - began))
        finally:
            lab.sh("haproxy-02", "docker unpause pgbackrest")
        seen = load.seen()
        assert not seen.errors, seen
        speed_limit(seen.worst, LONGEST)
        last = ask(lab, "select pg_walfile_name(pg_current_wal_lsn())")
        archived = f"select last_archived_wal >= '{last}' from pg_stat_archiver"  # noqa: S608
        lab.until(lambda: bool(ask(lab, archived)), 240, "all WAL is archived")
    lab.until(lambda: lab.kbpg("diagnose", inventory=backed).code == 0, 90, "nothing left to say")


def findings(lab: Lab, path: Path) -> set[str]:
    return {each["id"] for each in json.loads(lab.kbpg("diagnose", "--json", inventory=path).out)["findings"]}
