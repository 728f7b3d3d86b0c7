"""PostgreSQL on a restored copy. It listens only on a socket in this container and runs no background workers."""

from __future__ import annotations

import json
import math
import os
import re
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from kbpg.common.wait import Poll
from kbpg.on_host.backup import cluster, host
from kbpg.on_host.own_sessions import (
    format_options,
    own_settings,
)
from kbpg.on_host.protocol import AgentError

if TYPE_CHECKING:
    import psycopg

Session: TypeAlias = "psycopg.Connection[Any]"

SOCKET = Path("/run/postgresql")
_PSQL_SETTINGS = {
    "search_path": "pg_catalog,pg_temp",
    "jit": "off",
    "session_replication_role": "replica",
    "temp_file_limit": "-1",
    "kbpg.allow_ddl": "on",
}
"""Event triggers do not fire: they might write elsewhere, or refuse."""
_OPTIONS = {
    "listen_addresses": "",
    "port": "5432",
    "external_pid_file": "",
    "ident_file": "/dev/null",
    "ssl": "off",
    "shared_buffers": "128MB",
    "huge_pages": "off",
    # New WAL stays in pg_wal, marked for archiving, until the copy becomes the primary or is removed
    "archive_mode": "on",
    "archive_command": "",
    "archive_library": "",
    "wal_keep_size": "0",
    "synchronous_standby_names": "",
    "primary_conninfo": "",
    "hot_standby": "off",
    "max_worker_processes": "0",  # no subscriptions, and no job schedulers such as pg_cron
    "max_logical_replication_workers": "0",
    "autovacuum": "off",
    "logging_collector": "off",
    "log_destination": "stderr",
    "log_min_messages": "warning",
    "log_error_verbosity": "default",
    "lc_messages": "C",
    "log_connections": "off",
    "log_disconnections": "off",
    # Statements may hold password verifiers
    "log_statement": "none",
    "log_min_duration_statement": "-1",
    "log_min_error_statement": "panic",
    "pg_stat_statements.track": "none",
    "pgaudit.log": "none",
}


def psql_environment() -> dict[str, str]:
    return {"PGOPTIONS": format_options(own_settings(host.settings().postgresql) | _PSQL_SETTINGS)}


def dump_environment() -> dict[str, str]:
    settings = own_settings(host.settings().postgresql)
    del settings["client_encoding"]  # the text of an SQL_ASCII database may not be valid UTF-8
    return {**os.environ, "PGOPTIONS": format_options(settings)}


