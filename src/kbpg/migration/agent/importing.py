"""Copy a database into a staging database of this cluster, follow it, and put it in the target's place.

pg_dump and pg_restore do the copying, through pipes: one pair for each large table and one for everything else, all
in one snapshot. Indexes are built afterwards.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psycopg
from psycopg.sql import SQL, Identifier

from kbpg.migration.agent import IMPORT, AgentError, fence, replication
from kbpg.migration.agent.catalog import list_relations
from kbpg.migration.agent.cutover import DRAIN_TIMEOUT, deadline, drain
from kbpg.migration.agent.obstacles import user_data
from kbpg.migration.agent.replication import Link
from kbpg.migration.agent.sequences import SequenceCopy
from kbpg.migration.agent.server import APPLICATION, Server

STAGING, REPLACED = IMPORT, f"{IMPORT}_replaced"
"""The database that receives the copy, and the empty target database after the cutover."""
LARGE_TABLE = 16 << 20
COPY_LOCK = int.from_bytes(b"kbpg-imp")
_DUMP_OPTIONS = ("--no-password", "--no-publications", "--no-subscriptions", "--no-security-labels")
_RESTORE_OPTIONS = ("--no-password", "--no-owner", "--no-privileges", "--no-tablespaces", "--exit-on-error")
_NOT_RESTORED = re.compile(r"\d+; \d+ \d+ (COMMENT - )?(SCHEMA|EXTENSION|EVENT TRIGGER) ")
"""Entries of the archive's table of contents: schemas and extensions are created first, by the superuser."""
_ENVIRONMENT = {**os.environ, "PGAPPNAME": APPLICATION, "PGOPTIONS": ""}


def _run(*commands: Sequence[str]) -> bytes:
    """Run a pipeline and return its output."""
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
                    env=_ENVIRONMENT,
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


