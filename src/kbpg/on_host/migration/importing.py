"""Copy a database into a staging database of this cluster, follow it, and put it in the target's place."""

from __future__ import annotations

import json
import time
from contextlib import suppress
from dataclasses import asdict, dataclass

import psycopg
from psycopg.sql import SQL, Identifier

from kbpg.common.wait import Poll
from kbpg.on_host.migration import (
    IMPORT,
    dump,
    fence,
    privileges,
    replication,
    schema,
    search_path,
    table_triggers,
    verify,
)
from kbpg.on_host.migration.catalog import extension_data, list_relations
from kbpg.on_host.migration.cutover import DRAIN_TIMEOUT, deadline, drain
from kbpg.on_host.migration.import_roles import RoleImport, provisional_roles
from kbpg.on_host.migration.messages import Verified
from kbpg.on_host.migration.obstacles import user_data
from kbpg.on_host.migration.replication import Link
from kbpg.on_host.migration.resync import copy_differences
from kbpg.on_host.migration.rules import OWN_SUBSCRIPTIONS
from kbpg.on_host.migration.sequences import SequenceCopy
from kbpg.on_host.migration.server import Server
from kbpg.on_host.migration.verify import Seal
from kbpg.on_host.protocol import AgentError

STAGING, REPLACED = IMPORT, f"{IMPORT}_replaced"
"""The database that receives the copy, and the empty target database after the cutover."""
COPY_LOCK = int.from_bytes(b"kbpg-imp")
_FINAL_STATEMENTS = f"{IMPORT}.final_statements"
"""A table in the copy, with the changes after which it no longer equals the source."""


