"""The health check for invalid indexes."""

from collections.abc import Iterable

from kbpg.engine.model import CLUSTER
from kbpg.health.check import NO_SINGLE_PRIMARY, Check, Observation
from kbpg.health.checks.remedies import index_build_command
from kbpg.health.finding import Severity
from kbpg.health.follow_up import unlisted_index_queries
from kbpg.health.snapshot import Snapshot
from kbpg.services.invalid_indexes import InvalidIndex, parse_invalid_indexes


def check_invalid_indexes(snapshot: Snapshot) -> Iterable[Observation]:
    """A partitioned index is only a notice: it is also invalid between the steps of its usual creation."""
    if snapshot.primary is None:
        return
    unlisted = unlisted_index_queries(snapshot.context, snapshot.facts, snapshot.primary)
    for fact in (*snapshot.ask.views.invalid_indexes, *unlisted):
        for index in parse_invalid_indexes(snapshot.on_primary(fact) or ()):
            yield Observation(
                CLUSTER,
                f"{index.name} on {index.table} in {index.database} is invalid",
                (index.explanation,),
                _remedy(index),
                severity=Severity.NOTICE if index.is_partitioned else None,
                subject=f"{index.name} in {index.database}",
            )


def _remedy(index: InvalidIndex) -> str:
    if index.repair_statements:
        return index_build_command(index.repair_statements, index.database)
    return f"give each partition a valid index, then run ALTER INDEX {index.name} ATTACH PARTITION for it"


CHECKS = (
    Check(
        "index-invalid",
        "an index is invalid",
        Severity.WARNING,
        "queries do not use it, writes may still update it, and CREATE INDEX IF NOT EXISTS does not rebuild it",
        "{kbpg} psql -c 'reindex index concurrently INDEX'",
        check_invalid_indexes,
        explained_by=NO_SINGLE_PRIMARY,
    ),
)
