"""Vector indexes that do not fit into memory. A search reads hundreds of their pages at random."""

from collections.abc import Iterator, Sequence

from kbpg.capabilities.advice.health.model import Database, Item
from kbpg.capabilities.advice.services import vectors
from kbpg.capabilities.advice.services.indexes import Index
from kbpg.common.meter import format_bytes

_CACHE_SIZE_QUERY = "select pg_size_bytes(current_setting('effective_cache_size'))"


def find_oversized_indexes(database: Database) -> Iterator[Item]:
    schema = vectors.read_pgvector_schema(database.primary)
    if schema is None:
        return
    cache_sizes = {
        node: size
        for node, connection in database.nodes.items()
        for (size,) in connection.execute(_CACHE_SIZE_QUERY)
    }
    node = min(cache_sizes, key=lambda each: cache_sizes[each])
    indexes = [each for each in vectors.read_vector_indexes(database.primary) if each.parent is None]
    for index in sorted(indexes, key=lambda each: -each.size):
        if index.size <= cache_sizes[node]:
            return
        evidence = [
            f"effective_cache_size is {format_bytes(cache_sizes[node])} on {node}",
            "add memory, or replace it with a smaller index: see docs/vector-search.md#memory",
        ]
        sql = []
        operator = vectors.operator_of(index)
        column = index.keys[0].expression
        column_type = vectors.read_column_type(database.primary, index.table, column)
        if operator and column_type and column_type.name == "vector" and not _has_half_index(index, indexes):
            half = vectors.VectorType("halfvec", column_type.dimensions)
            key = f"({column}::{schema}.{half})"
            sql = _copy_statements(index, f"{key} {schema}.{half.operator_class(operator)}")
            evidence.append(
                f"this SQL adds one in half precision; then search with ORDER BY {key} {operator} $1, "
                f"and run: {'; '.join(index.drop_statements)}"
            )
        yield Item(
            "vector-index-memory",
            database.name,
            index.name,
            f"it takes {format_bytes(index.size)}, more than fits into memory, so searches wait for the disk",
            evidence,
            sql,
            details={"bytes": index.size, "memory_bytes": cache_sizes[node]},
        )


def _has_half_index(index: Index, indexes: Sequence[Index]) -> bool:
    keys = [each.keys[0] for each in indexes if each.table == index.table]
    cast = f"({index.keys[0].expression})::"
    return any(cast in key.expression and key.operator_class.startswith("halfvec") for key in keys)


def _copy_statements(index: Index, key: str) -> list[str]:
    """Return the statements that create the same index with another key."""
    definition = f"USING {index.method} ({key})"
    if index.options:
        definition += f" WITH ({', '.join(index.options)})"
    if index.predicate:
        definition += f" WHERE {index.predicate}"
    statements = [f"CREATE INDEX CONCURRENTLY ON {leaf.table} {definition}" for leaf in index.leaves]
    if index.is_partitioned:
        statements += ["SET lock_timeout = 1000", f"CREATE INDEX ON {index.table} {definition}"]
    return statements
