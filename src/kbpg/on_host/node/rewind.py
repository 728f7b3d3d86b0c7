"""Run pg_rewind so that a failure is never mistaken for usable data. See docs/adr/0040-rewinds.md."""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import psycopg

from kbpg.common.durable import fsync
from kbpg.on_host.node.rewind_files import FileSizes, SavedWal
from kbpg.on_host.node.rewind_filter import find_skipped_wal
from kbpg.on_host.node.rewind_relay import relay_to
from kbpg.on_host.own_sessions import OWN_SETTINGS, format_options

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
SESSION_OPTIONS = format_options(OWN_SETTINGS)
"""pg_rewind disables transaction_timeout by itself."""
CONNECTION_LIMITS: dict[str, Any] = {"connect_timeout": 10, "options": SESSION_OPTIONS, **KEEPALIVES}
ENVIRONMENT = {"LC_ALL": "C", "PGOPTIONS": SESSION_OPTIONS, "PGMAXPROTOCOLVERSION": "3.0"}

logger = logging.getLogger("kbpg")


def is_unfinished(data_directory: Path) -> bool:
    return os.path.lexists(data_directory / MARKER)


def _build_options(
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


@dataclass
class PgRewind:
    data_directory: Path
    source: dict[str, Any]
    """Connection parameters."""
    restore_command: str | None
    free_bytes: int
    find_program: Callable[[str], str]
    call: Callable[[list[str]], int | None]
    """Runs a command with `ENVIRONMENT`. Its exit status is None or negative if it was cancelled."""

    @cached_property
    def _saved_wal(self) -> SavedWal:
        return SavedWal(self.data_directory)

    def run(self, source_files: FileSizes) -> bool:
        """Return whether it has succeeded. The marker remains if it has failed after changing the data."""
        status = None
        try:
            status = self._run_through_relay()
            has_failed = status is not None and status > 0
            if has_failed and not is_unfinished(self.data_directory):
                logger.warning("running pg_rewind again, with all WAL of the source")
                self._saved_wal.save(source_files, self.free_bytes)
                status = self._run_with_marker(self.source)
        finally:
            self._saved_wal.remove()
            # Patroni's own words, which kbpg diagnose looks for
            logger.info("pg_rewind exit code=%s", status)
        return status == 0

    def _run_through_relay(self) -> int | None:
        self._saved_wal.save({}, self.free_bytes)  # in case the relay does not recognize the file list
        with ExitStack() as stack:
            try:
                source = psycopg.connect(**self.source | CONNECTION_LIMITS, autocommit=True)
                stack.enter_context(closing(source))
                relay = stack.enter_context(relay_to(source, partial(self._skip_wal, source), LOG.parent))
            except (OSError, psycopg.Error) as error:
                logger.warning("could not start the relay for pg_rewind: %s", error)
                return 1
            return self._run_with_marker(relay)

    def _skip_wal(self, source: psycopg.Connection[Any], source_files: FileSizes) -> set[str]:
        """Set the node's WAL aside, and return the paths that pg_rewind need not copy."""
        pg_wal = self.data_directory / "pg_wal"
        skipped = find_skipped_wal(source, source_files, pg_wal, _read_log(), self.find_program("pg_waldump"))
        copied = {path: source_files[path] for path in source_files.keys() - skipped.paths}
        self._saved_wal.save(copied, self.free_bytes)
        skipped = replace(skipped, shared=self._saved_wal.keep(skipped.shared))
        logger.info(
            "pg_rewind skips %d WAL segments that this node has, and %d that it does not need",
            len(skipped.shared),
            len(skipped.unneeded),
        )
        return skipped.paths

    def _run_with_marker(self, source: Mapping[str, object]) -> int | None:
        options = _build_options(self.data_directory, source, self.restore_command)
        command = [self.find_program("pg_rewind"), *options]
        marker = self.data_directory / MARKER
        LOG.write_text("")
        os.mkfifo(marker)
        status = None
        try:
            fsync(marker.parent)
            status = self.call(["sh", "-c", 'exec "$@" > "$0" 2>&1', str(LOG), *command])
        finally:  # Patroni raises if the action was cancelled
            output = _read_log()
            _log_output(output)
            if status == 0:
                self._saved_wal.put_back(output)
            if status == 0 or _has_changed_nothing(output):
                marker.unlink()
                fsync(marker.parent)
        return status


def _read_log() -> str:
    return LOG.read_text(errors="replace")


def _has_changed_nothing(output: str) -> bool:
    is_log_complete = shutil.disk_usage(LOG).free > 0
    return is_log_complete and POINT_OF_NO_RETURN not in output


def _log_output(output: str) -> None:
    for line in output.splitlines():
        if not line.endswith("%) copied"):
            logger.info("%s", line)
