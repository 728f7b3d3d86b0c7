"""Fixtures for all unit tests."""

from tests.worlds.clock import clock  # noqa: F401 (a fixture)
