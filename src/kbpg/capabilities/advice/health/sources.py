"""The sources of advice, in the order of the report."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from kbpg.capabilities.advice.health.autovacuum import find_vacuum_backlogs
from kbpg.capabilities.advice.health.bloat import find_bloat
from kbpg.capabilities.advice.health.invalid_indexes import find_invalid_indexes
from kbpg.capabilities.advice.health.missing_indexes import find_missing_indexes
from kbpg.capabilities.advice.health.model import Database, Item, Note, Source
from kbpg.capabilities.advice.health.needless_indexes import find_needless_indexes
from kbpg.capabilities.advice.health.observers import Observers
from kbpg.capabilities.advice.health.vector_memory import find_oversized_indexes
from kbpg.capabilities.advice.health.vector_searches import find_unindexed_searches


def list_sources(observers: Observers, unused_for: float) -> list[Source]:
    return [
        Source("missing indexes", find_missing_indexes),
        _needs_primary("invalid indexes", find_invalid_indexes),
        Source("vector searches", find_unindexed_searches),
        Source("the size of vector indexes", find_oversized_indexes),
        Source(
            "unused and duplicate indexes",
            partial(find_needless_indexes, observers=observers, unused_for=unused_for),
        ),
        _needs_primary("autovacuum", find_vacuum_backlogs),
        _needs_primary("bloat", find_bloat),
    ]


def _needs_primary(subject: str, examine: Callable[[Database], Iterable[Item | Note]]) -> Source:
    """Return a source that a standby site skips, with a note."""

    def examine_unless_standby(database: Database) -> Iterable[Item | Note]:
        if database.primary.info.parameter_status("in_hot_standby") == "on":
            return [Note(database.name, f"{subject}: this site is read-only; run kbpg advise at the source")]
        return examine(database)

    return Source(subject, examine_unless_standby)
