"""Send all logs of a host, and record how far the receiver has read.

Docker's log files are the only queue, so no service ever waits for the shipper.
"""

from __future__ import annotations

import json
import signal
import ssl
import sys
import threading
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from kbpg.common.durable import replace_durably
from kbpg.on_host.log_parsing.formats import Level
from kbpg.on_host.log_parsing.lines import Timestamp, to_timestamp
from kbpg.on_host.log_shipping import settings as files
from kbpg.on_host.log_shipping import syslog
from kbpg.on_host.log_shipping.follower import Follower
from kbpg.on_host.log_shipping.log_files import HostLogs
from kbpg.on_host.log_shipping.marker import Marker
from kbpg.on_host.log_shipping.settings import Settings, Status

CONNECTION_SECONDS = 15.0
"""How long one connection is used. After a failure, what it has sent is sent again."""
POLL_INTERVAL = 1.0
RETRY_INTERVAL = 5.0


@dataclass
class Progress:
    """`positions` has the time of each service's last delivered entry. Nothing from before `start` is sent."""

    start: Timestamp
    delivered_until: float
    positions: dict[str, Timestamp] = field(default_factory=dict)


class Shipper:
    def __init__(self, settings: Settings, tls: ssl.SSLContext, logs: HostLogs, progress_file: Path) -> None:
        self.stopping = threading.Event()
        self._settings = settings
        self._level = Level[settings.level.upper()]
        self._tls = tls
        self._logs = logs
        self._progress_file = progress_file
        self._progress = _load_progress(progress_file)
        self._followers: dict[str, Follower] = {}
        self._marker = Marker()
        self._save_progress()

    def ship(self, seconds: float) -> Status:
        """Use one connection for about this long."""
        self._marker.write_if_due(self._progress.positions.get(files.OWN_CONTAINER))
        try:
            with syslog.confirmed_connection(self._settings, self._tls) as connection:
                sent = self._send_for(seconds, connection)
        except OSError as error:
            self.close_logs()
            return self._status(error.strerror or str(error))
        self._progress = sent
        self._save_progress()
        self._marker.observe(sent.positions.get(files.OWN_CONTAINER))
        return self._status(None)

    def _status(self, error: str | None) -> Status:
        marker = self._marker
        return Status(self._progress.delivered_until, error, marker.delivered_at, marker.pending_since)

    def close_logs(self) -> None:
        """The next connection starts again from what was delivered."""
        for follower in self._followers.values():
            follower.close()
        self._followers.clear()

    def _send_for(self, seconds: float, connection: ssl.SSLSocket) -> Progress:
        sent = Progress(**asdict(self._progress))
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not self.stopping.is_set():
            self._follow_new_services()
            for service, follower in self._followers.items():
                for entry in follower.read():
                    sent.positions[service] = entry.time
                    if entry.heading.level >= self._level:
                        for message in syslog.format_messages(entry, self._settings.host, service):
                            syslog.send(connection, message)
            if all(follower.is_at_end for follower in self._followers.values()):
                sent.delivered_until = time.time()
                self.stopping.wait(POLL_INTERVAL)
        return sent

    def _follow_new_services(self) -> None:
        self._logs.refresh()
        if not self._logs.services:
            raise OSError("found no log in Docker's directory")
        for service in self._logs.services - self._followers.keys():
            position = self._progress.positions.get(service)
            self._followers[service] = Follower(self._logs, service, position, self._progress.start)

    def _save_progress(self) -> None:
        with suppress(OSError):  # the logs of a host with a full disk matter most
            _write_json(self._progress_file, self._progress)


def _load_progress(path: Path) -> Progress:
    try:
        return Progress(**json.loads(path.read_bytes()))
    except (FileNotFoundError, ValueError):
        now = datetime.now(UTC)
        return Progress(to_timestamp(now), now.timestamp())


def _write_json(path: Path, value: Progress | Status) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_text(json.dumps(asdict(value)), encoding="utf-8")
    replace_durably(temporary, path)


def _log_status(settings: Settings, status: Status) -> None:
    receiver = f"{settings.receiver}:{settings.port}"
    text = (
        f"could not ship logs to {receiver}: {status.error}"
        if status.error
        else f"shipping logs to {receiver}"
    )
    print(f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S} {text}", file=sys.stderr, flush=True)


def main() -> None:
    directory = Path(files.CONFIG_DIR)
    settings = Settings(**json.loads((directory / files.SETTINGS_FILE).read_bytes()))
    logs = HostLogs(Path(files.CONTAINERS_DIR), Path(files.SAVED_LOGS_DIR))
    shipper = Shipper(settings, syslog.tls_context(directory), logs, Path(files.STATE_DIR, "progress.json"))
    # In a thread: the interrupted one may hold the event's lock
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=shipper.stopping.set).start())
    previous: Status | None = None
    while not shipper.stopping.is_set():
        # After a start or a failure, somebody may be waiting for the status
        is_working = previous is not None and previous.error is None
        status = shipper.ship(CONNECTION_SECONDS if is_working else POLL_INTERVAL)
        _write_json(Path(files.STATUS_FILE), status)
        if previous is None or status.error != previous.error:
            _log_status(settings, status)
        if status.error:
            shipper.stopping.wait(RETRY_INTERVAL)
        previous = status
