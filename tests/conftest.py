"""Setup for all tests: network access is limited to loopback and, for tests marked `lab`, the lab hosts."""

from __future__ import annotations

import functools
import os
import signal
from pathlib import Path

import hypothesis
import pytest
from pytest_socket import socket_allow_hosts

# An example's duration depends on the machine's load, so there is no deadline. Every run tries the same
# examples, so that failures are reproducible; `--hypothesis-profile explore` searches for new ones
hypothesis.settings.register_profile(
    "kbpg", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow], derandomize=True
)
hypothesis.settings.register_profile(
    "explore", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow], derandomize=False
)
hypothesis.settings.load_profile("kbpg")

LOOPBACK = ("127.0.0.1", "::1")
LAB = Path(os.environ.get("KBPG_LAB") or Path(__file__).parents[1] / ".lab")
"""The directory of the lab that tests marked `lab` use."""


@functools.cache
def lab_addresses() -> tuple[str, ...]:
    """Return the addresses of the lab hosts, after starting those that an earlier run left powered off."""
    from kbpg.lab.docker import docker
    from kbpg.lab.lab import running_addresses, status

    for host in status(LAB).hosts:
        if host.state == "exited":
            docker("start", host.container)
    return tuple(running_addresses(LAB))


def pytest_xdist_auto_num_workers() -> int:
    """Two more workers than cores, because many tests wait for a subprocess, a socket or the disk."""
    return (os.cpu_count() or 1) + 2


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Restrict the test's Python sockets to the allowed addresses. libpq is only ever given 127.0.0.1."""
    more = lab_addresses() if item.get_closest_marker("lab") else ()
    socket_allow_hosts([*LOOPBACK, *more], allow_unix_socket=True)


@pytest.fixture(autouse=True)
def isolated_environment(monkeypatch: pytest.MonkeyPatch, surroundings: Path) -> None:
    """Give every test the same environment: no user settings, an 80-column terminal, and default signal handlers.

    Background jobs of a shell without job control ignore SIGINT, nohup ignores SIGHUP, and child processes inherit
    both. A test could then not interrupt a watch command.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    for name in ("KBPG_INVENTORY", "NO_COLOR", "FORCE_COLOR", "CLICOLOR_FORCE", "TTY_COMPATIBLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("XDG_CACHE_HOME", str(surroundings))


@pytest.fixture(scope="session")
def surroundings(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A cache directory that is private to this run."""
    directory = tmp_path_factory.mktemp("cache")
    directory.chmod(0o700)
    return directory


@pytest.fixture(scope="session")
def lab_inventory() -> Path:
    """The inventory of the running lab."""
    if len(lab_addresses()) < 5:
        pytest.fail("the lab is not running; start it with kbpg lab up", pytrace=False)
    return LAB / "inventory.yaml"
