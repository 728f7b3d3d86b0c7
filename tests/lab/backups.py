"""Tables, WAL and faults for the tests of backups and restores."""

import json
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
from tests.lab.faults import psql
from tests.lab.harness import DB, CommandResult, Lab
from tests.lab.layouts import power

PROXY, REPOSITORY_HOST = "haproxy-01", "haproxy-02"
REPOSITORY = "/opt/keybuzz/backup/repository"
DATA = "/opt/keybuzz/postgres/data"
DATA_INSIDE = "/var/lib/postgresql/data"
WAL = f"{DATA}/pgdata/pg_wal"
SCHEDULER_TIMEOUT = 90
"""Seconds to wait for something that the backup agent does once a minute."""


def until(probe: Callable[[], Any], timeout: float, what: str) -> Any:
    """Return the first true result of `probe`; polls slowly, as most probes start a process."""
    deadline = time.monotonic() + timeout
    while not (result := probe()):
        assert time.monotonic() < deadline, f"timed out after {timeout:g} s waiting for {what}"
        time.sleep(0.5)
    return result


class BackupCluster(Lab):
    """A cluster with its repository on `REPOSITORY_HOST`."""

    proxy = PROXY

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab.directory, lab.inventory)

    # --- kbpg ---

    def kbpg(self, *args: str, **more: Any) -> CommandResult:
        ran = super().kbpg(*args, **more)
        print(f"{time.strftime('%X')} kbpg {' '.join(args)}: exit {ran.code} after {ran.seconds:.0f} s")
        assert "Traceback" not in ran.output, ran.output
        return ran

    def fails(self, *args: str) -> str:
        """Run a command that must exit with 1, and return its output on one line."""
        ran = self.kbpg("--yes", *args)
        assert ran.code == 1, ran.output
        return " ".join(ran.output.split())

    def interrupt(self, failpoint: str, *args: str, **more: Any) -> None:
        """Also wait for the commands that it leaves running on the hosts."""
        super().interrupt(failpoint, "--yes", *args, **more)
        print(f"{time.strftime('%X')} kbpg {' '.join(args)}: killed at {failpoint}")
        self.everywhere("flock --timeout 55 /run/kbpg.commands.lock true")

    def back_up(self, *options: str) -> str:
        running = "pgrep -f '^[^ ]*pgbackrest .* (backup|expire)( |$)' || true"
        until(lambda: not self.sh(self.leader(), running), 60, "the scheduled backup to finish")
        label = self.json("backup", *options)["backup"]
        # pgBackRest records whole seconds, so the recovery window of a backup opens with the next one.
        time.sleep(1 - time.time() % 1)
        return label

    def postpone_scheduled_backups(self) -> None:
        """Edit the inventory, so that none starts during a long test and makes a maintenance run skip."""
        self.set("backup", at=[f"{datetime.now(UTC) + timedelta(hours=12):%H:%M}"])

    def backups(self) -> dict[str, dict[str, Any]]:
        return {each["backup"]: each for each in self.json("backup", "list")["backups"]}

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
        with self.connect(self.proxy, 5432, admin=True, dbname=database) as connection:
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
            return self.sh(host, command, check=False).strip() == json.dumps(expected)

        until(replayed, SCHEDULER_TIMEOUT, f"the rows {expected} on {host}")

    def assert_rows_on_every_node(self, table: str, expected: list[int]) -> None:
        assert self.rows(table) == expected
        self.await_streaming(90)
        for host in self.replicas():
            self.await_rows_on(host, table, expected)

    def now(self) -> str:
        return self.sql("select clock_timestamp()").isoformat()

    def identifier(self) -> int:
        return self.sql("select system_identifier from pg_control_system()")

    def accepts(self, user: str, password: str, port: int = 5432) -> bool:
        address = self.addresses[PROXY]
        try:
            with psycopg.connect(
                host=address, port=port, dbname="keybuzz", user=user, password=password, connect_timeout=10
            ) as connection:
                connection.execute("select 1")
        except psycopg.OperationalError:
            return False
        return True

    def logins(self) -> set[tuple[str, str]]:
        values = self.credentials
        return {
            (values[f"POSTGRES_{kind}USER"], values[f"POSTGRES_{kind}PASS"]) for kind in ("APP_", "SUPER")
        }

    def accepted(self, logins: set[tuple[str, str]]) -> set[str]:
        return {user for user, password in logins if self.accepts(user, password)}

    def await_primary(self, *, other_than: str = "") -> None:
        def writable():
            try:
                address = self.sql("select host(inet_server_addr()), pg_current_xact_id()")
            except psycopg.Error:
                return False
            return address != self.addresses.get(other_than)

        until(writable, 90, "a primary that accepts writes")

    def replicas(self) -> list[str]:
        return sorted(set(DB) - {self.leader()})

    # --- WAL ---

    def switch_wal(self) -> str:
        """Complete the current segment without committing anything, and return its name."""
        return self.sql("select pg_walfile_name(pg_switch_wal()) from pg_logical_emit_message(false, '', '')")

    def archived(self) -> set[str]:
        files = self.sh(
            REPOSITORY_HOST, f"find {REPOSITORY}/archive -name '*-*.zst' -printf '%f\\n'", check=False
        )
        return {name.partition("-")[0] for name in files.split()}

    def archive(self, timeout: float = 45) -> str:
        """Complete the current segment, and wait until PostgreSQL has archived it."""
        segment, primary = self.switch_wal(), self.leader()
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
            psql(self, host, "checkpoint")

    def recycle(self, segment: str, *hosts: str) -> None:
        """Write WAL until these hosts have removed the segment from pg_wal."""

        def removed():
            for _ in range(3):
                self.switch_wal()
            self.checkpoint(*hosts)
            return not any(self.exists(host, f"{WAL}/{segment}") for host in hosts)

        until(removed, 90, f"{segment} to be recycled")

    # --- Hosts ---

    def pgbackrest_versions(self) -> tuple[str, str, str]:
        """Return those of archive_command, of the backup agents and of the repository server."""

        def running_in(container, hosts):
            outputs = self.everywhere(f"docker exec {container} pgbackrest version", hosts)
            return " ".join(sorted({text.split()[1] for text in outputs.values()}))

        return (
            running_in("patroni", DB),
            running_in("pgbackrest", DB),
            running_in("pgbackrest", [REPOSITORY_HOST]),
        )

    def exists(self, host: str, pattern: str) -> bool:
        return bool(self.sh(host, f"ls -d {pattern}", check=False))

    def data_directories(self) -> set[str]:
        return {name for names in self.everywhere(f"ls {DATA}", DB).values() for name in names.split()}

    def erase(self, *hosts: str) -> None:
        self.everywhere("docker ps -aq | xargs -r docker rm -f; rm -rf /opt/keybuzz", hosts)

    @contextmanager
    def fault(self, inject: str, revert: str, *hosts: str) -> Iterator[None]:
        try:
            self.everywhere(inject, hosts)
            yield
        finally:
            self.everywhere(revert, hosts)

    def stopped(self, host: str, container: str):
        return self.fault(f"docker stop {container}", f"docker start {container}", host)

    def read_only_repository(self):
        directories = f"find {REPOSITORY} -type d -print0 | xargs -0 chmod"
        return self.fault(f"{directories} u-w", f"{directories} u+w", REPOSITORY_HOST)

    @contextmanager
    def powered_off(self, host: str) -> Iterator[None]:
        power("kill", host)
        try:
            yield
        finally:
            power("start", host)
            until(lambda: self.sh(host, "pgrep -x sshd", check=False), 60, f"{host} to boot")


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