@dataclass(frozen=True)
class Import:
    """An import of `source`'s database into `into` on `target`. Without a `slot` it is offline."""

    source: Server
    target: Server
    into: str
    slot: str
    keep_roles: bool = False

    @property
    def database(self) -> str:
        return self.source.parameters["dbname"]

    @property
    def link(self) -> Link:
        return Link(IMPORT, self.source, self.target, {self.database: STAGING}, self.keep_roles)

    def _copy_result(self) -> str | None:
        """Return the staging database's comment, which it gets once the copy is complete."""
        query = "select shobj_description(oid, 'pg_database') from pg_database where datname = {}"
        found: str | None = self.target.main.value(query, STAGING)
        return found

    def copy(self, jobs: int, *, skip_checksums: bool = False) -> None:
        """Make the copy, or wait for the one that an interrupted command left running.

        An offline copy is verified here, because that needs its snapshot.
        """
        self.target.main.run("select pg_advisory_lock({})", COPY_LOCK)
        if self._copy_result():
            return
        self.discard_copy()
        self.clean_source()
        self._create_staging_database()
        source = self.source.main
        staging = self.target.database(STAGING)
        result = "following"
        if self.slot:
            table_triggers.block_truncate(source, IMPORT)
            replication.publish(source, IMPORT, list_relations(source, extensions=False))
        # Before the snapshot, so that no later DDL is taken for part of the copy
        expressions = schema.list_expressions(source, IMPORT)
        if self.slot:
            with self.source.connect(self.database, replication="database") as connection:
                self._transfer(replication.create_slot(connection, self.slot)[1], expressions, jobs)
            replication.subscribe(staging, IMPORT, self.source.conninfo(self.database), self.slot)
        else:
            holder = self.source.open(self.database)
            with holder.connection:
                holder.run("begin isolation level repeatable read")
                self._transfer(holder.value("select pg_export_snapshot()"), expressions, jobs)
                staging.run("analyze")  # for the queries of materialized views
                result = json.dumps(
                    asdict(verify.verify_snapshot(self.link, holder, skip_checksums=skip_checksums))
                )
            self._record_final_statements()
        self.target.main.run("comment on database {} is {}", Identifier(STAGING), result)

    def _owner(self) -> str:
        return str(
            self.target.main.value(
                "select pg_get_userbyid(datdba) from pg_database where datname = {}", self.into
            )
        )

    def _create_staging_database(self) -> None:
        """Create it like the target database. Only superusers connect."""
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

    def _copy_roles(self) -> None:
        if self.keep_roles:
            roles = RoleImport(self.source.main, self.target.main)
            if conflicts := roles.conflicts():
                raise AgentError("roles have more privileges in this cluster than on the source", conflicts)
            roles.copy()

    def _transfer(self, snapshot: str, expressions: list[str], jobs: int) -> None:
        source = self.source.main
        staging = self.target.database(STAGING)
        owner = None if self.keep_roles else self._owner()
        self._copy_roles()
        dump.transfer(self.source, self.target, STAGING, snapshot, owner, jobs)
        privileges.restrict_public(source, staging)
        if owner:
            privileges.restrict_defaults(source, staging, owner)
        schema.record_expressions(staging, IMPORT, expressions + schema.list_expressions(staging, IMPORT))

    def _record_final_statements(self) -> None:
        source = self.source.main
        staging = self.target.database(STAGING)
        statements = list(replication.former_identities(source, IMPORT).values())
        if self.keep_roles:
            self._copy_roles()
            statements += RoleImport(source, staging).final_statements(STAGING)
        # A trial run, because they must not fail once the source is closed
        with staging.connection.transaction(force_rollback=True):
            staging.run(";".join(statements))
        staging.run(
            f"create schema if not exists {IMPORT}; drop table if exists {_FINAL_STATEMENTS};"
            f" create table {_FINAL_STATEMENTS} as select {{}}::text",
            ";".join(statements),
        )

    def _copy_extension_data(self) -> None:
        """These tables belong to a superuser, so the source's user cannot publish them."""
        source = self.source.main
        staging = self.target.database(STAGING)
        if conditions := extension_data(source):
            with staging.connection.transaction():
                for name, condition in conditions.items():
                    for table in list_relations(source, only=name):
                        copy_differences(source, staging, table, condition)

    def _complete_earlier_copy(self) -> None:
        """A kbpg that recorded no expressions omitted schema comments, and restored the identities at the cutover."""
        source = self.source.main
        staging = self.target.database(STAGING)
        query = (
            "select nspname, obj_description(oid, 'pg_namespace') from pg_namespace where nspname !~ '^pg_'"
        )
        present = dict(staging.rows(query))
        for name, comment in source.rows(query):
            if present.get(name, comment) != comment:
                staging.run("comment on schema {} is {}", Identifier(name), comment)
        for table in replication.former_identities(source, IMPORT):
            staging.run(f"alter table only {table} replica identity full")

    def verify(self, *, skip_checksums: bool = False) -> Verified:
        """Copy the changes that kbpg carries over itself, and verify the result. Raises `AgentError`."""
        staging = self.target.database(STAGING)
        if not schema.has_recorded_expressions(staging, IMPORT):
            self._complete_earlier_copy()
        elif not self.slot:
            return Verified(**json.loads(str(self._copy_result())))
        self._copy_roles()
        privileges.restrict_public(self.source.main, staging)
        if not self.slot:  # its snapshot is gone
            return verify.verify_snapshot(self.link, self.source.main, skip_checksums=True)
        search_path.copy_to_functions(self.source.main, staging)
        self._copy_extension_data()
        return verify.verify(self.link, skip_checksums=skip_checksums)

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
        if names := self.source.main.column(
            f"select quote_ident(subname) {OWN_SUBSCRIPTIONS} and subenabled"
        ):
            raise AgentError(
                "the source is a subscriber, and the rows that it receives after the cutover would be lost",
                [f"ALTER SUBSCRIPTION {name} DISABLE;" for name in names],
                "run this on the source, cut over, and then subscribe to the same slot in this cluster",
            )

    def close_source(self, verified: str, read_only: str | None) -> float:
        """Make the source read-only and drain it, and return the seconds since it was closed.

        After a failure its default is `read_only` again.
        """
        self._require_empty_target()
        self._require_everything_replicated()
        self._record_final_statements()
        has_write_block = table_triggers.add_write_block(self.source.main)
        seal = Seal(self.link)
        seal.require_intact(verified)
        sequences = [SequenceCopy(*self.link.pairs[0], extensions=False)]
        sequences[0].copy_changes()
        self.link.catch_up()
        started = time.monotonic()
        try:
            with deadline(DRAIN_TIMEOUT):
                self.source.main.run(fence.set_read_only(self.database, table_triggers.IMPORTED))
                while not has_write_block:  # a busy table can be locked once its writers are gone
                    fence.disconnect_clients(self.source, [self.database])
                    has_write_block = table_triggers.add_write_block(self.source.main)
                drain(self.link, sequences)
                seal.require_intact(verified, source_only=True)
                self._require_everything_replicated()
                self._copy_extension_data()
            self._record_final_statements()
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
        return time.monotonic() - started

    def has_no_copy(self) -> bool:
        """Return whether there is no staging database: not yet, or because it has replaced the target."""
        return not self.target.main.rows("select from pg_database where datname = {}", STAGING)

    def replace_target(self) -> None:
        """Give the copy the target database's name, in one transaction. The empty database is kept until the end."""
        self._require_empty_target()
        main = self.target.main
        into = Identifier(self.into)
        limit = main.value("select datconnlimit from pg_database where datname = {}", self.into)
        main.run("alter database {} allow_connections false", into)
        try:
            staging = self.target.database(STAGING)
            replication.unsubscribe(staging, IMPORT)
            if staging.value("select to_regclass({})", _FINAL_STATEMENTS):
                staging.run(f"{staging.value(f'table {_FINAL_STATEMENTS}')}; drop schema {IMPORT} cascade")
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
        """Drop the staging database with its roles, or the empty database that it has replaced."""
        if not self.has_no_copy():
            replication.unsubscribe(self.target.database(STAGING), IMPORT)
            self.target.close(STAGING)
        for name in (STAGING, REPLACED):
            self.target.main.run("drop database if exists {} with (force)", Identifier(name))
        for name in provisional_roles(self.target.main):
            with suppress(psycopg.errors.DependentObjectsStillExist):  # it has been given other uses
                self.target.main.run("drop role {}", Identifier(name))

    def clean_source(self) -> None:
        """Drop the slot and the publication. The triggers that reject writes stay while the source is closed."""
        if not self.slot:
            return
        found = "from pg_replication_slots where slot_name = {}"
        for _ in Poll(replication.WORKER_TIMEOUT, replication.RETRY_INTERVAL):
            with suppress(psycopg.errors.ObjectInUse):
                self.source.main.run(f"select pg_terminate_backend(active_pid) {found}", self.slot)
                self.source.main.run(f"select pg_drop_replication_slot(slot_name) {found}", self.slot)
                break
        else:
            raise AgentError(f"slot {self.slot} on the source is still in use")
        replication.unpublish(self.source.main, IMPORT)
        table_triggers.remove(self.source.main, table_triggers.TRUNCATE_BLOCK)
        if (
            fence.database_settings(self.source.main, fence.READ_ONLY).get(self.database)
            != table_triggers.IMPORTED
        ):
            table_triggers.remove(self.source.main, table_triggers.WRITE_BLOCK)
            self.source.main.run(f"drop schema if exists {IMPORT} cascade")
