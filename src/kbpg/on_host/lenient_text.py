"""Read text that is not valid in the session's encoding.

What all databases share is not converted: the statements in pg_stat_activity, and the names of prepared transactions,
roles and databases, are in the encoding of the database that they came from.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from psycopg.abc import AdaptContext, Buffer
    from psycopg.adapt import AdaptersMap


@cache
def lenient_adapters() -> AdaptersMap:
    """Return the `context` for a connection that reads invalid bytes as U+FFFD."""
    from psycopg import adapt, adapters

    class LenientText(adapt.Loader):
        def __init__(self, oid: int, context: AdaptContext | None = None) -> None:
            super().__init__(oid, context)
            self._encoding = self.connection.info.encoding if self.connection else "utf-8"

        def load(self, data: Buffer) -> str:
            return bytes(data).decode(self._encoding, errors="replace")

    lenient = adapt.AdaptersMap(adapters)
    for type_name in ("text", "name", "varchar"):
        lenient.register_loader(type_name, LenientText)
    return lenient
