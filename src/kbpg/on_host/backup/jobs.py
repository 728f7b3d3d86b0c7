"""Long-running work in a detached process, which outlives the SSH connection that started it."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import replace

from kbpg.common.wait import Poll
from kbpg.on_host.backup import host
from kbpg.on_host.backup.messages import DONE, FAILED, INTERRUPTED, RUNNING, JobState, RunJob
from kbpg.on_host.codec import from_json, to_json
from kbpg.on_host.protocol import Handler, describe_error


class Job:
    """The one job of its `name` on this host. Its process holds a lock, so a killed job is never taken as running."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._state = f"job-{name}"
        self._lock = host.TEMPORARY / f"job-{name}.lock"
        self._reported = float("-inf")

    def is_running(self) -> bool:
        with self._lock.open("a") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def state(self) -> JobState:
        running = self.is_running()
        state = from_json(JobState, host.read_state(self._state))
        if state.status == RUNNING and not running:
            return replace(state, status=INTERRUPTED, error=f"the {self.name} job was killed")
        return state

    def update(self, **values: object) -> None:
        """A status must survive a power loss: it says whether a restored copy may be used."""
        host.write_state(self._state, host.read_state(self._state) | values, durable="status" in values)

    def report(self, phase: str, percent: float) -> None:
        """Record progress, at most once a second."""
        if time.monotonic() - self._reported >= 1:
            self._reported = time.monotonic()
            self.update(phase=phase, percent=percent)

    def start(self, request: object) -> None:
        """Start it with a `JobRequest` or its JSON, replacing an earlier job."""
        self.cancel()
        with self._lock.open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            state = {"status": RUNNING, "request": to_json(request), "started": time.time()}
            host.write_state(self._state, state)
            process = subprocess.Popen(
                [sys.executable, sys.argv[0], *RunJob(self.name).argv()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=[lock.fileno()],
                start_new_session=True,
            )
            lock.write(str(process.pid))

    def run(self, handler: Handler) -> None:
        """Do the work, in the process that `start` created."""
        try:
            request = from_json(handler.request_type, self.state().request)
            outcome = {"status": DONE, "result": to_json(handler.function(request))}
        except Exception as error:  # noqa: BLE001 (the state file is the only place to report it)
            outcome = {"status": FAILED, "error": describe_error(error)}
        self.update(**outcome, finished=time.time())

    def wait(self, seconds: float) -> JobState:
        """Return its state once it has finished, or after `seconds`."""
        Poll(seconds, 0.05).until(lambda: not self.is_running())
        return self.state()

    def cancel(self) -> None:
        """Kill its processes and forget it."""
        if self.state().status in (RUNNING, INTERRUPTED):
            with suppress(ValueError, ProcessLookupError):
                os.killpg(int(self._lock.read_text()), signal.SIGKILL)
        self.wait(60)
        host.remove_durably(host.STATE / f"{self._state}.json")
