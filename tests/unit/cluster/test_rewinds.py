"""A switchover does not stop a primary that pg_rewind reads from."""

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, context, runtime

from kbpg.cluster import rewinds
from kbpg.common.errors import Refused


def cluster(*addresses):
    rows = tuple((str(address),) for address in addresses)
    answers = {"db-1": {rewinds.rewind_clients_fact(context()).key: rows}}
    return runtime("cluster", {name: FakeHost(name) for name in DATABASES}, answers)


def test_only_a_running_rewind_refuses_the_switchover(monkeypatch):
    monkeypatch.setattr(rewinds, "TIMEOUT", 0.0)
    rewinds.await_rewinds(cluster(), "db-1")
    with pytest.raises(Refused, match="pg_rewind on db-3 is still reading from db-1"):
        rewinds.await_rewinds(cluster(context().inventory.host("db-3").address), "db-1")
