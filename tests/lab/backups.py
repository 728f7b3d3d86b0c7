"""One small cluster with backups that the backup and restore tests share, and the faults they inject."""

from __future__ import annotations

import json
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest
from tests.lab.conftest import DB, CommandResult, Lab
from tests.lab.faults import psql

MARKS = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(900)]
PROXY, REPOSITORY_HOST = "haproxy-01", "haproxy-02"
REPOSITORY = "/opt/keybuzz/backup/repository"
DATA = "/opt/keybuzz/postgres/data"
DATA_INSIDE = "/var/lib/postgresql/data"
WAL = f"{DATA}/pgdata/pg_wal"
REUSABLE = "/opt/keybuzz/reusable-by-tests"
SCHEDULER_TIMEOUT = 90
"""Seconds to wait for something that the backup agent does once a minute."""

Change = Callable[[dict[str, Any]], None]


def write_inventory(lab: Lab, *changes: Change) -> Path:
    def edit(settings):
        repository = {"type": "host", "host": REPOSITORY_HOST}
        # Not restore_test_every: test_backup_upgrade.py gives this inventory to an older kbpg
        settings["backup"] = {"repositories": [repository], "prove_every": 0}
        settings["postgresql"]["parameters"] = {
            "wal_level": "logical",
            "min_wal_size": "32MB",
            "max_wal_size": "64MB",
            "wal_keep_size": "96MB",
            "max_slot_wal_keep_size": "160MB",
        }
        for change in changes:
            change(settings)

    return lab.edited(lab.directory / "restores.yaml", edit)


def until(probe: Callable[[], Any], timeout: float, what: str) -> Any:
    """Return the first true result of `probe`; polls slowly, as most probes start a process."""
    deadline = time.monotonic() + timeout
    while not (result := probe()):
        assert time.monotonic() < deadline, f"timed out after {timeout:g} s waiting for {what}"
        time.sleep(0.5)
    return result


