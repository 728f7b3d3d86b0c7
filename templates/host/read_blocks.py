"""Read blocks into the operating system's cache. Each input line has a file below PGDATA and its block numbers."""

import os
import sys
from contextlib import suppress
from pathlib import Path

BLOCK_SIZE = 8192
# More requests at once would delay the WAL writes of a synchronous standby
READ_AHEAD = 16


def read_blocks(descriptor: int, offsets: list[int]) -> None:
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    for position, offset in enumerate(offsets):
        if position % READ_AHEAD == 0:
            for upcoming in offsets[position : position + READ_AHEAD]:
                os.posix_fadvise(descriptor, upcoming, BLOCK_SIZE, os.POSIX_FADV_WILLNEED)
        os.pread(descriptor, BLOCK_SIZE, offset)


for line in sys.stdin:
    name, *blocks = line.split()
    # The table may be unlogged, or dropped by now
    with suppress(FileNotFoundError), Path(os.environ["PGDATA"], name).open("rb") as file:
        read_blocks(file.fileno(), sorted(int(block) * BLOCK_SIZE for block in blocks))
