"""Setup for all tests: network access is limited to loopback and, for tests marked `lab`, the lab hosts."""

import functools
import importlib
import os
from pathlib import Path

import hypothesis
import pytest
from pytest_socket import socket_allow_hosts
from tests.plugins.processes import ALLOWING_MARKERS

from kbpg.common.version import kbpg_version
from kbpg.engine.transport import ssh_config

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
SERVER_TESTS = [Path(__file__).with_name(name) for name in ("contract", "migration", "patroni")]
"""The directories whose tests run against a real sshd, PostgreSQL or Patroni."""

_umask = os.umask(0o022)
importlib.import_module("patroni.file_perm")  # its first import would leave all tests with another umask
os.umask(_umask)


@functools.cache
def lab_addresses() -> tuple[str, ...]:
    """Return the addresses of the lab hosts, after starting those that an earlier run left powered off."""
    from kbpg.drills.lab.docker import docker
    from kbpg.drills.lab.lab import running_addresses, status

    for host in status(LAB).hosts:
        if host.state == "exited":
            docker("start", host.container)
    return tuple(running_addresses(LAB))


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """`-n auto` has two more workers than cores, because many tests wait for a subprocess, a socket or the disk."""
    cores = os.cpu_count() or 1
    return cores + 2 if config.option.numprocesses == "auto" else cores


def pytest_sessionstart() -> None:
    """Have kbpg cache its version now, because git is hidden from most tests."""
    kbpg_version()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item):
    """A test that may not start a process runs as on a machine without `ssh -G`, and so do its fixtures."""
    with pytest.MonkeyPatch.context() as patches:
        if not any(map(item.get_closest_marker, ALLOWING_MARKERS)):
            patches.setattr(ssh_config, "find_ssh_executable", lambda: None)
        return (yield)


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.parent in SERVER_TESTS:
        item.add_marker("external")
    if item.path.parent == Path(__file__).with_name("patroni"):
        item.add_marker("downloads")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Restrict the test's Python sockets to the allowed addresses. libpq is only ever given 127.0.0.1."""
    more = lab_addresses() if item.get_closest_marker("lab") else ()
    socket_allow_hosts([*LOOPBACK, *more], allow_unix_socket=True)


@pytest.fixture(scope="session")
def lab_inventory() -> Path:
    """The inventory of the running lab."""
    if len(lab_addresses()) < 5:
        pytest.fail("the lab is not running; start it with kbpg lab up", pytrace=False)
    return LAB / "inventory.yaml"