class Cluster:
    """An inventory and the lab hosts that it describes."""

    def __init__(self, lab: Lab, inventory: Path) -> None:
        self.lab, self.inventory = lab, inventory

    # --- kbpg ---

    def run(self, *args: str) -> CommandResult:
        ran = self.lab.kbpg(*args, inventory=self.inventory, timeout=600)
        print(f"kbpg {' '.join(args)}: exit {ran.code} after {ran.seconds:.0f} s")
        assert "Traceback" not in ran.output, ran.output
        return ran

    def ok(self, *args: str) -> CommandResult:
        ran = self.run(*args)
        assert ran.code == 0, ran.output
        return ran

    def json(self, *args: str) -> dict[str, Any]:
        return json.loads(self.ok(*args, "--json").out)

    def apply(self, *changes: Change) -> None:
        write_inventory(self.lab, *changes)
        self.ok("apply-all", "--yes")

    def back_up(self, *options: str) -> str:
        running = "pgrep -f '^[^ ]*pgbackrest .* (backup|expire)( |$)' || true"
        until(lambda: not self.lab.sh(self.lab.leader(), running), 60, "the scheduled backup to finish")
        label = self.json("backup", *options)["backup"]
        # pgBackRest records whole seconds, so the recovery window of a backup opens with the next one.
        time.sleep(1 - time.time() % 1)
        return label

    def backups(self) -> dict[str, dict[str, Any]]:
        return {each["backup"]: each for each in self.json("backup", "list")["backups"]}

    def gaps(self) -> list[dict[str, Any]]:
        return self.json("backup", "list").get("gaps", [])

    def findings(self) -> dict[str, dict[str, Any]]:
        return {each["id"]: each for each in json.loads(self.run("diagnose", "--json").out)["findings"]}

    def await_finding(self, name: str) -> dict[str, Any]:
        return until(lambda: self.findings().get(name), SCHEDULER_TIMEOUT, f"the finding {name}")

    def restore_table(self, table: str, target: str, *options: str) -> dict[str, Any]:
        """Return the JSON result, with the restored rows under "values"."""
        result = self.json("restore", "--to", target, "--table", f"public.{table}", *options)
        result["values"] = self.rows(f"{result['schema']}.{table}")
        self.sql(f"drop schema {result['schema']} cascade")
        return result

    def restored_rows(self, table: str, target: str, *options: str) -> list[int]:
        return self.restore_table(table, target, *options)["values"]

    # --- SQL ---

    def sql(self, statement: str, database: str = "keybuzz") -> Any:
        with self.lab.connect(PROXY, 5432, admin=True, dbname=database) as connection:
            cursor = connection.execute(statement.encode())
            row = cursor.fetchone() if cursor.description else None
            return row[0] if row else None

    def create_table(self, *values: int, tablespace: str = "pg_default") -> str:
        name = unique("t")
        self.sql(f"create table {name} (n int) with (autovacuum_enabled = off) tablespace {tablespace}")
        self.insert(name, *values)
        return name

    def insert(self, table: str, *values: int, database: str = "keybuzz") -> None:
        for value in values:
            self.sql(f"insert into {table} values ({value})", database)  # noqa: S608

    def rows(self, table: str, database: str = "keybuzz") -> list[int]:
        return self.sql(f"select array(select n from {table} order by n)", database)  # noqa: S608

    def await_rows_on(self, host: str, table: str, expected: list[int]) -> None:
        query = f"select json_agg(n order by n) from {table}"  # noqa: S608
        command = f"docker exec -u 999 patroni psql -XAt -U kb_admin -d keybuzz -c '{query}'"

        def replayed():
            return self.lab.sh(host, command, check=False).strip() == json.dumps(expected)

        until(replayed, SCHEDULER_TIMEOUT, f"the rows {expected} on {host}")

    def now(self) -> str:
        return self.sql("select clock_timestamp()").isoformat()

    def identifier(self) -> int:
        return self.sql("select system_identifier from pg_control_system()")

    def accepts(self, user: str, password: str, port: int = 5432) -> bool:
        address = self.lab.addresses[PROXY]
        try:
            with psycopg.connect(
                host=address, port=port, dbname="keybuzz", user=user, password=password, connect_timeout=10
            ) as connection:
                connection.execute("select 1")
        except psycopg.OperationalError:
            return False
        return True

    def await_primary(self, *, other_than: str = "") -> None:
        def writable():
            try:
                address = self.sql("select host(inet_server_addr()), pg_current_xact_id()")
            except psycopg.Error:
                return False
            return address != self.lab.addresses.get(other_than)

        until(writable, 90, "a primary that accepts writes")

    def replicas(self) -> list[str]:
        return sorted(set(DB) - {self.lab.leader()})

    # --- WAL ---

    def switch_wal(self) -> str:
        """Complete the current segment without committing anything, and return its name."""
        return self.sql("select pg_walfile_name(pg_switch_wal()) from pg_logical_emit_message(false, '', '')")

    def archived(self, host: str = REPOSITORY_HOST, path: str = REPOSITORY) -> set[str]:
        files = self.lab.sh(host, f"find {path}/archive -name '*-*.zst' -printf '%f\\n'", check=False)
        return {name.partition("-")[0] for name in files.split()}

    def archive(self, timeout: float = 45) -> str:
        """Complete the current segment, and wait until PostgreSQL has archived it."""
        segment, primary = self.switch_wal(), self.lab.leader()
        status = f"{WAL}/archive_status/{segment}.ready"
        until(
            lambda: segment in self.archived() and not self.exists(primary, status),
            timeout,
            f"{segment} to be archived",
        )
        return segment

    def checkpoint(self, *hosts: str) -> None:
        self.sql("checkpoint")
        for host in hosts:
            psql(self.lab, host, "checkpoint")

    def recycle(self, segment: str, *hosts: str) -> None:
        """Write WAL until these hosts have removed the segment from pg_wal."""

        def removed():
            for _ in range(3):
                self.switch_wal()
            self.checkpoint(*hosts)
            return not any(self.exists(host, f"{WAL}/{segment}") for host in hosts)

        until(removed, 90, f"{segment} to be recycled")

    def remove_from_archive(self, segment: str) -> None:
        self.lab.sh(REPOSITORY_HOST, f"rm {REPOSITORY}/archive/*/*/*/{segment}-*")

    # --- Hosts ---

    def exists(self, host: str, pattern: str) -> bool:
        return bool(self.lab.sh(host, f"ls -d {pattern}", check=False))

    def pgbackrest(self, arguments: str) -> str:
        command = f"docker exec -i pgbackrest pgbackrest --stanza=keybuzz-{self.identifier()} {arguments}"
        return self.lab.sh(self.lab.leader(), command)

    def wipe(self, *hosts: str) -> None:
        self.lab.everywhere("docker ps -aq | xargs -r docker rm -f; rm -rf /opt/keybuzz", hosts)

    def free_mb(self, host: str, path: str) -> int:
        return int(self.lab.sh(host, f"df -m --output=avail {path}").split()[-1])

    def resize(self, host: str, path: str, free_mb: int) -> None:
        """Set the free space of a `small_disk`."""
        size = f"$(($(df -k --output=used {path} | tail -1) + {free_mb} * 1024))k"
        self.lab.sh(host, f"mount -o remount,size={size} {path}")

    @contextmanager
    def fault(self, inject: str, revert: str, *hosts: str) -> Iterator[None]:
        try:
            self.lab.everywhere(inject, hosts)
            yield
        finally:
            self.lab.everywhere(revert, hosts)

    def stopped(self, host: str, container: str):
        return self.fault(f"docker stop {container}", f"docker start {container}", host)

    def read_only_repository(self):
        directories = f"find {REPOSITORY} -type d -print0 | xargs -0 chmod"
        return self.fault(f"{directories} u-w", f"{directories} u+w", REPOSITORY_HOST)

    def small_disk(self, path: str, *hosts: str):
        """Move a directory to a file system that `resize` can shrink. Restarts the containers that use it."""
        stop = "set -e; users=$(docker ps -aq -f name=^patroni -f name=^pgbackrest); docker stop $users"
        mount = f"mv {path} {path}.disk; mkdir {path}; mount -t tmpfs -o size=2g tmpfs {path}"
        copy_in = f"cp -a {path}.disk/. {path}; rm -r {path}.disk"
        copy_out = f"cp -a {path} {path}.disk; umount {path}; mv -T {path}.disk {path}"
        start = "docker start $users"
        return self.fault(f"{stop}; {mount}; {copy_in}; {start}", f"{stop}; {copy_out}; {start}", *hosts)

    @contextmanager
    def powered_off(self, host: str) -> Iterator[None]:
        subprocess.run(["docker", "kill", f"kbpg-{host}"], check=True, capture_output=True)
        try:
            yield
        finally:
            subprocess.run(["docker", "start", f"kbpg-{host}"], check=True, capture_output=True)
            until(lambda: self.lab.sh(host, "pgrep -x sshd", check=False), 60, f"{host} to boot")

    @contextmanager
    def broken_on_failure(self) -> Iterator[None]:
        """Make the next test rebuild the cluster unless this block succeeds."""
        self.lab.sh(REPOSITORY_HOST, f"rm -f {REUSABLE}")
        yield
        self.lab.sh(REPOSITORY_HOST, f"touch {REUSABLE}")


