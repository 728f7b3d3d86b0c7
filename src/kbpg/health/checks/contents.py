"""Health checks for data that routine maintenance can lose or corrupt: unlogged tables and changed collations."""

from collections.abc import Iterable, Sequence
from typing import Any

from kbpg.cluster.unlogged import describe_unlogged_relations
from kbpg.engine.model import CLUSTER
from kbpg.health.check import NO_SINGLE_PRIMARY, Check, Observation
from kbpg.health.checks.remedies import index_build_command
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.services.sql_facts import RowsFact
from kbpg.services.templates import sql_identifier
from kbpg.steps.resources.collations import Collation, parse_collations


def _rows_of(snapshot: Snapshot, facts: Sequence[RowsFact], host: str) -> list[tuple[Any, ...]]:
    return [row for fact in facts for row in snapshot.facts.get_or_none(fact, host) or ()]


def check_unlogged_relations(snapshot: Snapshot) -> Iterable[Observation]:
    if rows := _rows_of(snapshot, snapshot.ask.views.unlogged, snapshot.primary or ""):
        yield Observation(
            CLUSTER,
            f"unlogged tables or sequences with data: {len(rows)}",
            tuple(describe_unlogged_relations(rows)),
        )


def _mismatched_collations(snapshot: Snapshot, host: str) -> list[Collation]:
    queried = [fact for fact in snapshot.ask.views.collations if snapshot.facts.was_queried(fact, host)]
    found = parse_collations(_rows_of(snapshot, queried, host))
    return [each for each in found if each.actual != each.recorded]


def _describe_mismatches(collations: Iterable[Collation]) -> tuple[str, ...]:
    return tuple(
        f"{each.title}: recorded {each.recorded}, now {each.actual or 'none'}" for each in collations
    )


def check_collation_versions(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield each database with a mismatch on the primary, and each replica whose mismatches are its own."""
    if not snapshot.primary:
        return
    on_primary = _mismatched_collations(snapshot, snapshot.primary)
    for database in dict.fromkeys(each.database for each in on_primary):
        changed = [each for each in on_primary if each.database == database]
        yield Observation(
            CLUSTER,
            f"indexes in database {database} were built with a different collation version",
            _describe_mismatches(changed),
            _reindex_command(database, changed),
            subject=database,
        )
    for host in (
        each for each in snapshot.connected_db_hosts if not snapshot.inventory.topology.delay_of(each)
    ):
        if own := [each for each in _mismatched_collations(snapshot, host) if each not in on_primary]:
            yield Observation(
                host,
                f"this replica's collation versions differ from those of the primary, {snapshot.primary}",
                _describe_mismatches(own),
                "{kbpg} apply-all",
                why="its index scans may miss rows, and writes would corrupt the indexes after a failover to it",
            )


def _reindex_command(database: str, changed: Iterable[Collation]) -> str:
    """Return the command that rebuilds the indexes, and records the new versions only if that succeeded."""
    statements = [
        f"alter collation {each.name} refresh version"
        if each.name
        else f"alter database {sql_identifier(database)} refresh collation version"
        for each in changed
    ]
    return index_build_command(["reindex database", *statements], database)


CONTENT_CHECKS = (
    Check(
        "unlogged-tables",
        "unlogged tables have data",
        Severity.NOTICE,
        "they are neither replicated nor backed up: every switchover, failover, crash and restore empties them",
        "if the data matters, run ALTER TABLE … SET LOGGED, which rewrites the table under an exclusive lock",
        check_unlogged_relations,
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "collation-version",
        "collation version mismatch",
        Severity.WARNING,
        "the sort order of text may have changed, so index scans may miss rows and unique indexes may accept "
        "duplicates; REINDEX fixes that, and blocks the use of each table while it is processed",
        "{kbpg} psql -c 'reindex database' -c 'alter database NAME refresh collation version' "
        "-- -v ON_ERROR_STOP=1 -d NAME",
        check_collation_versions,
        explained_by=NO_SINGLE_PRIMARY,
    ),
)
