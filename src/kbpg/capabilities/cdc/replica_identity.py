"""Find published tables without a replica identity. PostgreSQL rejects every UPDATE and DELETE on those."""

from kbpg.engine.context import Context
from kbpg.services.sql_facts import RowsFact

# A partition needs an identity of its own, even if it is published through its root
NO_IDENTITY_QUERY = """
select distinct p.pubname::text, c.oid::regclass::text
  from pg_catalog.pg_publication p, pg_catalog.pg_get_publication_tables(p.pubname::text) t,
       lateral (select t.relid union select relid from pg_catalog.pg_partition_tree(t.relid)) as leaf (id)
  join pg_catalog.pg_class c on c.oid = leaf.id
 where (p.pubupdate or p.pubdelete) and c.relkind = 'r' and c.relreplident <> 'f' and not exists (
         select from pg_catalog.pg_index i where i.indrelid = c.oid and i.indisvalid and i.indimmediate
            and case c.relreplident when 'd' then i.indisprimary when 'i' then i.indisreplident end)
 order by 1, 2
"""
"""Rows of publication and table."""


def no_identity_facts(context: Context) -> list[RowsFact]:
    return [
        RowsFact(context.superuser_login(each.name), "no replica identity", NO_IDENTITY_QUERY, live=True)
        for each in context.inventory.databases
        if each.publications
    ]
