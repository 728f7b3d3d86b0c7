"""Hosts with real history files, whose collectors answer requests in this process."""

import json

import pytest

from kbpg.capabilities.history.reader import History
from kbpg.common.errors import HostError
from kbpg.common.units import DAY
from kbpg.on_host.codec import to_json
from kbpg.on_host.history import store
from kbpg.on_host.history.commands import build_handlers
from kbpg.on_host.protocol import AgentError


class HistoryHost:
    def __init__(self, name, directory, keep=30 * DAY, max_size=1 << 30):
        self.name = name
        self.path = directory / f"{name}.db"
        self.store = store.Store(self.path, keep, max_size)

    def call(self, request):
        received = request.parse(request.argv()[1:], request.stdin)
        try:
            reply = build_handlers(self.path)[request.command].function(received)
        except AgentError as error:
            raise HostError(self.name, str(error)) from error
        return request.parse_reply(json.loads(json.dumps(to_json(reply))))

    def files(self):
        return list(self.path.parent.glob(f"{self.path.name}*"))


def read(*hosts):
    return History(["db-1", "db-2"], {host.name: host for host in hosts})


@pytest.fixture
def new_host(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "MAX_MIN_FREE", 0)  # however full this machine's disk is
    hosts = []

    def create(name="db-1", **limits):
        hosts.append(HistoryHost(name, tmp_path, **limits))
        return hosts[-1]

    yield create
    for host in hosts:
        host.store.close()
