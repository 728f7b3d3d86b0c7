"""Fetch a part of one container's log from its host, in the background."""

import queue
import time
from collections.abc import Iterator
from dataclasses import dataclass

from kbpg.common.errors import HostError
from kbpg.common.local import load_host_script
from kbpg.common.parallel import run_in_background
from kbpg.engine.transport.attached import run_attached
from kbpg.on_host.log_parsing.lines import EPOCH, LineSplitter, LogLine, Timestamp
from kbpg.services.docker_logs import DOCKER_LOGS_FUNCTION
lazy from kbpg.engine.transport.ssh import SshHost

_SCRIPT = DOCKER_LOGS_FUNCTION + load_host_script("logs.sh")
_BUFFERED_CHUNKS = 8
"""Each has up to 256 kB. When the buffer is full, SSH makes the host wait."""


@dataclass(frozen=True)
class LogRequest:
    """`tail` is a number of lines at the end of the current container's log. Without it, saved logs are read too."""

    since: Timestamp = EPOCH
    until: Timestamp | None = None
    tail: int | None = None
    follow: bool = False

    def docker_options(self) -> list[str]:
        options = ["--follow"] if self.follow else []
        options += ["--timestamps", "--since", self.since]
        if self.until:
            options += ["--until", self.until]
        if self.tail is not None:
            options += ["--tail", str(self.tail)]
        return options

    def command(self, container: str, saved_logs_dir: str) -> list[str]:
        directory = saved_logs_dir if self.tail is None else ""
        arguments = (directory, container, self.since, self.until or "", *self.docker_options())
        return ["sh", "-c", _SCRIPT, "logs", *arguments]


@dataclass(frozen=True)
class _Exit:
    status: int


class Transfer:
    """A running request. `has_responded` is true once Docker on the host has answered."""

    def __init__(self, host: SshHost, container: str, saved_logs_dir: str, request: LogRequest) -> None:
        self.has_responded = False
        self.is_finished = False
        self._host = host
        self._container = container
        self._splitter = LineSplitter()
        self._events: queue.Queue[bytes | _Exit | Exception] = queue.Queue(_BUFFERED_CHUNKS)
        self._active_at = time.monotonic()
        run_in_background(self._fetch, request, saved_logs_dir, unattended=True)

    @property
    def idle_seconds(self) -> float:
        return time.monotonic() - self._active_at

    def receive(self, timeout: float) -> Iterator[LogLine]:
        """Yield the lines that have arrived, after waiting up to `timeout` seconds for any. Raises `HostError`."""
        for _ in range(max(1, self._events.qsize())):
            try:
                event = self._events.get(timeout=timeout)
            except queue.Empty:
                return
            if isinstance(event, Exception):
                raise event
            if isinstance(event, _Exit):
                yield from self._splitter.split(b"\n")
                self._finish(event.status)
            else:
                self.has_responded = True
                yield from self._splitter.split(event)
                self._active_at = time.monotonic()

    def _finish(self, status: int) -> None:
        self.is_finished = True
        if status:
            reason = self._splitter.error or f"exit code {status}"
            raise HostError(self._host.name, f"docker logs failed: {reason}")

    def _fetch(self, request: LogRequest, saved_logs_dir: str) -> None:
        argv = request.command(self._container, saved_logs_dir)
        shown = ("docker", "logs", *request.docker_options(), self._container)
        try:
            with run_attached(self._host, argv, shown=shown) as running:
                for _, chunk in running.output:
                    self._events.put(chunk)
            self._events.put(_Exit(running.status))
        except Exception as error:  # noqa: BLE001 - `receive` raises it
            self._events.put(error)
