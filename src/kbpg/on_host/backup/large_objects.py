"""Copy large objects into the live cluster, with their OIDs, owners and privileges. No live one is changed.

Each batch is a transaction, because every object takes a slot in the primary's lock table until the commit.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice

from kbpg.on_host.backup.instance import Session

BATCH_OBJECTS = 500
LISTED_OIDS = 20
_BITMAP_SIZE = 1024
# Unlike SELECT, COPY is not planned, and so evaluates nothing in the table's indexes
_READ_REFERENCES = """
with recursive reference (type) as (
  select 'oid'::regtype::oid union select oid from pg_type join reference on type in (typbasetype, typelem))
select format('copy %%s (%%s) to stdout', attrelid::regclass, string_agg(quote_ident(attname), ', '))
from pg_attribute join pg_class on oid = attrelid
where relnamespace = quote_ident(%s)::regnamespace and relkind = 'r' and attnum > 0 and attgenerated = ''
  and atttypid in (table reference) and exists (select from pg_largeobject_metadata)
group by attrelid
"""
_OWNERS = "select oid, lomowner::regrole::text from pg_largeobject_metadata where oid = any(%s::oid[])"
_CHUNKS = """
select loid, start, lo_get(loid, start, 512 * large_object_chunk_size) as data from (
  select distinct loid, pageno::bigint / 512 * 512 * large_object_chunk_size as start, large_object_chunk_size
  from pg_largeobject, pg_control_init() where loid = any(%s::oid[]) order by 1, 2) chunks
"""
# lo_get would fail for an object that is deleted meanwhile
_DIGESTS = """
select loid, sum(('x' || encode(sha256(int4send(pageno) || data), 'hex'))::bit(64)::bigint)
from pg_largeobject where loid = any(%s::oid[]) group by loid
"""
_REVOKE_DEFAULT_PRIVILEGES = """
select format('revoke all on large object %%s from %%s;', oid,
  case grantee when 0 then 'public' else grantee::regrole::text end)
from pg_largeobject_metadata, aclexplode(lomacl) where oid = any(%s::oid[]) and grantee <> lomowner
"""
_PROPERTIES = """
select concat(format('alter large object %%s owner to %%s;', oid, lomowner::regrole),
  'comment on large object ' || oid || ' is ' || quote_literal(obj_description(oid, 'pg_largeobject')) || ';',
  case when lomacl is not null then format('revoke all on large object %%s from %%s;', oid, lomowner::regrole) end,
  (select string_agg(format('grant %%s on large object %%s to %%s%%s;', privilege_type, oid,
     case grantee when 0 then 'public' else grantee::regrole::text end,
     case when is_grantable then ' with grant option' end), '')
   from aclexplode(lomacl) where grantee = 0 or grantee::regrole::text = any(%s::text[])))
from pg_largeobject_metadata where oid = any(%s::oid[])
"""


@dataclass
class Outcome:
    """How many objects were restored, and by reason how many were not, with the first of their OIDs."""

    restored: int = 0
    skipped: Counter[str] = field(default_factory=Counter)
    examples: dict[str, list[str]] = field(default_factory=dict)

    def skip(self, oid: int, reason: str) -> None:
        self.skipped[reason] += 1
        if self.skipped[reason] <= LISTED_OIDS:
            self.examples.setdefault(reason, []).append(str(oid))

    def describe_missing(self) -> list[str]:
        return [
            f"large objects {reason}: {', '.join(self.examples[reason])}"
            + (f" and {count - LISTED_OIDS} more" if count > LISTED_OIDS else "")
            for reason, count in self.skipped.items()
        ]


def restore(copy: Session, live: Session, schema: str) -> Outcome:
    """Restore the objects to which the tables of a schema refer; with "", all. It can be repeated."""
    outcome = Outcome()
    for session in (copy, live):  # with outdated statistics, every batch might read all objects
        session.execute("set enable_seqscan = off")
    roles = [name for (name,) in live.execute("select oid::regrole::text from pg_roles")]
    oids = _distinct_oids(copy, schema)
    while batch := list(islice(oids, BATCH_OBJECTS)):
        owners = dict(copy.execute(_OWNERS, [batch]).fetchall())
        live_owners = dict(live.execute(_OWNERS, [list(owners)]).fetchall())
        digests = dict(copy.execute(_DIGESTS, [list(live_owners)]).fetchall())
        live_digests = dict(live.execute(_DIGESTS, [list(live_owners)]).fetchall())
        deleted = []
        for oid, owner in sorted(owners.items()):
            if oid in live_owners:
                if (owner, digests.get(oid)) != (live_owners[oid], live_digests.get(oid)):
                    outcome.skip(oid, "that now have other contents or another owner")
            elif owner in roles:
                deleted.append(oid)
            else:
                outcome.skip(oid, f"of the dropped role {owner}")
        _create(copy, live, deleted, roles)
        outcome.restored += len(deleted)
    return outcome


def _distinct_oids(copy: Session, schema: str) -> Iterator[int]:
    """A set of millions of integers would take gigabytes, so they are collected in bitmaps."""
    statements = ["copy pg_largeobject_metadata (oid) to stdout"]
    if schema:
        statements = [statement for (statement,) in copy.execute(_READ_REFERENCES, [schema])]
    bitmaps: dict[int, int] = defaultdict(int)
    for statement in statements:
        with copy.cursor().copy(statement) as rows:
            for oid in (int(digits) for row in rows for digits in re.findall(rb"\d+", row)):
                bit = oid % _BITMAP_SIZE
                bitmaps[oid - bit] |= 1 << bit
    for first, bitmap in sorted(bitmaps.items()):
        yield from (first + bit for bit in range(bitmap.bit_length()) if bitmap >> bit & 1)


def _create(copy: Session, live: Session, oids: list[int], roles: list[str]) -> None:
    with live.transaction(), copy.transaction(), copy.cursor("chunks", binary=True) as chunks:
        live.execute("select lo_create(unnest(%s::oid[]))", [oids])
        chunks.execute(_CHUNKS, [oids])
        while fetched := chunks.fetchmany(16):
            live.cursor().executemany("select lo_put(%s::oid, %s::bigint, %b)", fetched)
        statements = live.execute(_REVOKE_DEFAULT_PRIVILEGES, [oids]).fetchall()
        statements += copy.execute(_PROPERTIES, [roles, oids]).fetchall()
        live.execute("".join(statement for (statement,) in statements))
