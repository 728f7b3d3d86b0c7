import importlib
import os

import pytest

from kbpg.services.templates import templates_directory

_umask = os.umask(0o022)
importlib.import_module("patroni.file_perm")  # its first import would leave all tests with another umask
os.umask(_umask)


@pytest.fixture
def node_module(monkeypatch):
    """Imports a module that runs in Patroni's container."""
    monkeypatch.syspath_prepend(templates_directory() / "patroni")
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    return importlib.import_module
