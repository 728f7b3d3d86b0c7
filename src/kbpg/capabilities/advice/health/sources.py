"""The sources of advice, in the order of the report."""

from functools import partial

from kbpg.capabilities.advice.health.autovacuum import find_vacuum_backlogs
from kbpg.capabilities.advice.health.bloat import find_bloat
from kbpg.capabilities.advice.health.invalid_indexes import find_invalid_indexes
from kbpg.capabilities.advice.health.missing_indexes import find_missing_indexes
from kbpg.capabilities.advice.health.model import Source
from kbpg.capabilities.advice.health.needless_indexes import find_needless_indexes
from kbpg.capabilities.advice.health.observers import Observers
from kbpg.capabilities.advice.health.vector_memory import find_oversized_indexes
from kbpg.capabilities.advice.health.vector_searches import find_unindexed_searches


def list_sources(observers: Observers, unused_for: float) -> list[Source]:
    return [
        Source("missing indexes", find_missing_indexes),
        Source("invalid indexes", find_invalid_indexes, needs_primary=True),
        Source("vector searches", find_unindexed_searches),
        Source("the size of vector indexes", find_oversized_indexes),
        Source(
            "unused and duplicate indexes",
            partial(find_needless_indexes, observers=observers, unused_for=unused_for),
        ),
        Source("autovacuum", find_vacuum_backlogs, needs_primary=True),
        Source("bloat", find_bloat, needs_primary=True),
    ]
