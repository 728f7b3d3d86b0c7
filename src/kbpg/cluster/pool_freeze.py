"""Keep a PgBouncer process's pools from growing, so that no server login begins just before PAUSE.

No command stops logins, but a full pool begins none (`launch_new_connection`). This does not cover a pool that has no
connection yet, or a size of its own, which the console cannot set and databases.ini.j2 therefore avoids.
See docs/adr/0010-pause-guard.md.
"""

from collections.abc import Mapping
from contextlib import suppress

lazy import psycopg

from kbpg.common.errors import KbpgError
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import journaled_change
from kbpg.services.pgbouncer import ProcessConsole

FROZEN = {"default_pool_size": "1", "reserve_pool_timeout": "0"}
"""The second disables the reserve pool. PgBouncer closes surplus connections only if they are idle."""
CONSOLE_TIMEOUT = 3.0


class PoolFreeze:
    def __init__(self, console: ProcessConsole) -> None:
        """Raises `psycopg.Error`. A value that is frozen already is left to whoever has set it."""
        self.is_active = False
        self._console = console
        values = {row.get("key"): str(row.get("value")) for row in self._console.show("CONFIG")}
        self._original = {key: values[key] for key in FROZEN if values.get(key, FROZEN[key]) != FROZEN[key]}

    @property
    def is_needed(self) -> bool:
        return bool(self._original)

    def begin(self) -> None:
        """If the console is broken, PAUSE fails too and reports it."""
        self.is_active = self.is_needed
        with suppress(OSError, psycopg.Error):
            self._set({key: FROZEN[key] for key in self._original}, without_lock=False)

    def end(self) -> None:
        """It stays active if that fails."""
        if self.is_active:
            with suppress(OSError, psycopg.Error, KbpgError):
                self._set(self._original, without_lock=True)
                self.is_active = False

    def _set(self, settings: Mapping[str, str], *, without_lock: bool) -> None:
        connection = self._console.connection
        with sql.disconnect_after(connection, CONSOLE_TIMEOUT):
            for key, value in settings.items():
                command = f"SET {key} = '{value}'"
                with journaled_change(self._console.host, ("PgBouncer", command), anyway=without_lock):
                    connection.execute(command.encode())
