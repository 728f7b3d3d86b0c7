"""asyncpg: `kbpg uri --format asyncpg --show-password | python asyncpg_.py`."""

import asyncio
import json
import sys
import time

import asyncpg
from rows import PAUSE, READ, SECONDS, SLEEP


async def main(uri):
    pool = await asyncpg.create_pool(uri, min_size=1, max_size=2, timeout=3)
    write = "select $1::int" if READ else "insert into rows_asyncpg values ($1) returning n"
    cancelled = False
    if not READ:
        await pool.execute("create table if not exists rows_asyncpg (n int)")
    try:
        await pool.execute(SLEEP, timeout=0.5)
    except TimeoutError:
        cancelled = True
    print("ready", flush=True)
    written, errors, longest, end = 0, 0, 0.0, time.monotonic() + SECONDS
    while written < 2 or time.monotonic() < end:
        started = time.monotonic()
        while True:
            try:
                assert await pool.fetchval(write, written) == written
                break
            except (OSError, TimeoutError, asyncpg.PostgresError, asyncpg.InterfaceError) as error:
                print(type(error).__name__, error, file=sys.stderr)
                errors += 1
                await asyncio.sleep(PAUSE)
        written += 1
        longest = max(longest, time.monotonic() - started)
        await asyncio.sleep(PAUSE)
    await pool.close()
    print(
        json.dumps(
            {"written": written, "errors": errors, "longest": round(longest, 3), "cancelled": cancelled}
        )
    )


asyncio.run(main(sys.stdin.read().strip()))
