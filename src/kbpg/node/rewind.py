"""Run pg_rewind so that a failure is never mistaken for usable data. See docs/adr/0040-rewinds.md."""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

from kbpg.durable import fsync
from kbpg.node.rewind_files import SavedWal

MARKER = "global/kbpg-rewinding"
"""Exists while the data may be partly rewound. It is a named pipe: pg_rewind would remove a regular file."""
LOG = Path("/run/postgresql/pg_rewind.log")
"""templates/host/node-work.sh reads the progress from it."""
POINT_OF_NO_RETURN = "need to copy"
"""The last message of pg_rewind before it changes the data."""
KEEPALIVES = {
    "keepalives_idle": 30,
    "keepalives_interval": 10,
    "keepalives_count": 3,
    "tcp_user_timeout": 60_000,
}
"""Without them, pg_rewind would wait two hours for a source that has lost power."""

logger = logging.getLogger("kbpg")


def is_unfinished(data_directory: Path) -> bool:
    return os.path.lexists(data_directory / MARKER)


def build_options(
    data_directory: Path, source: Mapping[str, object], restore_command: str | None
) -> list[str]:
    """The password is left to the password file."""
    parameters = {name: value for name, value in source.items() if name != "password" and value is not None}
    connection = " ".join(f"{name}={_quote(value)}" for name, value in (parameters | KEEPALIVES).items())
    options = ["--progress", "--target-pgdata", str(data_directory), "--source-server", connection]
    if not restore_command:
        return options
    # In the server's own configuration, it would make every promotion wait for the repository
    config = LOG.with_suffix(".conf")
    config.write_text(
        f"include {_quote(data_directory / 'postgresql.conf')}\nrestore_command = {_quote(restore_command)}\n"
    )
    return [*options, "--restore-target-wal", "--config-file", str(config)]


def _quote(value: object) -> str:
    """libpq and postgresql.conf both accept this form."""
    escaped = str(value).replace("\\", "\\\\").replace("'", "\\'")
    return f"'{escaped}'"


def run(data_directory: Path, command: list[str], call: Callable[[list[str]], int | None]) -> bool:
    """Return whether `command` has succeeded. The marker remains if it has failed after changing the data."""
    marker = data_directory / MARKER
    LOG.write_text("")
    os.mkfifo(marker)
    status = None
    try:
        fsync(marker.parent)
        status = call(["sh", "-c", 'exec "$@" > "$0" 2>&1', str(LOG), *command])
    finally:  # Patroni raises if the action was cancelled
        output = LOG.read_text(errors="replace")
        _log_outcome(status, output)
        if status == 0:
            SavedWal(data_directory).put_back(output)
        if status == 0 or _has_changed_nothing(output):
            marker.unlink()
            fsync(marker.parent)
    return status == 0


def _has_changed_nothing(output: str) -> bool:
    is_log_complete = shutil.disk_usage(LOG).free > 0
    return is_log_complete and POINT_OF_NO_RETURN not in output


def _log_outcome(status: int | None, output: str) -> None:
    for line in output.splitlines():
        if not line.endswith("%) copied"):
            logger.info("%s", line)
    logger.info("pg_rewind exit code=%s", status)  # Patroni's own words, which kbpg diagnose looks for