@dataclass(frozen=True)
class Import:
    """An import of `source`'s database into `into` on `target`. Without a `slot` it is offline."""

    source: Server
    target: Server
    into: str
    slot: str

    @property
    def database(self) -> str:
        return self.source.parameters["dbname"]

    @property
    def link(self) -> Link:
        return Link(IMPORT, self.source, self.target, {self.database: STAGING})

    def _dump(self, *options: str) -> list[str]:
        return ["pg_dump", f"--dbname={self.source.conninfo(self.database)}", *_DUMP_OPTIONS, *options]

    def _restore(self, *options: str) -> list[str]:
        return ["pg_restore", f"--dbname={self.target.conninfo(STAGING)}", *_RESTORE_OPTIONS, *options]

    def schema_digest(self, *options: str) -> str:
        """Return a digest of the source's schema, without comment lines and the random key of \\restrict."""
        lines = _run(self._dump("--schema-only", "--no-owner", "--no-privileges", *options)).splitlines()
        return hashlib.sha256(
            b"\n".join(each for each in lines if not each.startswith((b"--", b"\\")))
        ).hexdigest()

    def copied_schema(self) -> str | None:
        """Return the digest of the schema that was copied; None unless the copy is complete."""
        query = "select shobj_description(oid, 'pg_database') from pg_database where datname = {}"
        found: str | None = self.target.main.value(query, STAGING)
        return found

    def copy(self, jobs: int) -> None:
        """Make the copy, or wait for the one that an interrupted command left running."""
        self.target.main.run("select pg_advisory_lock({})", COPY_LOCK)
        if self.copied_schema():
            return
        self.discard_copy()
        self.clean_source()
        self._create_staging_database()
        tables = list_relations(self.source.main, extensions=False)
        if self.slot:
            replication.publish(self.source.main, IMPORT, tables)
            holder = self.source.connect(self.database, replication="database")
            create = SQL("CREATE_REPLICATION_SLOT {} LOGICAL pgoutput EXPORT_SNAPSHOT").format(
                Identifier(self.slot)
            )
            holder.execute("set idle_in_transaction_session_timeout = 0")
            snapshot = holder.execute(create).fetchall()[0][2]
        else:
            holder = self.source.open(self.database).connection
            holder.execute("begin isolation level repeatable read")
            snapshot = holder.execute("select pg_export_snapshot()").fetchall()[0][0]
        large = [each.name for each in sorted(tables, key=lambda each: -each.size) if each.size > LARGE_TABLE]
        with ThreadPoolExecutor(1) as pool:
            digest = pool.submit(self.schema_digest, f"--snapshot={snapshot}")
            self._transfer(f"--snapshot={snapshot}", large, jobs)
        holder.close()
        staging = self.target.database(STAGING)
        if self.slot:
            replication.subscribe(staging, IMPORT, self.source.conninfo(self.database), self.slot)
        self.target.main.run("comment on database {} is {}", Identifier(STAGING), digest.result())

    def _owner(self) -> str:
        return str(
            self.target.main.value(
                "select pg_get_userbyid(datdba) from pg_database where datname = {}", self.into
            )
        )

    def _create_staging_database(self) -> None:
        """Create it like the target database, with the source's schemas and extensions. Only superusers connect."""
        row = self.target.main.value("select to_jsonb(d) from pg_database d where datname = {}", self.into)
        provider = {"c": "libc", "i": "icu", "b": "builtin"}[row["datlocprovider"]]
        locale = row.get("datlocale") or row.get("daticulocale")
        owner = Identifier(self._owner())
        self.target.main.run(
            f"create database {{}} template template0 owner {{}} connection limit 0 encoding {{}} lc_collate {{}}"
            f" lc_ctype {{}} locale_provider {provider} {{}}",
            Identifier(STAGING),
            owner,
            row["encoding"],
            row["datcollate"],
            row["datctype"],
            SQL(f"{provider}_locale {{}}").format(locale) if locale else SQL(""),
        )
        staging = self.target.database(STAGING)
        schemas = (
            "select nspname from pg_namespace n where nspname !~ '^pg_' and nspname <> "
            "'information_schema' and not exists"
            " (select from pg_depend where classid = 'pg_namespace'::regclass and objid = n.oid and deptype = 'e')"
        )
        for name in self.source.main.column(schemas):
            staging.run("create schema if not exists {} authorization {}", Identifier(name), owner)
        extensions = (
            "select extname, nspname from pg_extension e, pg_namespace n where n.oid = extnamespace order by "
            "e.oid"
        )
        for name, schema in self.source.main.rows(extensions):
            staging.run(
                "create extension if not exists {} schema {} cascade", Identifier(name), Identifier(schema)
            )

    def _transfer(self, snapshot: str, large: Sequence[str], jobs: int) -> None:
        owner = self._owner()
        with tempfile.TemporaryDirectory() as directory:
            archive, contents = Path(directory, "schema"), Path(directory, "contents")
            _run(self._dump(snapshot, "--schema-only", "--format=custom", f"--file={archive}"))
            entries = (
                _run(["pg_restore", "--list", str(archive)]).decode(errors="surrogateescape").splitlines()
            )
            contents.write_text(
                "\n".join(each for each in entries if not _NOT_RESTORED.match(each)), errors="surrogateescape"
            )
            restore_schema = self._restore(f"--role={owner}", f"--use-list={contents}", str(archive))
            _run([*restore_schema, "--section=pre-data"])
            data = self._dump(snapshot, "--data-only", "--format=custom", "--compress=0")
            parts = [[*data, f"--table={name}"] for name in large]
            parts.insert(min(1, len(parts)), [*data, *(f"--exclude-table-data={name}" for name in large)])
            with ThreadPoolExecutor(jobs) as pool:
                try:
                    list(pool.map(lambda dump: _run(dump, self._restore()), parts))
                finally:
                    pool.shutdown(cancel_futures=True)
            _run([*restore_schema, "--section=post-data", f"--jobs={jobs}"])
        staging = self.target.database(STAGING)
        for oid in staging.column("select oid from pg_largeobject_metadata"):
            staging.run("alter large object {} owner to {}", oid, Identifier(owner))

    def require_same_schema(self) -> None:
        if self.schema_digest() != self.copied_schema():
            raise AgentError(
                "the source's schema has changed since it was copied, and DDL is not replicated",
                hint="revert the change, or run kbpg import --abort and start again",
            )

    def _require_empty_target(self) -> None:
        if contents := user_data(self.target.database(self.into)):
            raise AgentError(
                f"database {self.into} is no longer empty", contents[:12], "move or drop these objects"
            )

    def _require_everything_replicated(self) -> None:
        query = (
            "select from pg_largeobject_metadata"
            " union all select from pg_prepared_xacts where database = current_database() limit 1"
        )
        if self.source.main.rows(query):
            raise AgentError(
                "the source has large objects or prepared transactions, which are not replicated"
            )

    def close_source(self, read_only: str | None) -> None:
        """Make the source read-only and drain it. After a failure its default is `read_only` again."""
        self._require_empty_target()
        sequences = [SequenceCopy(*self.link.pairs[0], extensions=False)]
        sequences[0].copy_changes()
        self.link.catch_up()
        try:
            with deadline(DRAIN_TIMEOUT):
                self.source.main.run(fence.set_read_only(self.database, "on"))
                drain(self.link, sequences)
                self._require_everything_replicated()
        except BaseException as error:
            source = Server(self.source.parameters)
            source.stop_earlier_agents()
            source.main.run(fence.set_read_only(self.database, read_only))
            if isinstance(error, psycopg.errors.InsufficientPrivilege):
                hint = "disconnect them yourself, or grant pg_signal_backend to the user"
                raise AgentError(
                    "the source has sessions that its user cannot terminate", hint=hint
                ) from error
            raise
        replication.restore_identities(
            self.target.database(STAGING), replication.changed_identities(self.source.main, IMPORT)
        )

    def has_no_copy(self) -> bool:
        """Return whether there is no staging database: not yet, or because it has replaced the target."""
        return not self.target.main.rows("select from pg_database where datname = {}", STAGING)

    def replace_target(self) -> None:
        """Give the copy the target database's name, in one transaction. The empty database is kept until the end."""
        self._require_empty_target()
        main, into = self.target.main, Identifier(self.into)
        limit = main.value("select datconnlimit from pg_database where datname = {}", self.into)
        main.run("alter database {} allow_connections false", into)
        try:
            replication.unsubscribe(self.target.database(STAGING), IMPORT)
            for name in (STAGING, self.into):
                self.target.close(name)
            terminate = "select pg_terminate_backend(pid) from pg_stat_activity where datname in ({}, {})"
            main.repeat_until_no_rows(terminate, STAGING, self.into)
            main.run(
                "alter database {0} rename to {1}; alter database {2} rename to {0}; comment on database {0} is null;"
                " revoke all on database {0} from public; alter database {0} connection limit {3}",
                into,
                Identifier(REPLACED),
                Identifier(STAGING),
                limit,
            )
        finally:
            main.run("alter database {} allow_connections true", into)

    def discard_copy(self) -> None:
        """Drop the staging database, and the empty one that it has replaced."""
        if not self.has_no_copy():
            replication.unsubscribe(self.target.database(STAGING), IMPORT)
            self.target.close(STAGING)
        for name in (STAGING, REPLACED):
            self.target.main.run("drop database if exists {} with (force)", Identifier(name))

    def clean_source(self) -> None:
        """Drop the slot and the publication."""
        if not self.slot:
            return
        found = "from pg_replication_slots where slot_name = {}"
        for _ in replication.lock_attempts():
            with suppress(psycopg.errors.ObjectInUse):
                self.source.main.run(f"select pg_terminate_backend(active_pid) {found}", self.slot)
                self.source.main.run(f"select pg_drop_replication_slot(slot_name) {found}", self.slot)
                break
        else:
            raise AgentError(f"slot {self.slot} on the source is still in use")
        replication.unpublish(self.source.main, IMPORT)
