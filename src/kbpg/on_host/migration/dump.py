"""Copy a snapshot of a database with pg_dump and pg_restore.

They are connected by pipes: one pair for each large table and one for everything else. Indexes are built afterwards.
"""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from psycopg.sql import Identifier

from kbpg.on_host.migration import IMPORT, loader
from kbpg.on_host.migration.catalog import list_relations
from kbpg.on_host.migration.server import APPLICATION, Server, SqlConnection
from kbpg.on_host.migration.table_triggers import TRUNCATE_BLOCK, WRITE_BLOCK
from kbpg.on_host.protocol import AgentError

LARGE_TABLE = 16 << 20
_DUMP_OPTIONS = ("--no-password", "--no-publications", "--no-subscriptions", "--no-security-labels")
_RESTORE_OPTIONS = ("--no-password", "--no-tablespaces", "--exit-on-error")
_NOT_RESTORED = (
    "(COMMENT - )?EVENT TRIGGER ",
    "(EXTENSION -|COMMENT - EXTENSION) ",
    "SCHEMA - (?!public )",
    "ACL pg_catalog ",
    f"TRIGGER .* ({TRUNCATE_BLOCK}|{WRITE_BLOCK}) ",
)
"""Entries of the archive's table of contents. Schemas and extensions are created first, by the superuser."""
_SCHEMAS = f"""
select nspname, pg_get_userbyid(nspowner) from pg_namespace n
 where nspname !~ '^(pg_.*|information_schema|{IMPORT})$'
   and not exists (select from pg_depend where classid = n.tableoid and objid = n.oid and deptype = 'e')"""
_EXTENSIONS = (
    "select extname, nspname from pg_extension e, pg_namespace n where n.oid = extnamespace order by e.oid"
)


def _run(*commands: Sequence[str]) -> bytes:
    with tempfile.TemporaryFile() as errors:
        processes: list[subprocess.Popen[bytes]] = []
        for argv in commands:
            previous = processes[-1].stdout if processes else None
            processes.append(
                subprocess.Popen(
                    argv,
                    stdin=previous or subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=errors,
                    env={**os.environ, "PGAPPNAME": APPLICATION, "PGOPTIONS": ""},
                )
            )
            if previous:
                previous.close()
        output = processes[-1].communicate()[0]
        if [each for each in processes if each.wait()]:
            errors.seek(0)
            raise AgentError(
                "could not copy the database", errors.read().decode(errors="replace").splitlines()[:12]
            )
    return output


def _split(entries: Sequence[bytes], patterns: Sequence[str]) -> tuple[list[bytes], list[bytes]]:
    """Return the entries of a table of contents that match none of the patterns, and the others."""
    matches = re.compile(rf"\d+; \d+ \d+ ({'|'.join(patterns)})".encode()).match
    return [each for each in entries if not matches(each)], [each for each in entries if matches(each)]


def transfer(
    source: Server, target: Server, database: str, snapshot: str, owner: str | None, jobs: int
) -> None:
    """Fill the target's empty `database`. With an `owner`, that role owns everything, and there are no grants."""
    copy = target.database(database)
    extensions = dict(source.main.rows(_EXTENSIONS))
    dump = ["pg_dump", f"--dbname={source.conninfo(source.main.database)}", *_DUMP_OPTIONS]
    dump += [f"--snapshot={snapshot}", "--format=custom", f"--exclude-schema={IMPORT}"]
    restore = ["pg_restore", *_RESTORE_OPTIONS]
    restore += ["--no-owner", "--no-privileges"] if owner else []
    skipped = [*_NOT_RESTORED, *(["SCHEMA - "] if owner else [])]
    if extensions.pop("pg_cron", None):  # it can exist only in the database that cron.database_name names
        dump += ["--exclude-schema=cron"]
        restore += ["--exclude-schema=cron"]
        skipped += ["ACL - SCHEMA cron "]
    copy.run(f"create schema {IMPORT}")  # before the restored code can take this name
    for name, former in source.main.rows(_SCHEMAS):
        copy.run(
            "create schema if not exists {} authorization {}", Identifier(name), Identifier(owner or former)
        )
    for name, schema in extensions.items():
        copy.run("create extension if not exists {} schema {} cascade", Identifier(name), Identifier(schema))
    with tempfile.TemporaryDirectory() as directory, loader.login_for(target, database, owner) as login:
        restore += [f"--dbname={login}"]
        archive, contents = Path(directory, "schema"), Path(directory, "contents")
        _run([*dump, "--schema-only", f"--file={archive}"])
        entries = _split(_run(["pg_restore", "--list", str(archive)]).splitlines(), skipped)[0]

        def restore_schema(selected: Sequence[bytes], *options: str) -> None:
            contents.write_bytes(b"\n".join(selected))
            _run(
                [
                    *restore,
                    *([f"--role={owner}"] if owner else []),
                    f"--use-list={contents}",
                    *options,
                    str(archive),
                ]
            )

        restore_schema(entries, "--section=pre-data")
        _copy_data(source.main, [*dump, "--data-only", "--compress=0"], restore, jobs)
        # In parallel, pg_restore can add a foreign key before the key of a table with subpartitions is complete
        for selected in _split(entries, ("FK CONSTRAINT ", "COMMENT .* CONSTRAINT ")):
            restore_schema(selected, "--section=post-data", f"--jobs={jobs}")


def _copy_data(source: SqlConnection, dump: Sequence[str], restore: Sequence[str], jobs: int) -> None:
    tables = sorted(list_relations(source, extensions=False), key=lambda each: -each.size)
    large = [each.name for each in tables if each.size > LARGE_TABLE]
    parts = [[*dump, f"--table={name}"] for name in large]
    parts.insert(min(1, len(parts)), [*dump, *(f"--exclude-table-data={name}" for name in large)])
    with ThreadPoolExecutor(jobs) as pool:
        list(pool.map(lambda part: _run(part, restore), parts))  # a failure cancels the parts that wait
