"""Where the WAL of several primaries has diverged, and how much each has written since."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.common.wal import Fork, History, format_lsn, history_name, parse_lsn
from kbpg.engine.facts import SqlFact
from kbpg.engine.transport.sql import Login


@dataclass(frozen=True)
class Branch:
    """A primary's WAL. `history_files` has the content of its timeline history files, by name."""

    timeline: int
    lsn: int
    next_xid: int
    history_files: Mapping[str, str]

    @property
    def timeline_ends(self) -> list[Fork]:
        """Return how far it has followed each timeline, oldest first."""
        history = History.parse(self.timeline, self.history_files.get(history_name(self.timeline), ""))
        return [*history.forks, Fork(self.timeline, self.lsn)]


@dataclass(frozen=True)
class BranchFact(SqlFact[Branch | None]):
    """The node's WAL, or None on a replica."""

    login: Login
    live = True
    query = """
select pg_walfile_name(pg_current_wal_lsn()), pg_current_wal_lsn()::text,
       pg_snapshot_xmax(pg_current_snapshot())::text,
       (select json_object_agg(name, pg_read_file('pg_wal/' || name))
          from pg_ls_dir('pg_wal') as name where name ~ '^[0-9A-F]{8}[.]history$')
 where not pg_is_in_recovery()
"""

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> Branch | None:
        for segment, lsn, xid, files in rows:
            return Branch(int(segment[:8], 16), parse_lsn(lsn), int(xid), files or {})
        return None


def find_divergence(branches: Sequence[Branch]) -> tuple[Fork, bool]:
    """Return the last WAL position that all branches are known to share, and whether they diverge exactly there.

    They may share more if all are on the same timeline, because no history file records that split.
    """
    shared = Fork(1, 0)
    for ends in zip(*(each.timeline_ends for each in branches), strict=False):
        if len({end.timeline for end in ends}) > 1:
            return shared, True
        if all(each.timeline == ends[0].timeline for each in branches):
            return shared, False
        shared = min(ends, key=lambda end: end.lsn)
        if any(end.lsn != shared.lsn for end in ends):
            break
    return shared, True


def most_written(branches: Mapping[str, Branch]) -> str:
    """Return the node with the most write transactions. WAL only breaks a tie: an idle node switches segments too."""
    return max(branches, key=lambda name: (branches[name].next_xid, branches[name].lsn))


def describe_divergence(branches: Mapping[str, Branch]) -> list[str]:
    fork, exact = find_divergence(list(branches.values()))
    least = min(branches, key=lambda name: branches[name].next_xid)
    lines = [
        f"they diverged at {'' if exact else 'or after '}{format_lsn(fork.lsn)} on timeline {fork.timeline}"
    ]
    for name, each in branches.items():
        more = each.next_xid - branches[least].next_xid
        lines.append(
            f"{name}: timeline {each.timeline}, {format_lsn(each.lsn)}; "
            f"{each.lsn - fork.lsn:,} bytes of WAL since then"
            + (f", and {more:,} more write transaction{'s' if more > 1 else ''} than {least}" if more else "")
        )
    return lines
