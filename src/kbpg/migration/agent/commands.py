"""The agent's commands. Each takes its arguments from a JSON object, and returns a JSON value.

`source`, `target` and `server` are libpq parameters. `databases` maps each database to its slot on the source.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Any

import psycopg

from kbpg.migration.agent import (
    MARKER,
    UPGRADE,
    AgentError,
    cutover,
    ddl_block,
    fence,
    obstacles,
    replication,
    resync,
    schema,
    search_path,
    sequences,
    verify,
)
from kbpg.migration.agent.catalog import list_databases, list_relations
from kbpg.migration.agent.importing import STAGING, Import
from kbpg.migration.agent.pg_upgrade import Conversion
from kbpg.migration.agent.replication import Link
from kbpg.migration.agent.server import Server

Parameters = Mapping[str, str]
COMMANDS: dict[str, Callable[..., Any]] = {}


def command(function: Callable[..., Any]) -> Callable[..., Any]:
    COMMANDS[function.__name__] = function
    return function


def _exclusive(parameters: Parameters) -> Server:
    server = Server(parameters)
    server.stop_earlier_agents()
    return server


def _upgrade_link(source: Parameters, target: Parameters, databases: Mapping[str, str]) -> Link:
    return Link(UPGRADE, _exclusive(source), _exclusive(target), {name: name for name in databases})


def _analyze(server: Server, database: str, jobs: int = 2) -> None:
    argv = ["vacuumdb", "--analyze-only", f"--jobs={jobs}", f"--dbname={server.conninfo(database)}"]
    done = subprocess.run(
        ["env", "PGOPTIONS=-c default_transaction_read_only=off -c statement_timeout=0", *argv],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise AgentError(f"could not analyze database {database}", done.stderr.splitlines()[-8:])


# --- Upgrade ---


@command
def check_upgrade(server: Parameters, mode: str, hosts: int, **image: Any) -> list[dict[str, Any]]:
    return [
        asdict(each)
        for each in obstacles.upgrade_obstacles(Server(server), mode, hosts, obstacles.Image(**image))
    ]


@command
def system_identifier(server: Parameters) -> str:
    return str(Server(server).main.value("select system_identifier from pg_control_system()") % (1 << 64))


@command
def publish(server: Parameters) -> list[str]:
    """Block DDL and publish all tables. Return the databases."""
    primary = _exclusive(server)
    databases = list_databases(primary)
    for name in databases:
        session = primary.database(name)
        # A database that was restored from the time of an earlier upgrade still has these
        replication.unpublish(session, UPGRADE)
        ddl_block.allow_ddl(session)
        ddl_block.block_ddl(session)
        replication.publish(session, UPGRADE, list_relations(session))
        schema.record_expressions(session, UPGRADE, schema.list_expressions(session, UPGRADE))
    return databases


@command
def initialize(**arguments: Any) -> None:
    Conversion(**arguments).initialize()


@command
def convert(replica: bool, **arguments: Any) -> str:
    """Return the LSN up to which a replica has the primary's changes."""
    conversion = Conversion(**arguments)
    position = conversion.promote_replica() if replica else ""
    conversion.upgrade()
    return position


@command
def subscribe(source: Parameters, server: Parameters, databases: Mapping[str, str], start: str = "") -> None:
    target = _exclusive(server)
    for name, slot in databases.items():
        replication.set_publishing(target.database(name), UPGRADE, not fence.is_fenced(target))
        replication.subscribe(target.database(name), UPGRADE, Server(source).conninfo(name), slot, start)


@command
def analyze(server: Parameters) -> None:
    """After pg_upgrade: update the extension that kbpg itself queries, record the schema, and collect statistics."""
    primary = Server(server)
    for name in list_databases(primary):
        if primary.database(name).rows("select from pg_extension where extname = 'pg_stat_statements'"):
            primary.database(name).run("alter extension pg_stat_statements update")
        if schema.has_recorded_expressions(session := primary.database(name), UPGRADE):
            schema.record_expressions(session, UPGRADE, schema.list_expressions(session, UPGRADE))
    for name in list_databases(primary):
        _analyze(primary, name)


@command
def verify_upgrade(skip_checksums: bool = False, **arguments: Any) -> dict[str, Any]:
    link = _upgrade_link(**arguments)
    for pair in link.pairs:
        search_path.copy_to_functions(*pair)
    # A role that still owns objects on the target cannot be dropped there; `verify` names them
    with suppress(psycopg.errors.DependentObjectsStillExist):
        cutover.require_everything_replicated(link)
    return asdict(verify.verify(link, skip_checksums=skip_checksums))


@command
def stop_following(**arguments: Any) -> None:
    """Prepare a `resync`, unless the schemas differ. A recreated slot must not be followed before that."""
    link = _upgrade_link(**arguments)
    if not fence.is_fenced(link.target):
        raise AgentError("the other cluster is open to clients, so its rows are not overwritten")
    for pair in link.pairs:
        search_path.copy_to_functions(*pair)
    verify.require_same_schema(link)
    for _, target in link.pairs:
        replication.set_publishing(target, UPGRADE, False)
        replication.disable(target, UPGRADE)