def quote_literal(text: str) -> str:
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def quote_ident(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'


def first_error(text: str) -> str:
    lines = text.strip().splitlines() or ["the PostgreSQL client was killed"]
    errors = (found[1] for line in lines if (found := re.search("(?:ERROR|FATAL):  (.*)", line)))
    return next(errors, lines[0]).encode(errors="replace").decode()


def psql(conninfo: str, statements: str, env: Mapping[str, str]) -> str:
    argv = ["psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-d", conninfo, "-f", "-"]
    done = subprocess.run(
        argv,
        env={**env, **psql_environment()},
        input=statements,
        capture_output=True,
        errors="surrogateescape",  # shared catalogs and dumps may be in another encoding
        check=False,
    )
    if done.returncode:
        raise AgentError(first_error(done.stderr))
    return done.stdout.strip()


@contextmanager
def open_session(conninfo: str, env: Mapping[str, str]) -> Iterator[Session]:
    """Connect as `psql` does. Database errors become `AgentError`."""
    import psycopg

    try:
        with psycopg.connect(
            conninfo,
            passfile=env.get("PGPASSFILE"),
            connect_timeout=env.get("PGCONNECT_TIMEOUT"),
            options=psql_environment()["PGOPTIONS"],
            autocommit=True,
        ) as session:
            yield session
    except psycopg.Error as error:
        raise AgentError(error.diag.message_primary or first_error(str(error))) from error


class Instance:
    """The server on the data directory `path`. Only one runs at a time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.log = path.with_name(f"{path.name}.log")

    def conninfo(self, database: str) -> str:
        return cluster.conninfo(host=SOCKET, port=5432, user=host.settings().superuser, dbname=database)

    def execute(self, statements: str, database: str = "postgres") -> str:
        return psql(self.conninfo(database), statements, os.environ)

    def query_column(self, query: str, database: str = "postgres") -> list[Any]:
        rows = self.execute(f"select json_agg(value) from ({query}) as rows (value)", database)  # noqa: S608
        return list(json.loads(rows or "[]"))

    def databases(self) -> list[str]:
        """Return the databases that accept connections."""
        return self.query_column("select datname from pg_database where datallowconn and datconnlimit <> -2")

    def _pid_file(self) -> list[str]:
        with suppress(OSError):
            return (self.path / "postmaster.pid").read_text(encoding="utf-8").splitlines()
        return []

    def is_running(self) -> bool:
        """Return whether it runs in this container. After a restart, its PID may be another process's."""
        with suppress(OSError, IndexError):
            return Path(f"/proc/{self._pid_file()[0]}/cwd").samefile(self.path)
        return False

    def start(
        self, options: Mapping[str, str] | None = None, check: Callable[[], None] = lambda: None
    ) -> None:
        """Start it unless it runs, and wait until it accepts connections. `check` is called meanwhile."""
        if self.is_running():
            return
        (self.path / "postmaster.pid").unlink(missing_ok=True)
        self._unload_missing_libraries()
        (hba := SOCKET / "pg_hba.conf").write_text("local all all trust\n", encoding="utf-8")
        values = {**_OPTIONS, "unix_socket_directories": SOCKET, "hba_file": hba, **(options or {})}
        argv = ["postgres", "-D", str(self.path), *(f"-c{name}={value}" for name, value in values.items())]
        with self.log.open("wb") as output:
            process = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
            )
        for _ in Poll(math.inf, 0.05):
            if "".join(self._pid_file()[7:8]).strip() == "ready":
                return
            check()
            if process.poll() is not None:
                raise AgentError(f"PostgreSQL did not start on the copy: {self.fatal_error()}")

    def _unload_missing_libraries(self) -> None:
        """Remove libraries from the backup's shared_preload_libraries that have since been removed from the image."""
        file = self.path / "postgresql.conf"
        directory = Path(f"/usr/lib/postgresql/{host.settings().postgresql}/lib")

        def keep_installed(line: re.Match[bytes]) -> bytes:
            names = (each.strip() for each in line[2].decode().split(","))
            kept = [name for name in names if not name.isidentifier() or (directory / f"{name}.so").exists()]
            return line[1] + ",".join(kept).encode()

        before = file.read_bytes()
        after = re.sub(rb"(?m)^(shared_preload_libraries = ')([ -&(-~]*)", keep_installed, before)
        if after != before:
            host.write_durably(file, after)

    def fatal_error(self) -> str:
        lines = self.log.read_text(encoding="utf-8", errors="replace").splitlines()
        errors = [found[1] for line in lines if (found := re.search(r"(?:FATAL|PANIC):  (.*)", line))]
        reasons = [each for each in errors if not each.startswith("the database system is ")]
        return (reasons or errors or lines or ["its log is empty"])[-1]

    def stop(self, mode: str = "fast") -> None:
        argv = ["pg_ctl", "stop", "--wait", "--timeout=3600", f"--mode={mode}", f"--pgdata={self.path}"]
        if self.is_running() and subprocess.run(argv, check=False, capture_output=True).returncode:
            raise AgentError(f"PostgreSQL on {self.path} does not stop")

    def clear_recovery_settings(self) -> None:
        for file in (self.path / "postgresql.conf", self.path / "postgresql.auto.conf"):
            lines = file.read_bytes().splitlines(keepends=True)
            prefixes = (
                b"restore_command",
                b"recovery_target",
                b"recovery_min_apply_delay",
                b"# Recovery settings generated by pgBackRest",
            )
            host.write_durably(file, b"".join(line for line in lines if not line.startswith(prefixes)))
        host.remove_durably(self.path / "standby.signal")
