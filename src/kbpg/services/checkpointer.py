"""Follow a db host's checkpointer from the controller, and stop its container without interrupting it."""

import shlex
import time
from collections.abc import Callable
from concurrent import futures
from dataclasses import dataclass
from typing import Any

from kbpg.common.errors import HostError
from kbpg.common.local import load_host_script
from kbpg.common.meter import REPORT_INTERVAL, StallTimer, format_bytes, format_estimate
from kbpg.common.parallel import run_in_background
from kbpg.engine.facts import ShellFact
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output
from kbpg.on_host.checkpointer import PROCESS_TITLE, CheckpointerProgress
from kbpg.services.layout import PATRONI, PATRONI_STOP_TIMEOUT

SAMPLE_INTERVAL = 2.0
"""Seconds between samples. Work that ends sooner is never sampled."""
SAMPLE_TIMEOUT = 10.0
NO_DEADLINE = 24 * 3600
"""Seconds, for a call that needs a time limit although a `StallTimer` decides when to give up."""


@dataclass(frozen=True)
class CheckpointerSample:
    proc_files: str
    is_awaited: bool
    """Whether a shutdown or a CHECKPOINT command waits for it, which is not so for a scheduled checkpoint."""


@dataclass(frozen=True)
class CheckpointerFact(ShellFact[CheckpointerSample]):
    key = "checkpointer"
    live = True
    asks_docker = True

    @property
    def script(self) -> str:
        script = load_host_script("checkpointer.sh")
        return shlex.join(["docker", "exec", PATRONI, "sh", "-c", script, "kbpg", PROCESS_TITLE])

    def parse(self, output: Output) -> CheckpointerSample:
        return CheckpointerSample(output.stdout, is_awaited="awaited" in output.stdout.splitlines())


class CheckpointerWatch:
    """Reports the progress of a checkpoint on `host`.

    PostgreSQL does not publish how much is left, so the time remaining needs the duration of an earlier checkpoint.
    """

    def __init__(self, runtime: Runtime, host: str, activity: str, expected_seconds: float = 0.0) -> None:
        self._runtime = runtime
        self._host = host
        self._activity = activity
        self._progress = CheckpointerProgress()
        self._began = time.monotonic()
        self._expected_end = self._began + expected_seconds
        self._reported_at = self._began

    def has_advanced(self) -> bool:
        """Take a sample. This uses no shared facts, so any thread may call it."""
        fact = CheckpointerFact()
        try:
            outputs = self._runtime.hosts[self._host].read([fact], timeout=SAMPLE_TIMEOUT)
        except HostError:
            return False
        sample = fact.parse(outputs[fact.key])
        if not (sample.is_awaited and self._progress.observe(sample.proc_files)):
            return False
        self._report()
        return True

    def wait_for(
        self, work: futures.Future[Any], stall_timeout: float, check: Callable[[], None] = lambda: None
    ) -> bool:
        """Return whether `work` ended before the checkpointer stalled. `check` raises if waiting is pointless."""
        timer = StallTimer(stall_timeout)
        while futures.wait([work], timeout=SAMPLE_INTERVAL).not_done:
            check()
            if self.has_advanced():
                timer.observe(self._progress.position)
            if timer.expired():
                return False
        return True

    def _report(self) -> None:
        now = time.monotonic()
        if now - self._reported_at < REPORT_INTERVAL:
            return
        self._reported_at = now
        text = f"{format_bytes(self._progress.bytes_written)} written in {format_estimate(now - self._began)}"
        if now < self._expected_end:
            text += f", about {format_estimate(self._expected_end - now)} remaining"
        self._runtime.report(f"{self._activity} on {self._host}: {text}")


def stop_patroni_container(runtime: Runtime, name: str, *, check: bool = True) -> None:
    """Stop Patroni and PostgreSQL on a host, and kill them only if the shutdown stalls. Raises `HostError`."""
    _shut_down(runtime, name, "stop", check=check)


def restart_patroni_container(runtime: Runtime, name: str) -> None:
    """Like `stop_patroni_container`, but Docker then starts it again, even if kbpg has died."""
    _shut_down(runtime, name, "restart", check=True)


def _shut_down(runtime: Runtime, name: str, verb: str, *, check: bool) -> None:
    def stop(seconds: int) -> None:
        argv = ["docker", verb, "--time", str(seconds), PATRONI]
        runtime.hosts[name].run(argv, timeout=seconds + 60, check=check)

    stopping = run_in_background(stop, NO_DEADLINE)
    if CheckpointerWatch(runtime, name, "shutdown").wait_for(stopping, PATRONI_STOP_TIMEOUT):
        stopping.result()
        return
    runtime.report(
        f"the shutdown on {name} has made no progress for {PATRONI_STOP_TIMEOUT} s: killing PostgreSQL"
    )
    stop(0)
