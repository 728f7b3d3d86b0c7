"""File operations that survive a power loss. Shipped to the hosts, so it imports nothing of kbpg."""

from __future__ import annotations

import os
from pathlib import Path


def fsync(path: str | Path) -> None:
    """Flush a file's content, or a directory's entries, to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def replace_durably(temporary: str | Path, target: str | Path) -> None:
    fsync(temporary)
    Path(temporary).replace(target)
    fsync(Path(target).parent)
