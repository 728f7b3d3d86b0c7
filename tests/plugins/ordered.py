"""The `ordered` marker: after a step fails, skip the rest of its file."""

from collections.abc import Generator

import pytest

FAILED_STEP = pytest.StashKey[str]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and item.get_closest_marker("ordered"):
        item.parent.stash[FAILED_STEP] = item.name
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if FAILED_STEP in item.parent.stash:
        pytest.skip(f"depends on {item.parent.stash[FAILED_STEP]}, which failed")
