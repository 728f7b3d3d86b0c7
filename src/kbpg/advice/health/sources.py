"""The sources of advice, in the order of the report."""

from __future__ import annotations

from kbpg.advice.health.missing_indexes import find_missing_indexes
from kbpg.advice.health.model import Source


def list_sources() -> list[Source]:
    return [Source("missing indexes", find_missing_indexes)]
