"""Before a switchover, have the candidates read the blocks that are in the primary's shared buffers.

They are read into the operating system's cache. pg_prewarm would have to be installed in every database, its locks
would hold up replay, and it would evict the buffers that the replica's own queries use.
"""

import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import IO

lazy import psycopg

from kbpg.common.errors import HostError
from kbpg.common.local import load_host_script
from kbpg.common.meter import Meter, format_bytes
from kbpg.common.parallel import parallel_map
from kbpg.engine.model import Runtime
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Writer
from kbpg.services.layout import PATRONI

TIME_BUDGET = 120.0
"""Seconds after which the switchover proceeds without the remaining blocks, which are the least used."""
BLOCK_SIZE = 8192
BATCH_LENGTH = 200_000
"""Bytes of the list that are sent at once; they name about 256 MB of blocks."""

_PREPARE_LISTING = """
set local statement_timeout = '2min';
set local lock_timeout = '1s';
set local session_replication_role = replica;
create function pg_temp.buffers() returns setof record language c as '$libdir/pg_buffercache', 'pg_buffercache_pages'
"""
"""This is rolled back, and needs no extension. The replication role turns event triggers off."""
_LIST_BLOCKS = """
copy (
  select case tablespace when 1664 then 'global'
                         when 1663 then 'base/' || database
                         else format('pg_tblspc/%s/PG_%s_%s/%s', tablespace,
                                     current_setting('server_version_num')::int / 10000,
                                     (select catalog_version_no from pg_control_system()), database) end
         || '/' || filenode || (array['', '_fsm', '_vm', '_init'])[fork + 1]
         || coalesce('.' || nullif(block / 131072, 0), ''),
         string_agg((block % 131072)::text, ' ')
    from pg_temp.buffers() as (id int, filenode oid, tablespace oid, database oid, fork smallint, block bigint,
                               is_dirty bool, usage_count smallint, pins int)
   where filenode is not null
   group by tablespace, database, filenode, fork, block / 131072, block / 1024
   order by avg(usage_count) desc
) to stdout
"""
"""Lines with a file and up to 1024 of its 131072 blocks, for all databases. The most used come first."""
_READ_BLOCKS = ("docker", "exec", "-i", PATRONI, "python3", "-c", load_host_script("read_blocks.py"))


def warm_caches(runtime: Runtime, primary: str, candidates: Sequence[Writer]) -> None:
    """A failure is only reported. The `candidates` may belong to another site."""
    try:
        # With a file, neither kbpg's memory nor the transaction on the primary depends on the candidates' work
        with tempfile.TemporaryFile() as listing:
            _list_blocks(runtime, primary, listing)
            _read_listed_blocks(candidates, listing, runtime.report)
    except HostError as error:
        runtime.report(f"continuing without warming the cache: {error.message}")
    except (OSError, psycopg.Error) as error:
        runtime.report(f"continuing without warming the cache: {sql.short_error_message(error)}")


def _list_blocks(runtime: Runtime, primary: str, listing: IO[bytes]) -> None:
    login = runtime.context.superuser_login()
    with (
        sql.connect(runtime.hosts[primary], login, catalog=True, seconds=TIME_BUDGET) as connection,
        connection.transaction(force_rollback=True),
    ):
        connection.execute(_PREPARE_LISTING)
        with connection.cursor().copy(_LIST_BLOCKS) as lines:
            listing.writelines(lines)


def _read_listed_blocks(
    candidates: Sequence[Writer], listing: IO[bytes], report: Callable[[str], None]
) -> None:
    deadline = time.monotonic() + TIME_BUDGET
    meter = Meter(f"warming the cache of {' and '.join(host.name for host in candidates)}", report)
    listing.seek(0)
    remaining = sum(map(_size_of_blocks, listing))
    listing.seek(0)
    while lines := listing.readlines(BATCH_LENGTH):
        if time.monotonic() > deadline:
            report(
                f"warmed the cache for {TIME_BUDGET:g} s; skipping the remaining {format_bytes(remaining)}"
            )
            return
        meter.update(remaining)
        parallel_map(partial(_read_batch, b"".join(lines)), candidates)
        remaining -= sum(map(_size_of_blocks, lines))


def _read_batch(batch: bytes, host: Writer) -> None:
    host.run(_READ_BLOCKS, stdin=batch)


def _size_of_blocks(line: bytes) -> int:
    _, *blocks = line.split()
    return len(blocks) * BLOCK_SIZE
