"""Stop an image rollout that would change the sort order of text.

An index is valid only for the version of the collation that built it. That version belongs to the C library or to
ICU, so a new image can change it. C, POSIX and C.UTF-8 have no version.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

lazy from psycopg.sql import SQL, Literal

from kbpg.cluster.catalog import query_all_databases
from kbpg.common.errors import Refused
from kbpg.common.local import load_host_script
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.steps.resources.container import ONE_OFF_OPTIONS, tmpfs_mount

ALLOW_COMMAND = "kbpg apply-all --allow-collation-change"
SCRATCH_MEGABYTES = 128
"""Size of the temporary file system for an empty cluster, which takes about 40 MB."""

# pg_depend has no rows for the collations that are built in, such as "unicode", so the indexes are checked too. The
# locale columns were renamed in PostgreSQL 17, whose builtin provider does not depend on a library.
COLLATIONS_QUERY = """
select datname::text, '', datlocprovider = 'i',
       coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale', datcollate), datcollversion,
       pg_database_collation_actual_version(oid)
  from pg_catalog.pg_database d
 where current_database() = 'postgres' and datallowconn and datconnlimit <> -2
   and datcollversion is not null and datlocprovider <> 'b'
union all
select current_database()::text, oid::regcollation::text, collprovider = 'i',
       coalesce(to_jsonb(c) ->> 'colllocale', to_jsonb(c) ->> 'colliculocale', collcollate),
       collversion, pg_collation_actual_version(oid)
  from pg_catalog.pg_collation c
 where collversion is not null and collprovider <> 'b'
   and oid in (select refobjid from pg_catalog.pg_depend where refclassid = 'pg_catalog.pg_collation'::regclass
               union select unnest(indcollation) from pg_catalog.pg_index)
 order by 1, 2
"""
"""The versioned collations in use, as `Collation` fields; in `postgres` also each database's default."""

_IMAGE_VERSIONS_SQL = """
create function version_of(provider text, locale text) returns text language plpgsql as $$
declare version text;
begin
  execute format('create collation probe (provider = %I, locale = %L)', provider, locale);
  select collversion into version from pg_collation where collname = 'probe';
  drop collation probe;
  return version;
exception when invalid_parameter_value or feature_not_supported then
  return null;
end $$;
select json_agg(version_of(item ->> 0, item ->> 1) order by n)
  from json_array_elements({}) with ordinality as items (item, n);
"""


@dataclass(frozen=True)
class Collation:
    """A collation in use in `database`; `name` is "" for the database's default.

    `recorded` is the version that PostgreSQL has stored for it, `actual` the one that the node's library provides.
    """

    database: str
    name: str
    icu: bool
    locale: str
    recorded: str
    actual: str | None

    @property
    def title(self) -> str:
        if self.name:
            return f"collation {self.name} in database {self.database}"
        return f"the default collation of database {self.database}"


def parse_collations(rows: Iterable[tuple[Any, ...]]) -> list[Collation]:
    return [Collation(*row) for row in rows]


def image_versions_sql(collations: Sequence[Collation]) -> str:
    """Return the SQL that prints the versions of these collations as a JSON array, with null for a missing locale."""
    locales = json.dumps([("icu" if each.icu else "libc", each.locale) for each in collations])
    return SQL(_IMAGE_VERSIONS_SQL).format(Literal(locales)).as_string()


def read_image_versions(host: Writer, image: str, collations: Sequence[Collation]) -> list[str | None]:
    """Return the versions that the image's PostgreSQL reports for these collations. Raises `HostError`."""
    scratch = tmpfs_mount("/tmp", SCRATCH_MEGABYTES)  # noqa: S108 (inside the container)
    run = ["docker", "run", "--interactive", "--pull", "never", *ONE_OFF_OPTIONS, "--tmpfs", scratch, image]
    output = host.run(
        [*run, "sh", "-c", load_host_script("scratch-psql.sh")], stdin=image_versions_sql(collations).encode()
    )
    versions: list[str | None] = json.loads(output.stdout)
    return versions


def describe_changes(collations: Sequence[Collation], new: Sequence[str | None]) -> list[str]:
    """Return a line for each collation that changes. A return to the recorded version is not a change."""
    return [
        f"{each.title} ({each.locale}): "
        + (f"version {each.actual} → {version}" if version else "the new image does not have this locale")
        for each, version in zip(collations, new, strict=True)
        if version not in (each.actual, each.recorded)
    ]


def require_same_collations(runtime: Runtime, primary: str, image: str) -> None:
    """Raise `Refused` if `image` would change a collation that is in use on the primary. Raises `NotKnown`.

    Even one replica with other collations is unsafe: its index scans miss rows, and it may be promoted.
    """
    used = parse_collations(query_all_databases(runtime, primary, "collations", COLLATIONS_QUERY))
    if used and (changes := describe_changes(used, read_image_versions(runtime.host, image, used))):
        raise Refused(
            "the new image changes collations, so index scans may miss rows; no node was changed",
            detail=changes,
            hint=f"keep the current image (kbpg images rollback, or undo the change to the inventory); or run "
            f"{ALLOW_COMMAND} (with --adopt during an adoption), then rebuild the indexes as kbpg diagnose shows",
        )
