"""The temporary files of queries: their limit in a new cluster, and which sessions have them."""

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.common.units import GB, MB
from kbpg.engine.facts import ShellFact, SqlFact
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.sql import Login
from kbpg.services.postgres import format_memory_setting

MIN_LIMIT = 256 * MB


def initial_temp_file_limit(disk_size: int) -> str:
    """Return a tenth of the disk: the limit is per process, and a parallel query has up to five.

    initdb writes it to the file that Patroni includes as postgresql.base.conf. So it follows the data to replicas,
    backups and a second site, an existing cluster never gets it, and the inventory overrides it.
    """
    limit = disk_size // 10
    unit = GB if limit >= 4 * GB else MIN_LIMIT
    return format_memory_setting(max(limit // unit * unit, MIN_LIMIT))


@dataclass(frozen=True)
class InitialTempFileLimitFact(ShellFact[str | None]):
    """The limit that initdb wrote to this data directory; None if there is none."""

    pgdata: str
    live = True

    @property
    def script(self) -> str:
        return f"grep -s ^temp_file_limit {shlex.quote(self.pgdata)}/postgresql.base.conf; true"

    def parse(self, output: Output) -> str | None:
        found = re.match(r"temp_file_limit = '?(\d+[MG]B)", output.stdout)
        return found[1] if found else None


@dataclass(frozen=True)
class TempFileUsage:
    """The bytes of a session and its parallel workers, and the server's temp_file_limit if it has one."""

    pid: int
    size: int
    limit: int | None


@dataclass(frozen=True)
class TempFilesFact(SqlFact[tuple[TempFileUsage, ...]]):
    """The sessions with temporary files, largest first. Only the first 20,000 files are counted.

    pg_ls_tmpdir() would omit the directories in which parallel workers share their files.
    """

    login: Login
    live = True
    query = """
with directories (path) as (
  select 'base/pgsql_tmp'
  union all
  select format('pg_tblspc/%s/PG_%s_%s/pgsql_tmp', oid, current_setting('server_version_num')::int / 10000,
                (pg_control_system()).catalog_version_no)
    from pg_catalog.pg_tablespace where oid >= 16384),
files as (
  select substring(entry from '^pgsql_tmp([0-9]{1,9})')::int as pid, concat_ws('/', path, entry, shared) as path
    from directories cross join pg_ls_dir(path, true, false) as entry
    left join pg_ls_dir(case when entry ~ 'fileset$' then path || '/' || entry end, true, false) as shared on true
   limit 20000)
select coalesce(a.leader_pid, pid), coalesce(sum((pg_stat_file(path, true)).size), 0)::bigint,
       nullif(pg_size_bytes(current_setting('temp_file_limit')), -1)
  from files join pg_catalog.pg_stat_activity a using (pid) group by 1 order by 2 desc
"""

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> tuple[TempFileUsage, ...]:
        return tuple(TempFileUsage(*row) for row in rows)
