"""The other replicas in an election, as Patroni has found them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from patroni.ha import _MemberStatus


@dataclass(frozen=True)
class Rival:
    """`received` and `replayed` are LSNs. A node that is not fit is stalled, or short of disk space."""

    name: str
    connection_url: str | None
    received: int
    replayed: int
    is_fit: bool


def without_unsure_positions(statuses: Iterable[_MemberStatus]) -> list[_MemberStatus]:
    """A replica that may have more WAL than it reports must not confirm that a candidate has every commit."""
    return [
        each if each.data.get("kbpg", {}).get("wal_end_known", True) else each.unknown(each.member)
        for each in statuses
    ]


def find_rivals(statuses: Iterable[_MemberStatus]) -> list[Rival]:
    """Return the replicas that have responded, and may be promoted."""
    return [
        Rival(
            name=each.member.name,
            connection_url=each.member.conn_url,
            received=each.wal_position,
            replayed=each.data.get("xlog", {}).get("replayed_location") or 0,
            is_fit=each.data.get("kbpg", {}).get("fit", True),
        )
        for each in statuses
        if each.in_recovery and each.failover_limitation() is None
    ]
