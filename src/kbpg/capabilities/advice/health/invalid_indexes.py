"""Indexes that a failed command has left invalid."""

from collections.abc import Iterator

from kbpg.capabilities.advice.health.model import Database, Item
from kbpg.services.invalid_indexes import INVALID_INDEXES_QUERY, parse_invalid_indexes


def find_invalid_indexes(database: Database) -> Iterator[Item]:
    for index in parse_invalid_indexes(database.primary.execute(INVALID_INDEXES_QUERY)):
        yield Item(
            "invalid-index",
            database.name,
            index.name,
            index.explanation,
            [
                f"on {index.table} using {index.definition}",
                "it is marked invalid, and no session is building it",
            ],
            index.repair_statements,
            details={"table": index.table},
        )
