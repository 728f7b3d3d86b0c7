"""Give the tests the same environment on every machine, whatever the caller's shell has set.

A variable reaches a test only if it is listed here, so one that kbpg or a library starts to read needs no change.
"""

import locale
import os
import signal
import tempfile
import time
from collections.abc import Generator
from contextlib import suppress
from fnmatch import fnmatchcase

import pytest

RUN_SETTINGS = (
    "KBPG_APPLICATIONS",
    "KBPG_LAB",
    "KBPG_LAB_CONSENSUS",
    "KBPG_LAB_KEYBUZZ",
    "KBPG_LAB_POSTGRESQL",
    "KBPG_LAB_PROFILE",
    "KBPG_REGRESSION_SUITE",
    "KBPG_TEST_*",
    "KBPG_UPDATE_GOLDEN",
    "CI",
    "COVERAGE_*",
    "HYPOTHESIS_*",
    "LD_LIBRARY_PATH",
    "PATH",
    "PYTEST_*",
    "PYTHONBREAKPOINT",
    "PYTHONDONTWRITEBYTECODE",
    "PYTHONHASHSEED",
    "PYTHONHOME",
    "PYTHONPATH",
    "SUDO_UID",  # with it, git trusts the checkout under `sudo script/test`
    "TMPDIR",
)
"""These select what is tested and with which programs. All tests see them."""

MACHINE_SETTINGS = (
    "*_CA_BUNDLE",
    "*_PROXY",
    "*_proxy",
    "APT_CONFIG",
    "BUILDKIT_*",
    "BUILDX_*",
    "CONDA*",
    "DEBIAN_FRONTEND",
    "DOCKER_*",
    "HOME",
    "MAMBA*",
    "PIP_*",
    "PYENV_*",
    "SSL_CERT_*",
    "XDG_*",
)
"""These are needed to reach Docker and to download packages. Only tests with one of `MACHINE_MARKERS` see them."""
MACHINE_MARKERS = ("lab", "docker", "downloads")

FIXED_SETTINGS = {"GIT_CONFIG_NOSYSTEM": "1", "LANG": "C.UTF-8", "TERM": "xterm-256color", "TZ": "UTC"}
UMASK = 0o022


def variables_matching(patterns: tuple[str, ...]) -> set[str]:
    return {name for name in os.environ if any(fnmatchcase(name, pattern) for pattern in patterns)}


def pytest_load_initial_conftests(args: list[str]) -> None:
    """Runs before any test module is imported, because some read the environment at that point."""
    if os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        args.insert(0, "--color=no")  # pytest's own output still follows the caller's choice
    for name in os.environ.keys() - variables_matching(RUN_SETTINGS + MACHINE_SETTINGS):
        del os.environ[name]
    os.environ.update(FIXED_SETTINGS)
    time.tzset()
    with suppress(locale.Error):  # not every system has C.UTF-8
        locale.setlocale(locale.LC_CTYPE, "")
    os.umask(UMASK)


def pytest_configure(config: pytest.Config) -> None:
    home = tempfile.TemporaryDirectory(prefix="kbpg-home-")
    config.add_cleanup(home.cleanup)
    config.pluginmanager.register(Isolation(home.name))


class Isolation:
    """Uses hooks instead of a fixture, so that the fixtures of a module or a session are isolated too."""

    def __init__(self, home: str) -> None:
        self._home = home
        self._machine_settings = variables_matching(MACHINE_SETTINGS)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        # A shell's background jobs ignore SIGINT, nohup ignores SIGHUP, and child processes inherit both.
        # A test could then not interrupt a watch command
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("COLUMNS", "80")
            if not any(item.get_closest_marker(name) for name in MACHINE_MARKERS):
                for name in self._machine_settings:
                    patch.delenv(name)
                patch.setenv("HOME", self._home)
            return (yield)
