"""Two sites of one node each. The nodes' own code runs, on a simulated Patroni that never allows two primaries."""

import json
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import MagicMock

import yaml

from kbpg.capabilities.sites.cluster import SiteCluster
from kbpg.capabilities.sites.state import SiteFact
from kbpg.engine.context import Scope
from kbpg.inventory.load import load
from kbpg.on_host.node.adapter import node as adapter
from kbpg.on_host.node.peer import POSITION_QUERY
from kbpg.on_host.node.site import LocalSite


def write_inventories(directory, first=(), second=()):
    """Return the paths of the sites a and b, each with its own additions."""
    for number, (name, peer, more) in enumerate([("a", "b", first), ("b", "a", second)], 1):
        settings = {
            "cluster": {"name": "kb"},
            "credentials": "../credentials/postgres.env",
            "site": {"name": name, "peer": f"../{peer}/inventory.yaml"},
            "db": [{"name": f"{name}-db", "address": f"192.0.2.{number}"}],
            "proxies": [{"name": f"{name}-proxy", "address": f"192.0.2.1{number}"}],
        }
        (directory / name).mkdir(exist_ok=True)
        (directory / name / "inventory.yaml").write_text(yaml.safe_dump(settings | dict(more)))
    return directory / "a/inventory.yaml", directory / "b/inventory.yaml"


def patched(config, body):
    result = deepcopy(config)
    for key, value in body.items():
        if value is None:
            result.pop(key, None)
        else:
            result[key] = patched(result[key], value) if isinstance(value, dict) and key in result else value
    return result


class Node:
    def __init__(self, *, standby):
        self.lsn = 100
        self.timeline = 1
        self.replays = True
        self.control_state = "shut down"
        self.stored = SimpleNamespace(version=1, data={"synchronous_node_count": 1})
        if standby:
            self.patch({"standby_cluster": {"port": 5432}, "kbpg_site": {"epoch": -1}})
        self.ha = ha = MagicMock()
        self.postgres = postgres = ha.state_handler
        postgres.role, postgres.state = "standby_leader" if standby else "primary", "running"
        postgres.set_role = lambda role: setattr(postgres, "role", role)
        postgres.set_state = lambda state: setattr(postgres, "state", state)
        postgres.follow = lambda member, role: postgres.set_role(role)
        postgres.get_replica_timeline = lambda: self.timeline
        postgres.controldata = self._shutdown_checkpoint
        postgres.query = ha.patroni.api.query = self._query
        ha.patroni.config.get.return_value = {
            "site": {"peer_db": "other", "postgresql_port": 5432, "patroni_port": 8008}
        }
        ha.cluster.initialize, ha.is_leader = "7", lambda: postgres.state == "running"
        ha.load_cluster_from_dcs = lambda: setattr(ha.cluster, "config", self.stored)
        ha.dcs.set_config_value = self._compare_and_set
        ha.load_cluster_from_dcs()
        self.site = LocalSite(adapter.Node(ha))

    @property
    def writable(self):
        return self.postgres.role == "primary"

    def _query(self, text, *parameters):
        return [(not self.writable, self.lsn, not self.writable, 0.0)] if text == POSITION_QUERY else []

    def _shutdown_checkpoint(self):
        return {
            "Database cluster state": self.control_state,
            "Latest checkpoint location": f"0/{self.lsn - 1:X}",
            "Latest checkpoint's TimeLineID": str(self.timeline),
        }

    def _compare_and_set(self, text, version):
        if version == self.stored.version:
            self.stored = SimpleNamespace(version=version + 1, data=json.loads(text))

    def patch(self, body):
        self._compare_and_set(json.dumps(patched(self.stored.data, body)), self.stored.version)

    def restart(self):
        self.postgres.role, self.site = "replica", LocalSite(adapter.Node(self.ha))

    def poll(self, other):
        """`other` is None if it cannot be reached."""

        def fetch(host, timeout):
            if other is None:
                raise TimeoutError
            return other.site.report()

        self.site.peer.poll(["other"], fetch, self.ha.cluster.initialize)
        if other and self.replays and self.site.is_standby:
            self.lsn = max(self.lsn, other.lsn)
        self.site.measure()

    def cycle(self):
        def patroni_cycle():
            self.ha.load_cluster_from_dcs()
            self.postgres.state = "running"
            if self.site.is_standby and self.writable:
                self.lsn += 2
                self.site.demote()
            elif not self.site.is_standby and not self.site.why_not_promote():
                self.postgres.role = "primary"

        if not self.site.enforce():
            patroni_cycle()


class TwoSites:
    def __init__(self, directory, monkeypatch):
        monkeypatch.setattr("kbpg.on_host.node.site.fencing", MagicMock())
        monkeypatch.setattr("kbpg.on_host.node.site.DEMOTING", directory / "demoting")
        self.a, self.b, self.connected = Node(standby=False), Node(standby=True), True
        self.first, self.second = map(
            self._cluster, write_inventories(directory), (self.a, self.b), strict=True
        )
        self.run()

    def _cluster(self, path, node):
        site = MagicMock(poll=lambda *arguments, **options: range(10))
        site.context.inventory = load(path)
        site.context.db_names = [site.context.inventory.first_db.name]
        site.context.db_names_within_limit = site.context.db_names
        site.context.scope = Scope()
        site.context.topology = site.context.inventory.topology
        site.read.return_value = None
        return SimulatedCluster(site, self, node)

    @contextmanager
    def partitioned(self):
        self.connected = False
        yield
        self.connected = True

    def run(self, cycles=4):
        for node, other in [(self.a, self.b), (self.b, self.a)] * cycles:
            node.poll(other if self.connected else None)
            node.cycle()
            assert not (self.connected and node.writable and other.writable), "two primaries"

    @property
    def writable(self):
        return "a" * self.a.writable + "b" * self.b.writable


@dataclass(frozen=True)
class SimulatedCluster(SiteCluster):
    sites: TwoSites
    node: Node

    def reports(self):
        self.sites.run(1)
        return {f"{self.name}-db": SiteFact(0).parse(200, self.node.site.report())}

    def patch(self, body):
        self.node.patch(body)

    def await_streaming(self):
        return self.await_leader("stream", lambda report: report.streaming)[0]

    def await_writable(self):
        return self.await_leader("accept writes", lambda report: report.writable and not report.standby)[0]
