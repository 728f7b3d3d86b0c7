"""Compare all tables of a target that follows the source, while clients keep writing."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from kbpg.on_host.migration import checksums, comparison_progress
from kbpg.on_host.migration.catalog import Table
from kbpg.on_host.migration.comparison_progress import EqualTables, RemainingBytes
from kbpg.on_host.migration.replication import Link
from kbpg.on_host.migration.snapshots import matching_snapshots
from kbpg.on_host.protocol import AgentError, report_progress

BYTES_PER_SNAPSHOT = 8 << 30
"""Taking a snapshot waits for open transactions, and keeping it delays vacuum. A larger table has its own."""
TABLES_PER_SNAPSHOT = 200
MAX_TRUNCATIONS = 10
_WAS_REWRITTEN = "select relfilenode <> pg_relation_filenode(oid) from pg_class where oid = {}::regclass"


def live_differences(link: Link, tables: Mapping[str, Sequence[Table]], seal: str) -> list[str]:
    """Describe each table that differs. `tables` are by database. Raises `AgentError`."""
    equal = EqualTables(seal)
    pending = {name: [table for table in tables[name] if not equal.has(name, table)] for name in tables}
    all_pending = [table for each in pending.values() for table in each]
    total = sum(map(len, tables.values()))
    if skipped := total - len(all_pending):
        report_progress(f"resuming: an earlier command has compared {skipped} of {total} tables")
    differences = []
    with comparison_progress.running(all_pending) as remaining:
        for name in pending:
            differences += _DatabaseComparison(link, name, equal, remaining).run(pending[name])
    if differences:
        comparison_progress.forget()  # the repair may change any table
    return differences


def _groups(tables: Sequence[Table]) -> Iterator[list[Table]]:
    """Yield the tables that share a snapshot, the smallest first."""
    group: list[Table] = []
    for table in sorted(tables, key=lambda each: each.size):
        size = table.size + sum(each.size for each in group)
        if group and (size > BYTES_PER_SNAPSHOT or len(group) == TABLES_PER_SNAPSHOT):
            yield group
            group = []
        group.append(table)
    if group:
        yield group


@dataclass
class _DatabaseComparison:
    link: Link
    database: str
    equal: EqualTables
    remaining: RemainingBytes
    differences: list[str] = field(default_factory=list)

    def run(self, tables: Sequence[Table]) -> list[str]:
        source = self.link.source.database(self.database)
        target = self.link.target.database(self.link.databases[self.database])
        for _ in range(MAX_TRUNCATIONS):
            # Most small tables are not changing, and are equal in any two snapshots
            for table in checksums.equal_small_tables((source, target), tables, self.remaining):
                self.equal.add(self.database, table)
            undecided = [table for table in tables if not self.equal.has(self.database, table)]
            tables = [table for group in _groups(undecided) for table in self._compare_group(group)]
            if not tables:
                return self.differences
        raise AgentError(
            f"could not compare tables in database {self.database} that are truncated all the time",
            [table.name for table in tables],
            "stop the job that truncates them, and run the same command again",
        )

    def _compare_group(self, tables: Sequence[Table]) -> list[Table]:
        """Return the tables that need another snapshot, because TRUNCATE empties the earlier ones too.

        Locking them beforehand would deadlock: the snapshot waits for the TRUNCATE, which waits for the lock.
        """
        truncated = []
        with matching_snapshots(self.link, self.database, tables) as sessions:
            source, target = sessions
            for table in tables:
                # Rolling back to these savepoints releases the table's locks
                with (
                    source.connection.transaction(force_rollback=True),
                    target.connection.transaction(force_rollback=True),
                ):
                    source.run(f"lock table only {table.name} in access share mode")
                    if source.value(_WAS_REWRITTEN, table.name):
                        truncated.append(table)
                    elif difference := checksums.difference(sessions, table, self.remaining):
                        self.differences.append(difference)
                    else:
                        self.equal.add(self.database, table)
        return truncated
