"""A local PostgreSQL for the tests of `kbpg advise`."""

import tempfile
from pathlib import Path

import pytest
from tests.migration.servers import Node, give_to_server
from tests.unit.advice.servers import SERVER_OPTIONS


@pytest.fixture(scope="module")
def installation():
    return 16


@pytest.fixture(scope="module")
def running_server(installation):
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        give_to_server(name)
        node = Node(Path(name, "primary"), installation)
        node.initialize()
        node.start(SERVER_OPTIONS)
        try:
            node.sql("create extension pg_stat_statements", "admin", "postgres")
            yield node
        finally:
            node.stop()


@pytest.fixture
def server(running_server):
    """A server with the empty database `app`, which belongs to `owner`."""
    for statement in (
        "drop database app with (force)",
        "create database app owner owner",
        "select pg_stat_statements_reset()",
    ):
        running_server.sql(statement, "admin", "postgres")
    return running_server
