"""Tell a slow checkpoint from a hung one. PostgreSQL takes no queries while it shuts down, so this reads /proc.

The node package includes this file.
"""

from __future__ import annotations

import re

PAGE_SIZE = 8192
PROCESS_TITLE = "^postgres: ([^ ]+: )?checkpointer( performing .*| *)$"


class CheckpointerProgress:
    """Follows the checkpointer's files `io` and `status` in /proc."""

    def __init__(self) -> None:
        self.bytes_written = 0
        """Since the first observation."""
        self.position = 0
        """Grows while the checkpointer writes or syncs."""
        self._pages: int | None = None
        self._waits: str | None = None

    def observe(self, text: str) -> bool:
        """Return whether it has advanced since the last observation."""
        fields = dict(re.findall(r"^(\w+):\s+(\S+)", text, re.MULTILINE))
        if not {"wchar", "State", "voluntary_ctxt_switches"} <= fields.keys():
            return False
        pages = int(fields["wchar"]) // PAGE_SIZE
        new_pages = 0 if self._pages is None else max(pages - self._pages, 0)
        self._pages = pages
        self.bytes_written += new_pages * PAGE_SIZE

        # fsync counts no bytes, but waits for the disk again and again. Mere polling is in state S or R
        waits = fields["voluntary_ctxt_switches"]
        is_syncing = fields["State"] not in ("S", "R") and self._waits not in (None, waits)
        self._waits = waits

        has_advanced = new_pages > 0 or is_syncing
        if has_advanced:
            self.position += 1
        return has_advanced
