"""The admin consoles of a PgBouncer with several processes."""

from contextlib import nullcontext
from itertools import cycle
from types import SimpleNamespace

import psycopg

from kbpg.engine.transport import sql
from kbpg.inventory.pooler_processes import pooler_processes
from kbpg.services import pgbouncer


class FakeProcess:
    info = SimpleNamespace(parameter_status=lambda name: "1.24.1/bouncer")

    def __init__(self, name):
        self.rows = {"CONFIG": [{"key": "unix_socket_dir", "value": f"/run/pgbouncer/{name}"}]}
        self.commands = []
        self.paused = False
        self.broken = False

    def show(self, what):
        if what == "STATE":
            return [{"key": "paused", "value": "yes" if self.paused else "no"}]
        return self.rows.get(what, [])

    def execute(self, command):
        if self.broken:
            raise psycopg.OperationalError("connection lost")
        if command == b"PAUSE" and self.paused:
            raise psycopg.OperationalError("already suspended/paused")
        self.commands.append(command.decode())
        self.paused = {b"PAUSE": True, b"RESUME": False}.get(command, self.paused)


class FakePgBouncer:
    """Any address that is not in `listeners` leads to each process in turn."""

    def __init__(self, monkeypatch, count):
        self.listeners = {each.address: FakeProcess(each.name) for each in pooler_processes(count)}
        self.processes = list(self.listeners.values())
        self._shared = cycle(self.processes)
        monkeypatch.setattr(sql, "connect", self._connect)
        monkeypatch.setattr(sql, "disconnect_after", lambda *_: nullcontext())
        monkeypatch.setattr(pgbouncer, "fetch_show_rows", FakeProcess.show)

    def _connect(self, host, login, **_):
        return nullcontext(self.listeners.get(login.address) or next(self._shared))
