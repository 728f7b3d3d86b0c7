"""The `external` marker: only a test that has it may start a process, and `script/test quick` leaves those out."""

import errno
import functools
import os
import subprocess
import threading
from collections.abc import Callable, Generator
from typing import Any

import pytest

ALLOWING_MARKERS = ("external", "docker", "lab")
OS_FUNCTIONS = ("fork", "forkpty", "posix_spawn", "posix_spawnp", "system")
HINT = "mark the test with @pytest.mark.external, which leaves it out of `script/test quick`"


def pytest_configure(config: pytest.Config) -> None:
    # Not an audit hook: with one, CPython 3.11 fails when two threads call sys.settrace, as they do under coverage.
    guard = ProcessGuard()
    patches = pytest.MonkeyPatch()
    patches.setattr(subprocess.Popen, "__init__", guard.wrap_popen(subprocess.Popen.__init__))
    for name in OS_FUNCTIONS:
        patches.setattr(os, name, guard.wrap_os_function(getattr(os, name)))
    config.add_cleanup(patches.undo)
    config.pluginmanager.register(guard)


class ProcessGuard:
    """Refuses the process, and fails the test afterwards too, because the code under test could catch the error."""

    def __init__(self) -> None:
        self._is_watching = False
        self._earlier_threads: set[threading.Thread] = set()
        self._programs: set[str] = set()

    def wrap_popen(self, initialize: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(initialize)
        def guarded(process: object, args: object, *arguments: Any, **options: Any) -> None:
            self._record(str(args[0] if isinstance(args, (list, tuple)) else args))
            initialize(process, args, *arguments, **options)

        return guarded

    def wrap_os_function(self, function: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(function)
        def guarded(*arguments: Any, **options: Any) -> object:
            self._record(str(arguments[0]) if arguments else f"os.{function.__name__}")
            return function(*arguments, **options)

        guarded.__module__ = "os"  # where pickle finds it
        return guarded

    def _record(self, program: str) -> None:
        if not self._is_watching or threading.current_thread() in self._earlier_threads:
            return
        if program == "git":  # most commands try git, and work without it
            raise FileNotFoundError(errno.ENOENT, f"git is hidden; to use it, {HINT}")
        self._programs.add(program)
        raise PermissionError(errno.EPERM, f"cannot start {program}: {HINT}")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        self._is_watching = not any(item.get_closest_marker(name) for name in ALLOWING_MARKERS)
        self._earlier_threads = set(threading.enumerate()) - {threading.current_thread()}
        self._programs.clear()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Generator[None]:
        yield
        if self._programs:
            pytest.fail(f"started {', '.join(sorted(self._programs))}: {HINT}", pytrace=False)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_teardown(self) -> None:
        """The last test of a module also tears down the fixtures that other tests have shared."""
        self._is_watching = False
