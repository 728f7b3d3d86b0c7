import importlib

import pytest

from kbpg.services.templates import templates_directory


@pytest.fixture
def node_module(monkeypatch):
    """Imports a module that runs in Patroni's container."""
    monkeypatch.syspath_prepend(templates_directory() / "patroni")
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    return importlib.import_module
