"""Verify that the target equals the source, before each cutover of an upgrade or an import.

Nothing here relies on the DDL block, or on replication being correct. The result has a seal, with which the cutover
checks that there was no DDL and no failover since the verification began.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence

from kbpg.on_host.migration import IMPORT, UPGRADE, checksums, matviews, privileges, schema
from kbpg.on_host.migration.apply_pause import ApplyPause
from kbpg.on_host.migration.catalog import Table, canonical, list_relations
from kbpg.on_host.migration.comparison import live_differences
from kbpg.on_host.migration.comparison_progress import RemainingBytes
from kbpg.on_host.migration.messages import Verified
from kbpg.on_host.migration.replication import REMEDY, Link, published_tables, subscribed_tables
from kbpg.on_host.migration.server import SqlConnection, on_each
from kbpg.on_host.protocol import AgentError

_SCHEMA_REMEDY = {
    UPGRADE: "revert these changes on the source, which is the version that serves clients; a superuser can run DDL "
    "after SET kbpg.allow_ddl = on",
    IMPORT: "revert these changes, or run kbpg import abort and start again",
}


class Seal:
    """Identifies both primaries, and the state of their catalogs."""

    def __init__(self, link: Link) -> None:
        self._servers = (link.source, link.target)
        self._fingerprints = [
            [schema.Fingerprint(session, link.name) for session in side]
            for side in zip(*link.pairs, strict=True)
        ]

    def _read_side(self, side: int) -> str:
        parts = [self._servers[side].epoch(), *on_each(self._fingerprints[side], schema.Fingerprint.read)]
        return hashlib.sha256(" ".join(parts).encode()).hexdigest()[:16]

    def read(self) -> str:
        return " ".join(on_each((0, 1), self._read_side))

    def require_intact(self, seal: str, *, source_only: bool = False) -> None:
        if not seal.startswith(self._read_side(0) if source_only else self.read()):
            raise AgentError(
                "the schema or a primary has changed since the verification began",
                hint="run the same command again",
            )


def _unreplicated_tables(link: Link, source: SqlConnection, target: SqlConnection) -> Iterator[str]:
    """A table that was dropped and created again has the same definition, but is no longer replicated."""
    followed = {*map(canonical, published_tables(source, link.name))}
    followed &= {*map(canonical, subscribed_tables(target, link.name))}
    for table in list_relations(source, extensions=link.name == UPGRADE):
        if canonical(table.name) not in followed:
            yield f"table {table.name}: not replicated, because it was created after the copy"


def require_same_schema(link: Link, *, following: bool = True) -> list[str]:
    """Return warnings. Raises `AgentError`."""
    problems, warnings = list[str](), list[str]()
    for source, target in link.pairs:
        found, unknown = schema.compare(source, target, link.name, owners=link.keeps_roles)
        if link.name == IMPORT:
            wider = privileges.wider_public_privileges(source, target)
            found += [f"PUBLIC has {each} only on the target" for each in wider]
        if following and not found:
            found += _unreplicated_tables(link, source, target)
        problems += [f"database {source.database}: {each}" for each in found]
        warnings += [
            f"{each} is printed differently on the target; the kbpg that made the copy did not record it"
            for each in unknown
        ]
    if problems:
        raise AgentError(
            "the schema has changed since it was copied, or was not copied exactly",
            problems,
            _SCHEMA_REMEDY[link.name] if following else "stop the source's writers, and start again",
        )
    return warnings


def _refresh_views(link: Link) -> list[str]:
    return [
        f"materialized view {name} in database {source.database} was refreshed, and differs from the source's "
        "last refresh"
        for source, target in link.pairs
        for name in matviews.refresh(source, target)
    ]


def _require_no_differences(differences: list[str], hint: str) -> None:
    if differences:
        raise AgentError("the rows on the source and the target differ", differences, hint)


def verify(link: Link, *, skip_checksums: bool = False) -> Verified:
    """Verify a target that follows the source. Raises `AgentError`."""
    for _, target in link.pairs:
        ApplyPause(target, link.name).remove()
    seal = Seal(link).read()
    count = None
    warnings = require_same_schema(link)
    link.catch_up()
    if not skip_checksums:
        tables = {
            name: list_relations(link.source.database(name), extensions=link.name == UPGRADE)
            for name in link.databases
        }
        _require_no_differences(live_differences(link, tables, seal), REMEDY[link.name])
        count = sum(map(len, tables.values()))
    return Verified(seal, count, warnings + _refresh_views(link))


def _offline_differences(
    snapshot: SqlConnection, target: SqlConnection, tables: Sequence[Table]
) -> Iterator[str]:
    remaining = RemainingBytes(tables)
    equal = set(checksums.equal_small_tables((snapshot, target), tables, remaining))
    for table in (each for each in tables if each not in equal):
        with target.connection.transaction():
            if difference := checksums.difference((snapshot, target), table, remaining):
                yield difference


def verify_snapshot(link: Link, snapshot: SqlConnection, *, skip_checksums: bool = False) -> Verified:
    """Verify an offline copy. `snapshot` is the source's session whose snapshot was copied. Raises `AgentError`."""
    warnings = require_same_schema(link, following=False)
    count = None
    if not skip_checksums:
        ((_, target),) = link.pairs
        tables = list_relations(snapshot, extensions=False)
        found = _offline_differences(snapshot, target, [*tables, checksums.LARGE_OBJECTS])
        _require_no_differences(list(found), "")
        count = len(tables)
    return Verified("", count, warnings + _refresh_views(link))
