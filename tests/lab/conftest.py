"""Fixtures that give each lab test a known cluster. See CONTRIBUTING.md for the markers."""

import os
from pathlib import Path

import pytest
from tests.lab import snapshots
from tests.lab.harness import Lab

LAB_CONSENSUS = "raft" if snapshots.ON_KEYBUZZ else os.environ.get("KBPG_LAB_CONSENSUS", "etcd")
TIMEOUT = 1800
"""Seconds until a test counts as hung. On slow cores, installing a layout alone takes several minutes."""
REUSABLE = pytest.StashKey[str | None]()
"""The layout of the running cluster, if the previous test left it intact."""


def layout_of(item):
    """`etcd` differs from `default` only in a lab that was started with Raft."""
    marker = item.get_closest_marker("layout")
    layout = marker.args[0] if marker else "default"
    if layout == "etcd" == LAB_CONSENSUS:
        layout = "default"
    return layout + snapshots.ON_16 if item.get_closest_marker("postgresql_16") else layout


def pytest_itemcollected(item):
    item.add_marker("lab")
    if not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(TIMEOUT))
    if item.path.parent == Path(__file__).with_name("benchmarks"):
        item.add_marker("benchmark")


def pytest_collection_modifyitems(items):
    """Group each shard's tests by layout, those that keep the cluster first, so that fewer need a restore."""

    def order(item):
        if not item.path.is_relative_to(Path(__file__).parent):
            return ()
        return item.path.parent, layout_of(item), not item.get_closest_marker("keeps_cluster")

    items.sort(key=order)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.when == "call" or not report.passed:
        intact = report.passed and "cluster" in item.fixturenames and item.get_closest_marker("keeps_cluster")
        item.session.stash[REUSABLE] = layout_of(item) if intact else None
    return report


@pytest.fixture(scope="session")
def lab(lab_inventory):
    """The hosts as they are. Tests use `bare` or `cluster`."""
    return Lab(lab_inventory.parent, lab_inventory)


@pytest.fixture
def bare(lab, request):
    """Empty hosts, and the inventory of the test's layout."""
    return snapshots.empty_hosts(lab.directory, layout_of(request.node))


@pytest.fixture
def cluster(lab, request):
    """A healthy cluster of the test's layout."""
    layout = layout_of(request.node)
    if request.session.stash.get(REUSABLE, None) == layout:
        return snapshots.wait_until_ready(Lab(lab.directory, lab.inventory))
    return snapshots.restore(lab.directory, layout)
