"""Duplicate, unused and redundant indexes. They are chosen together, so that no item drops what another relies on."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence

from kbpg.capabilities.advice.health.model import Database, Item, Note
from kbpg.capabilities.advice.health.observers import Observers
from kbpg.capabilities.advice.health.unused_indexes import ClusterUsage, format_period
from kbpg.capabilities.advice.services.indexes import Index, read_indexes
from kbpg.common.meter import format_bytes

MAX_SIZE_RATIO = 5
"""A wider index does not replace one that is smaller by more than this factor: scans would become much slower."""


def find_needless_indexes(
    database: Database, observers: Observers, unused_for: float
) -> Iterator[Item | Note]:
    indexes = [each for each in read_indexes(database.primary) if each.parent is None]
    if not indexes:
        return
    usage = ClusterUsage(database, observers, unused_for)

    # Of equal indexes, the one in use stays. Any other would seem unused in the next report.
    indexes.sort(key=lambda each: (not each.is_required, not each.is_unique, usage.last_scan(each)))
    duplicates = _find_substitutes(indexes, _is_duplicate)
    originals = set(duplicates.values())
    indexes = [each for each in indexes if each not in duplicates]

    unused = set(usage.select_unused([each for each in indexes if each not in originals]))
    indexes = [each for each in indexes if each not in unused]

    indexes.sort(key=lambda each: (-len(each.keys), -len(each.included)))
    redundant = _find_substitutes(
        indexes, lambda index, wider: index not in originals and _is_prefix(index, wider)
    )

    for index in _largest_first(duplicates):
        original = duplicates[index]
        summary = f"it duplicates {original.name}"
        yield _drop_item("duplicate-index", database, index, summary, [_describe_kept(original)])
    for index in _largest_first(redundant):
        wider = redundant[index]
        summary = f"{wider.name} begins with the same keys, and can serve the same queries"
        yield _drop_item("redundant-index", database, index, summary, [_describe_kept(wider)])
    for index in _largest_first(unused):
        summary = f"no node has scanned it for at least {format_period(unused_for)}"
        evidence = list(usage.evidence(index))
        if not all(key.is_column for key in index.keys):
            evidence.append(
                "plans may depend on the statistics of its expression; CREATE STATISTICS replaces them"
            )
        yield _drop_item("unused-index", database, index, summary, evidence)
    yield from usage.notes()


def _find_substitutes(
    indexes: Sequence[Index], is_replaced: Callable[[Index, Index], bool]
) -> dict[Index, Index]:
    """Map each index that can be dropped to an earlier one that stays."""
    kept: dict[str, list[Index]] = defaultdict(list)
    substitutes = {}
    for index in indexes:
        substitute = next((each for each in kept[index.table] if is_replaced(index, each)), None)
        if substitute and not index.is_required:
            substitutes[index] = substitute
        else:
            kept[index.table].append(index)
    return substitutes


def _is_duplicate(index: Index, other: Index) -> bool:
    enforces_as_much = (
        other.is_unique and not other.is_deferrable and other.nulls_are_equal == index.nulls_are_equal
    )
    return (
        index.method == other.method
        and index.keys == other.keys
        and index.columns == other.columns
        and index.predicate == other.predicate
        and (index.method == "btree" or index.options == other.options)
        and (enforces_as_much or not index.is_unique)
    )


def _is_prefix(index: Index, wider: Index) -> bool:
    return (
        index.method == wider.method == "btree"
        and not index.is_unique
        and index.keys == wider.keys[: len(index.keys)]
        and index.columns <= wider.columns
        and index.predicate == wider.predicate
        and wider.size <= MAX_SIZE_RATIO * index.size
    )


def _largest_first(indexes: Iterable[Index]) -> list[Index]:
    return sorted(indexes, key=lambda each: (-each.size, each.name))


def _describe_kept(index: Index) -> str:
    return f"keep ({format_bytes(index.size)}): {index.definition}"


def _drop_item(kind: str, database: Database, index: Index, summary: str, reasons: Sequence[str]) -> Item:
    evidence = list(reasons)
    if index.is_unique:
        evidence.append("a unique violation will then name the other index")
    if index.is_partitioned:
        evidence.append(
            "dropping a partitioned index locks its tables briefly; repeat it after a lock timeout"
        )
    evidence += [f"to recreate it: {statement}" for statement in index.create_statements]
    return Item(
        kind,
        database.name,
        index.name,
        f"{summary}; dropping it frees {format_bytes(index.size)}",
        evidence,
        index.drop_statements,
        details={"table": index.table, "bytes": index.size, "recreate": index.create_statements},
    )
