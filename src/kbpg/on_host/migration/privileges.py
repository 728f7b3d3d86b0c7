"""Keep an import from giving PUBLIC the default privileges that were revoked on the source."""

from __future__ import annotations

from psycopg.sql import Identifier

from kbpg.on_host.migration.catalog import canonical
from kbpg.on_host.migration.server import SqlConnection

_PUBLIC = """
select kind || ' ' || (pg_identify_object(class, id, 0)).identity,
       array(select privilege_type from unnest(coalesce(acl, acldefault(code::"char", 10))) item,
                    aclexplode(array[item]) where grantee = 0)
  from (select 'routine', 'f', tableoid, oid, proacl from pg_proc
        union all select 'type', 'T', tableoid, oid, typacl from pg_type
        union all select 'table', 'r', tableoid, oid, relacl from pg_class where relacl is not null
        union all select 'schema', 'n', tableoid, oid, nspacl from pg_namespace
        union all select 'language', 'l', tableoid, oid, lanacl from pg_language) o (kind, code, class, id, acl)
  left join pg_init_privs on classoid = class and objoid = id and objsubid = 0
 where {} or kind = 'schema' or acl is distinct from initprivs"""
_REVOKED_BY_DEFAULT = """
select distinct case defaclobjtype when 'f' then 'functions' else 'types' end from pg_default_acl
 where defaclnamespace = 0 and defaclobjtype in ('f', 'T') and not exists (
   select from unnest(defaclacl) item, aclexplode(array[item]) where grantee = 0)"""


def wider_public_privileges(source: SqlConnection, target: SqlConnection) -> list[str]:
    """Return what PUBLIC has only on the target, in the syntax of GRANT. This includes built-in objects."""
    changed = {canonical(name): held for name, held in source.rows(_PUBLIC, False)}
    return [
        f"{privilege} on {name}"
        for name, held in target.rows(_PUBLIC, True)
        for privilege in held
        if privilege not in changed.get(canonical(name), held)
    ]


def restrict_public(source: SqlConnection, target: SqlConnection) -> None:
    for each in wider_public_privileges(source, target):
        target.run(f"revoke {each} from public")


def restrict_defaults(source: SqlConnection, target: SqlConnection, owner: str) -> None:
    """Do the same for the future objects of the role that now owns everything."""
    for kind in source.column(_REVOKED_BY_DEFAULT):
        target.run(
            f"alter default privileges for role {{}} revoke all on {kind} from public", Identifier(owner)
        )
