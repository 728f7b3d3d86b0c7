"""The `external` marker: only a test that has it may start a process, and `script/test quick` leaves those out."""

from __future__ import annotations

import errno
import sys
import threading
from collections.abc import Generator

import pytest

ALLOWING_MARKERS = ("external", "docker", "lab")
PROCESS_EVENTS = frozenset({"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.system"})
HINT = "mark the test with @pytest.mark.external, which leaves it out of `script/test quick`"


def pytest_configure(config: pytest.Config) -> None:
    guard = ProcessGuard()
    sys.addaudithook(guard.audit)
    config.pluginmanager.register(guard)


class ProcessGuard:
    """Fails a test afterwards, because the code under test could catch an exception."""

    def __init__(self) -> None:
        self._is_watching = False
        self._earlier_threads: set[threading.Thread] = set()
        self._programs: set[str] = set()

    def audit(self, event: str, arguments: tuple[object, ...]) -> None:
        if event not in PROCESS_EVENTS or not self._is_watching:
            return
        if threading.current_thread() in self._earlier_threads:
            return
        program = str(arguments[0]) if arguments else event
        if program == "git":  # most commands try git, and work without it
            raise FileNotFoundError(errno.ENOENT, f"git is hidden; to use it, {HINT}")
        self._programs.add(program)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        self._is_watching = not any(item.get_closest_marker(name) for name in ALLOWING_MARKERS)
        self._earlier_threads = set(threading.enumerate()) - {threading.current_thread()}
        self._programs.clear()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Generator[None, None, None]:
        yield
        if self._programs:
            pytest.fail(f"started {', '.join(sorted(self._programs))}: {HINT}", pytrace=False)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_teardown(self) -> None:
        """The last test of a module also tears down the fixtures that other tests have shared."""
        self._is_watching = False
