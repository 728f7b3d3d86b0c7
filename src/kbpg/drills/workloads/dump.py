"""The workloads that run pg_dump and pg_restore on the controller."""

import os
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass

from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.sql import SQL, Identifier

from kbpg.common.errors import HostError
from kbpg.drills.workloads.clients import count_rows, numbered_rows
from kbpg.drills.workloads.outcomes import Disconnected, WorkloadError, expect
from kbpg.drills.workloads.routes import Route
from kbpg.engine.transport.host import Output, Writer
from kbpg.services.layout import patroni_image_name
from kbpg.steps.resources.container import CLIENT_ONE_OFF_OPTIONS

TABLES = ("orders", "customers")
ROWS = 50_000
TIMEOUT = 600.0

_DUMP_AND_RESTORE = """
set -eu
IFS= read -r PGPASSWORD
export PGPASSWORD
directory=$(mktemp -d)
trap 'rm -r "$directory"' EXIT
pg_dump --no-password --dbname="$1" --schema="$2" --format=directory --jobs=2 --file="$directory/dump"
pg_restore --no-password --dbname="$1" --clean --exit-on-error --jobs=2 "$directory/dump"
"""
_DUMP_SLOWLY = """
IFS= read -r PGPASSWORD
export PGPASSWORD
conninfo=$1 seconds=$2
shift 2
pg_dump --no-password --dbname="$conninfo" "$@" | { sleep "$seconds"; grep -c 'database dump complete'; }
"""
_FAILED_LOGIN = re.compile("connection to server at .* failed")
_LOST_CONNECTION = re.compile(
    "server closed the connection|terminating connection|SSL SYSCALL error|SSL error|SSL connection has been closed"
    "|could not (receive data from|send data to) server|connection to server was lost|no connection to the server"
)


@dataclass(frozen=True)
class ClientPrograms:
    """Where pg_dump and pg_restore run: `prefix` precedes each command on `controller`."""

    controller: Writer
    prefix: tuple[str, ...] = ()

    def run(self, argv: Sequence[str], stdin: bytes = b"") -> Output:
        return self.controller.run([*self.prefix, *argv], stdin=stdin, timeout=TIMEOUT, check=False)

    def has_version(self, major: int) -> bool:
        try:
            output = self.run(["pg_dump", "--version"])
        except HostError:
            return False
        return bool(re.search(rf"\(PostgreSQL\) {major}\b", output.stdout))


def find_client_programs(controller: Writer, major: int, ca_file: str | None) -> ClientPrograms | None:
    """Return the programs on the PATH, or else those in the controller's copy of the Patroni image.

    They must have the server's major version: an older pg_dump refuses the server, and a newer pg_restore sets
    parameters that it lacks.
    """
    container = (
        *("docker", "run", *CLIENT_ONE_OFF_OPTIONS, "--interactive", "--pull=never", "--tmpfs=/tmp"),
        f"--user={os.getuid()}",
        *([f"--volume={ca_file}:{ca_file}:ro"] if ca_file else []),
        patroni_image_name(major),
    )
    candidates = (ClientPrograms(controller), ClientPrograms(controller, container))
    return next((programs for programs in candidates if programs.has_version(major)), None)


def dump_and_restore(route: Route, programs: ClientPrograms) -> None:
    """Dump a schema and restore it in place, with two jobs each."""
    schema = f"scratch_{secrets.token_hex(4)}"
    tables = [Identifier(schema, name) for name in TABLES]
    with route.connect() as connection:
        connection.execute(SQL("create schema {}").format(Identifier(schema)))
        for table in tables:
            connection.execute(SQL("create table {} {}").format(table, numbered_rows(ROWS)))
            connection.execute(SQL("alter table {} add primary key (id)").format(table))
        _run_programs(route, programs, _DUMP_AND_RESTORE, schema)
        for table in tables:
            expect("rows restored", count_rows(connection, table), ROWS)
        connection.execute(SQL("drop schema {} cascade").format(Identifier(schema)))


def dump_slowly(route: Route, programs: ClientPrograms, tables: Sequence[str], seconds: float) -> None:
    """Dump tables to a reader that begins after `seconds`. Other tables are not locked, and may be dropped."""
    options = [f"--table=public.{name}" for name in tables]
    _run_programs(route, programs, _DUMP_SLOWLY, f"{seconds:g}", *options)


def _run_programs(route: Route, programs: ClientPrograms, script: str, *arguments: str) -> None:
    options = conninfo_to_dict(route.conninfo.reveal())
    password = options.pop("password", "")
    conninfo = make_conninfo("", **options)
    output = programs.run(["sh", "-c", script, "sh", conninfo, *arguments], f"{password}\n".encode())
    if output.ok:
        return
    lines = output.stderr.splitlines() or [f"pg_dump or pg_restore exited with code {output.status}"]
    if lost := next(filter(_LOST_CONNECTION.search, lines), None):
        raise Disconnected(lost)
    if _FAILED_LOGIN.search(lines[0]):
        raise ConnectionError(lines[0])
    raise WorkloadError(lines[0])
