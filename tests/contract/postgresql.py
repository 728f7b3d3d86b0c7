"""Two local PostgreSQL servers."""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.migration.servers import programs


class Servers:
    """The live cluster and a copy of it, each with a socket in its directory below `base`."""

    def __init__(self, base: Path, programs: Path) -> None:
        self.base, self.programs = base, programs
        self.copy, self.living = base / "copy", base / "living"
        # PostgreSQL refuses to run as root
        self._as = (
            ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"] if os.geteuid() == 0 else []
        )

    def run(self, program: str, *words: str | Path) -> None:
        done = subprocess.run(
            [*self._as, self.programs / program, *words],
            cwd=self.base,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr

    def start(self) -> None:
        if self._as:
            os.chown(self.base, 65534, 65534)
        self.run("initdb", "-D", self.copy, "-U", "admin", "-A", "trust", "-E", "UTF8", "--locale=C", "-N")
        shutil.copytree(self.copy, self.living, copy_function=shutil.copy2)
        for each in (self.living, *self.living.rglob("*")):
            os.chown(each, *((65534, 65534) if self._as else (-1, -1)))
        for each in (self.copy, self.living):
            with (each / "postgresql.conf").open("a") as file:
                file.write(
                    f"listen_addresses = ''\nunix_socket_directories = '{each}'\nfsync = off\nwal_level = logical\n"
                )
            self.run("pg_ctl", "-D", each, "-w", "-l", self.base / f"{each.name}.log", "start")
        self.both("create role owner; create role reader", "postgres")

    def stop(self) -> None:
        for each in (self.copy, self.living):
            if (each / "postmaster.pid").exists():
                self.run("pg_ctl", "-D", each, "-w", "-m", "immediate", "stop")

    def ask(self, where: Path, statements: str, database: str = "app") -> str:
        """Return psql's output. Each of the `statements` runs in its own transaction."""
        argv = [self.programs / "psql", "-XAtq", "-v", "ON_ERROR_STOP=1"]
        argv += ["-h", where, "-U", "admin", "-d", database]
        done = subprocess.run(argv, input=statements, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def rows(self, table: str) -> int:
        """Return the row count of a table in the live cluster, including its child tables."""
        return int(self.ask(self.living, f"select count(*) from {table}"))  # noqa: S608

    def living_data(self) -> list[str]:
        """Return the contents of the live database `app`, except the restored objects."""
        argv = [self.programs / "pg_dump", "-h", self.living, "-U", "admin", "-N", "restored_*", "app"]
        lines = subprocess.run(argv, capture_output=True, text=True, check=True).stdout.splitlines()
        return [line for line in lines if not re.match(r"\\(un)?restrict ", line)]  # a random word

    def both(self, statements: str, database: str = "app") -> None:
        for each in (self.copy, self.living):
            self.ask(each, statements, database)


@pytest.fixture(scope="module", params=[16, 18])
def servers(request: pytest.FixtureRequest) -> Iterator[Servers]:
    """Both servers, running."""
    with tempfile.TemporaryDirectory(prefix="kbpg-") as base:
        running = Servers(Path(base), programs(request.param))
        try:
            running.start()
            yield running
        finally:
            running.stop()


@pytest.fixture
def app(servers: Servers) -> Iterator[Servers]:
    """Both servers, with an empty database `app`."""
    servers.both("create database app", "postgres")
    yield servers
    for each in (servers.copy, servers.living):
        listed = "select datname from pg_database where oid >= 16384 and datname <> 'postgres'"
        for name in servers.ask(each, listed, "postgres").splitlines():
            servers.ask(each, f'drop database "{name}" with (force)', "postgres")