def unique(prefix: str) -> str:
    return f"{prefix}_{uuid.uuid4().hex[:8]}"


@contextmanager
def sampling(probe: Callable[[], Any], interval: float = 0.2) -> Iterator[list[Any]]:
    """Collect the results of `probe` in the background while the block runs."""
    samples, active = [probe()], True

    def collect():
        while active:
            samples.append(probe())
            time.sleep(interval)

    with ThreadPoolExecutor(1) as pool:
        task = pool.submit(collect)
        try:
            yield samples
        finally:
            active = False
        task.result()


def new_cluster(lab: Lab, *changes: Change) -> Cluster:
    """Install a cluster on wiped hosts, and wait for its first backup."""
    lab.wipe()
    cluster = Cluster(lab, write_inventory(lab, *changes))
    cluster.ok("apply-all")
    lab.await_streaming(60)
    until(cluster.backups, 120, "the first backup")
    return cluster


def shared_cluster(lab: Lab) -> Cluster:
    """Return a healthy cluster with a new backup: the one that the previous test left, unless it is broken."""
    cluster = Cluster(lab, write_inventory(lab))
    if lab.sh(REPOSITORY_HOST, f"test -e {REUSABLE} && docker ps -q -f volume={REPOSITORY}", check=False):
        try:
            lab.await_streaming(30)
            if any(lab.everywhere(f"ls {DATA} | grep -vx pgdata || true", DB).values()):
                cluster.ok("restore", "--discard", "--yes")
            cluster.ok("apply-all", "--yes")
            cluster.await_primary()
            cluster.back_up()
            return cluster
        except AssertionError as error:
            print(f"rebuilding the cluster: {error}")
    cluster = new_cluster(lab)
    lab.sh(REPOSITORY_HOST, f"touch {REUSABLE}")
    return cluster
