"""Read single pages of a relation. This uses pageinspect's library, but does not create the extension."""

from psycopg.sql import SQL

from kbpg.capabilities.advice.services.scratch import ScratchTransaction

SAMPLED_PAGES = 400
"""The standard error of a share is then at most 2.5 percentage points, whatever the size of the relation."""

_FUNCTIONS = SQL("""
create function pg_temp.get_raw_page(text, bigint) returns bytea
  language c strict as '$libdir/pageinspect', 'get_raw_page_1_9';
create function pg_temp.uint16(bytea, int) returns int
  return get_byte($1, $2) + 256 * get_byte($1, $2 + 1)
""")
# One random page from each of equally long ranges. The free space lies between pd_lower and pd_upper, which are both
# zero on a page that was never used.
_FREE_SHARE = SQL("""
select avg(coalesce(nullif(pg_temp.uint16(page, 14), 0) - pg_temp.uint16(page, 12), 8192))::float8 / 8192
  from pg_relation_size({relation}) size,
       generate_series(0, {samples} - 1) part,
       pg_temp.get_raw_page({relation}, floor((part + random()) / {samples} * size / 8192)::bigint) page
""")


def sample_free_share(transaction: ScratchTransaction, relation: str) -> float:
    """Return the share of a table or B-tree that is free space. Raises `psycopg.Error`."""
    transaction.define("pageinspect", _FUNCTIONS)
    [(share,)] = transaction.query(_FREE_SHARE.format(relation=relation, samples=SAMPLED_PAGES))
    return float(share)
