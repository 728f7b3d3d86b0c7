"""A healthy cluster on fake hosts that Patroni's API can restart and switch over, with PgBouncer's consoles.

Only the transport is replaced: the queries for facts, HTTP and SQL.
"""

import threading
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import psycopg
from tests.fakes.connected_hosts import connect_fake_hosts
from tests.fakes.health_scenario import Scenario
from tests.fakes.small_cluster import DATABASES, HOSTS, PROXIES

from kbpg.cluster import switchover
from kbpg.cluster.assessment.queries import PortFact
from kbpg.cluster.replicas import ServersFact
from kbpg.engine import gather
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport import rest, sql
from kbpg.engine.transport.host import Output
from kbpg.services import pgbouncer
from kbpg.services.client_sessions import SessionRowsFact
from kbpg.services.patroni import NodeFact, StreamingReplica
from kbpg.services.sql_facts import RowsFact

INVENTORY = f"cluster: {{name: kb}}\n{HOSTS}"
ADDRESSES = {name: f"192.0.2.{name[-1]}" for name in DATABASES}


class RunningCluster:
    """db-1 is the primary at first. `health` has the facts, unless a host has its own `answers` for them.

    `events` are the requests to Patroni and PgBouncer. Writes through the `unwritable` proxies fail, and the
    `broken_consoles` do not resume. `sessions` returns those on the primary.
    """

    def __init__(self, monkeypatch, clock):
        self.hosts = connect_fake_hosts(monkeypatch)
        for host in self.hosts.values():
            host.programs["docker"] = lambda *_: Output(0, "")
        self.health = Scenario(INVENTORY)
        self.primary = "db-1"
        self.events = []
        self.sessions = tuple
        self.unwritable = set()
        self.broken_consoles = set()
        self._clock = clock
        self._resumed = {name: threading.Event() for name in PROXIES}
        self._gather_from_host = gather._gather_on_host
        monkeypatch.setattr(gather, "_gather_on_host", self._gather)
        monkeypatch.setattr(rest, "request", self._request)
        monkeypatch.setattr(sql, "connect", self._connect)
        monkeypatch.setattr(sql, "execute", lambda *_, **__: None)
        monkeypatch.setattr(sql, "disconnect_after", lambda *_: nullcontext())
        monkeypatch.setattr(pgbouncer, "fetch_show_rows", lambda *_: [])
        # Its threads would use up the simulated time
        monkeypatch.setattr(switchover, "wake_patroni_while_paused", lambda *_, **__: None)

    def _gather(self, name, host, knowledge, facts):
        own = [fact for fact in facts if isinstance(fact, tuple(host.answers))]
        self._gather_from_host(name, host, knowledge, own)
        knowledge.put(name, {fact.key: self._answer(name, fact) for fact in facts if fact not in own})

    def _answer(self, name, fact):
        if name in self.health.unreachable:
            return NotKnown("no response")
        replicas = [
            each for each in DATABASES if each != self.primary and each not in self.health.unreachable
        ]
        if isinstance(fact, NodeFact):
            is_primary = name == self.primary
            return replace(
                self.health.get(name, fact),
                role="primary" if is_primary else "replica",
                receiving=not is_primary,
                replicas=tuple(
                    StreamingReplica(each, "streaming", "quorum") for each in replicas if is_primary
                ),
            )
        if isinstance(fact, SessionRowsFact):
            return list(self.sessions()) if name == self.primary else []
        if isinstance(fact, PortFact):
            return True
        if isinstance(fact, ServersFact):
            return frozenset(ADDRESSES.values())
        rows = {
            "replicas": [(each, "streaming", "quorum", 0) for each in replicas],
            "route": [(True,)],
            "answers": [(1,)],
        }
        if isinstance(fact, RowsFact) and fact.name in rows:
            return tuple(rows[fact.name])
        if fact.key in (self.health.ask.haproxy.key, self.health.members_fact.key):
            return self._renamed(self.health.get(name, fact))
        if fact.key == self.health.ask.postgres.key:
            status = self.health.get(self._in_first_role(name), fact)
            return replace(status, followers=self._renamed(status.followers))
        return self.health.answers[name].get(fact.key, NotKnown("is not simulated"))

    def _renamed(self, nodes):
        return tuple(replace(each, name=self._in_first_role(each.name)) for each in nodes)

    def _in_first_role(self, name):
        """In `health`, db-1 remains the primary."""
        return {"db-1": self.primary, self.primary: "db-1"}.get(name, name)

    def _request(self, host, method, port, path, body=None, **_):
        assert (method, path) in {("POST", "/restart"), ("POST", "/switchover")}
        self.events.append(f"{host.name} {path}")
        if path == "/switchover":
            self.primary = body.get("candidate") or next(each for each in DATABASES if each != self.primary)
        return rest.Response(200, "")

    def _connect(self, host, login, **_):
        def execute(command):
            text = command.decode()
            if text in ("PAUSE", "RESUME"):
                return self._console(host.name, text)
            rows = self._write(host.name) if host.name in PROXIES else [(host.name != self.primary,)]
            return SimpleNamespace(fetchall=lambda: rows)

        no_cache_listing = Mock(side_effect=psycopg.OperationalError("pg_buffercache is not simulated"))
        return nullcontext(SimpleNamespace(execute=execute, transaction=no_cache_listing))

    def _console(self, proxy, command):
        self.events.append(f"{proxy} {command}")
        if command == "RESUME":
            self._resumed[proxy].set()
            if proxy in self.broken_consoles:
                raise psycopg.OperationalError("connection lost")

    def _write(self, proxy):
        if proxy not in self.unwritable:
            return [(ADDRESSES[self.primary],)]
        if all(self._resumed[name].is_set() for name in set(PROXIES) - self.unwritable):
            self._clock.sleep(3600)  # the pause reaches its time limit
        raise OSError("no route to host")
