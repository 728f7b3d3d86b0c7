"""Group the statements of one role and database that have the same shape."""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import pairwise

from kbpg.on_host.history.model import Statement
from kbpg.on_host.history.shape import OMISSION, Shape, find_shape


@dataclass(frozen=True)
class Group:
    """`statement` stands for all variants. It has the first of their `queryids`."""

    statement: Statement
    queryids: list[int]


def group_variants(statements: Iterable[Statement]) -> dict[Statement, Group]:
    distinct: dict[Statement, Statement] = {}
    for statement in statements:
        known = distinct.setdefault(statement.key, statement)
        if len(statement.text or "") > len(known.text or ""):
            distinct[statement.key] = statement
    shapes = {each: shape for each in distinct.values() if (shape := _qualified_shape(each))}
    completions = _complete_keys(shapes.values())
    members: dict[object, list[Statement]] = defaultdict(list)
    for statement in distinct.values():
        shape = shapes.get(statement)
        members[completions.get(shape.key, shape.key) if shape else statement].append(statement)
    groups: dict[Statement, Group] = {}
    for variants in members.values():
        groups |= dict.fromkeys((variant.key for variant in variants), _group(variants, shapes))
    return groups


def as_shape(statement: Statement) -> Statement:
    """If it can have variants, replace its queryid with one that every collector derives from the shape."""
    shape = _qualified_shape(statement)
    if shape is None:
        return statement
    digest = hashlib.blake2b(shape.key.encode(), digest_size=8).digest()
    return replace(statement, queryid=int.from_bytes(digest, "big", signed=True), text=shape.text)


def _qualified_shape(statement: Statement) -> Shape | None:
    shape = find_shape(statement.text or "")
    return replace(shape, key=f"{statement.role}\0{statement.database}\0{shape.key}") if shape else None


def _complete_keys(shapes: Iterable[Shape]) -> dict[str, str]:
    """Return the full key for each truncated one that has only one continuation."""
    is_truncated: dict[str, bool] = {}
    for shape in shapes:
        is_truncated[shape.key] = shape.is_truncated and is_truncated.get(shape.key, True)
    full_keys = [
        key
        for key, following in pairwise([*sorted(is_truncated), ""])
        if not (is_truncated[key] and following.startswith(key))
    ]
    completions = {}
    for key in filter(is_truncated.get, is_truncated):
        position = bisect_left(full_keys, key)
        first, *others = full_keys[position : position + 2]
        if not any(other.startswith(key) for other in others):
            completions[key] = first
    return completions


def _group(variants: list[Statement], shapes: Mapping[Statement, Shape]) -> Group:
    queryids = [variant.queryid for variant in variants if variant.queryid is not None]
    if len(variants) == 1:
        return Group(variants[0], queryids)
    clearest = min(
        (shapes[variant] for variant in variants),
        key=lambda shape: (shape.is_truncated, OMISSION not in shape.text, len(shape.text), shape.text),
    )
    return Group(replace(variants[0], queryid=next(iter(queryids), None), text=clearest.text), queryids)
