"""Fixtures and hooks for all unit tests."""

import gc

from tests.fakes.clock import clock  # noqa: F401 (a fixture)
from tests.fakes.shortcuts import shortcuts  # noqa: F401 (a fixture)


def pytest_configure() -> None:
    """Collect garbage less often: collecting the tests creates many objects and frees few."""
    gc.set_threshold(50_000)


def pytest_collection_finish() -> None:
    """Keep the collected tests out of garbage collections, which Hypothesis and pytest also trigger."""
    gc.freeze()
