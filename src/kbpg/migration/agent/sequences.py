"""Copy the values of sequences, which logical replication does not."""

from __future__ import annotations

from kbpg.migration.agent.catalog import USER_RELATIONS, list_relations
from kbpg.migration.agent.server import Session

SEQUENCES_PER_QUERY = 200
SAFETY_MARGIN = 100_000
"""How many values `skip_used_values` leaves out, for rows that the lost server did not send."""


class SequenceCopy:
    """Copies all sequences at first, and afterwards only those that have advanced, so that a cutover is short."""

    def __init__(self, source: Session, target: Session, *, extensions: bool) -> None:
        self._source, self._target = source, target
        self._names = [each.name for each in list_relations(source, "S", extensions=extensions)]
        self._oids = source.value("select {}::text[]::regclass[]::oid[]::text", self._names)
        self._copied: dict[str, int | None] = {}

    def copy_changes(self) -> None:
        # The function returns null for a sequence that has not been used since it was set
        values = self._source.column(
            "select pg_sequence_last_value(oid) from unnest({}::oid[]) oid", self._oids
        )
        current = dict(zip(self._names, values, strict=True))
        changed = [
            name for name, value in current.items() if name not in self._copied or self._copied[name] != value
        ]
        for start in range(0, len(changed), SEQUENCES_PER_QUERY):
            names = changed[start : start + SEQUENCES_PER_QUERY]
            query = " union all ".join(
                f"select {n}, last_value, is_called from {name}" for n, name in enumerate(names)
            )
            _, last, called = zip(*sorted(self._source.rows(query)), strict=True)
            self._target.run(
                "select setval(name::regclass, value, called)"
                " from unnest({}::text[], {}::bigint[], {}::boolean[]) as each (name, value, called)",
                names,
                list(last),
                list(called),
            )
        self._copied = current


def skip_used_values(session: Session) -> None:
    """Advance each sequence that belongs to a column past that column's values. For when the source is lost."""
    query = f"""
select seqrelid::regclass::text, c.oid::regclass::text, quote_ident(attname), seqincrement, seqmin, seqmax
  from pg_sequence join pg_depend on classid = 'pg_class'::regclass and objid = seqrelid and deptype in ('a', 'i')
  join {USER_RELATIONS} c on refclassid = classid and c.oid = refobjid
  join pg_attribute on attrelid = c.oid and attnum = refobjsubid
 where atttypid in ('int2'::regtype, 'int4'::regtype, 'int8'::regtype)"""
    for sequence, table, column, step, least, most in session.rows(query):
        furthest = max if step > 0 else min
        used = session.value(f"select {furthest.__name__}({column}) from {table}")
        last = session.value(f"select last_value from {sequence}")
        value = furthest(last, last if used is None else used)
        margin = min(SAFETY_MARGIN, abs((most if step > 0 else least) - value) // abs(step) // 10)
        session.run("select setval({}, {})", sequence, value + margin * step)