@command
def resync_upgrade(**arguments: Any) -> int:
    return resync.resync(_upgrade_link(**arguments))


@command
def cut_over(verified: str, **arguments: Any) -> bool:
    """Print a first result when prepared, and begin at the next line of input."""

    def await_signal() -> bool:
        _print({"result": "ready"})
        return bool(sys.stdin.readline())

    return cutover.cut_over(_upgrade_link(**arguments), verified, await_signal)


@command
def is_open(server: Parameters) -> bool:
    """Return whether the cluster accepts writes. No earlier command can change that afterwards."""
    return not fence.is_fenced(_exclusive(server))


@command
def open_cluster(server: Parameters, skip_sequence_values: bool = False) -> None:
    primary = _exclusive(server)
    for name in list_databases(primary) if skip_sequence_values else ():
        replication.unsubscribe(primary.database(name), UPGRADE)
        sequences.skip_used_values(primary.database(name))
    for name in list_databases(primary):
        replication.set_publishing(primary.database(name), UPGRADE, True)
    fence.unfence(primary)


@command
def close_cluster(server: Parameters) -> None:
    primary = _exclusive(server)
    fence.fence(primary)
    fence.disconnect_clients(primary, list_databases(primary))


@command
def clean_up(server: Parameters) -> None:
    """Remove all that an upgrade has added. `postgres` comes last, because kbpg looks for leftovers there."""
    primary = _exclusive(server)
    fence.unfence(primary)
    for name in reversed(list_databases(primary)):
        session = primary.database(name)
        replication.unsubscribe(session, UPGRADE)
        replication.unpublish(session, UPGRADE)
        ddl_block.allow_ddl(session)


# --- Import ---


def _import(source: Parameters, server: Parameters, into: str, slot: str, keep_roles: bool) -> Import:
    return Import(Server(source), Server(server), into, slot, keep_roles)


@command
def check_import(
    source: Parameters,
    server: Parameters,
    files: Mapping[str, str],
    image_files: Sequence[str],
    **arguments: Any,
) -> dict[str, Any]:
    """`files` has the contents for the parameters that name a file, which is not on the host yet."""
    with tempfile.TemporaryDirectory() as directory:
        paths = {}
        for parameter, content in files.items():
            with tempfile.NamedTemporaryFile("w", encoding="utf-8", dir=directory, delete=False) as file:
                file.write(content)
            paths[parameter] = file.name
        theirs = Server({**source, **paths})
        ours = Server(server)
        image = obstacles.Image(ours.main.major, image_files)
        found = [asdict(each) for each in obstacles.import_obstacles(theirs, ours, image=image, **arguments)]
        return {
            "obstacles": found,
            "size": theirs.main.value("select pg_database_size(current_database())"),
            "read_only": fence.database_settings(theirs.main, fence.READ_ONLY).get(source["dbname"]),
        }


@command
def copy(jobs: int, skip_checksums: bool = False, **arguments: Any) -> None:
    work = _import(**arguments)
    work.copy(jobs, skip_checksums=skip_checksums)
    if work.slot:
        _analyze(work.target, STAGING, jobs)


@command
def verify_import(skip_checksums: bool = False, **arguments: Any) -> dict[str, Any]:
    work = _import(**arguments)
    work.target.stop_earlier_agents()
    return asdict(work.verify(skip_checksums=skip_checksums))


@command
def close_source(verified: str, read_only: str | None, **arguments: Any) -> float:
    return _import(**arguments).close_source(verified, read_only)


@command
def reopen_source(read_only: str | None, **arguments: Any) -> None:
    work = _import(**arguments)
    work.source.stop_earlier_agents()
    work.source.main.run(fence.set_read_only(work.database, read_only))


@command
def replace_target(**arguments: Any) -> None:
    work = _import(**arguments)
    work.target.stop_earlier_agents()
    if not work.has_no_copy():
        work.replace_target()


@command
def discard_copy(**arguments: Any) -> None:
    work = _import(**arguments)
    work.target.stop_earlier_agents()
    work.discard_copy()


@command
def clean_source(**arguments: Any) -> None:
    work = _import(**arguments)
    work.source.stop_earlier_agents()
    work.clean_source()


def _print(result: Mapping[str, Any]) -> None:
    print(MARKER + json.dumps(result), flush=True)


def main() -> None:
    """Run the command in the first argument. Its JSON arguments are the second argument, or standard input."""
    name, *given = sys.argv[1:]
    try:
        result = {"result": COMMANDS[name](**json.loads(given[0] if given else sys.stdin.read()))}
    except AgentError as error:
        result = {"error": str(error), "detail": error.detail, "hint": error.hint}
    except (psycopg.Error, OSError) as error:
        result = {"error": " ".join(str(error).split()) or type(error).__name__, "detail": [], "hint": ""}
    _print(result)
    sys.exit("error" in result)
