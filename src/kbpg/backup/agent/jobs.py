"""Long-running work in a detached process, which outlives the SSH connection that started it."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from kbpg.backup.agent import AgentError, host
from kbpg.wait import Poll

RUNNING, DONE, FAILED, INTERRUPTED = "running", "done", "failed", "interrupted"


class Job:
    """The one job of its `name` on this host. Its process holds a lock, so a killed job is never taken as running."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._state, self._lock = f"job-{name}", host.TEMPORARY / f"job-{name}.lock"
        self._reported = float("-inf")

    def is_running(self) -> bool:
        """Return whether its process is alive."""
        with self._lock.open("a") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def state(self) -> dict[str, Any]:
        """Return `status`, `request`, `started`, progress, and finally `result` or `error`; empty without a job."""
        running, state = self.is_running(), host.read_state(self._state)
        if state.get("status") == RUNNING and not running:
            state |= {"status": INTERRUPTED, "error": f"the {self.name} job was killed"}
        return state

    def update(self, **values: Any) -> None:
        """A status must survive a power loss: it says whether a restored copy may be used."""
        host.write_state(self._state, host.read_state(self._state) | values, durable="status" in values)

    def report(self, phase: str, percent: float) -> None:
        """Record progress, at most once a second."""
        if time.monotonic() - self._reported >= 1:
            self._reported = time.monotonic()
            self.update(phase=phase, percent=percent)

    def start(self, request: dict[str, Any]) -> None:
        """Start it, replacing an earlier one."""
        self.cancel()
        with self._lock.open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            host.write_state(self._state, {"status": RUNNING, "request": request, "started": time.time()})
            process = subprocess.Popen(
                [sys.executable, sys.argv[0], "run-job", self.name],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=[lock.fileno()],
                start_new_session=True,
            )
            lock.write(str(process.pid))

    def run(self, work: Callable[[Job, dict[str, Any]], Any]) -> None:
        """Do the work, in the process that `start` created."""
        try:
            outcome = {"status": DONE, "result": work(self, self.state()["request"])}
        except Exception as error:  # noqa: BLE001 (the state file is the only place to report it)
            outcome = {"status": FAILED, "error": describe_error(error)}
        self.update(**outcome, finished=time.time())

    def wait(self, seconds: float) -> dict[str, Any]:
        """Return its state once it has finished, or after `seconds`."""
        Poll(seconds, 0.05).until(lambda: not self.is_running())
        return self.state()

    def cancel(self) -> None:
        """Kill its processes and forget it."""
        if self.state().get("status") in (RUNNING, INTERRUPTED):
            with suppress(ValueError, ProcessLookupError):
                os.killpg(int(self._lock.read_text()), signal.SIGKILL)
        self.wait(60)
        host.remove_durably(host.STATE / f"{self._state}.json")


def describe_error(error: Exception) -> str:
    if isinstance(error, OSError) and error.strerror:
        return f'could not access "{error.filename}": {error.strerror}' if error.filename else error.strerror
    text = str(error) if isinstance(error, (AgentError, OSError)) else f"{type(error).__name__}: {error}"
    return " ".join(text.split())
