"""The bridge between two consensus stores, on stores in memory."""

import itertools
import json
import random
import runpy
import subprocess
import sys
from types import SimpleNamespace

import pytest

from kbpg.services.templates import templates_directory

bridge = SimpleNamespace(**runpy.run_path(str(templates_directory() / "consensus/bridge.py")))
NODES = ("a", "b", "c")


class Store:
    def __init__(self):
        self.keys, self._versions = {}, itertools.count(1)

    def read(self):
        return dict(self.keys)

    def set(self, key, value, *, expires=False):
        self.keys[key] = bridge.Entry(value, next(self._versions), expires)

    def put(self, key, value, previous):
        if current := self.keys.get(key) == previous:
            self.set(key, value)
        return current

    def delete(self, key, previous):
        return self.keys.get(key) == previous and bool(self.keys.pop(key))

    def value(self, key):
        return self.keys[key].value if key in self.keys else None


class Cluster:
    """`a` is the primary, and the new store is seeded."""

    def __init__(self):
        self.old, self.new = Store(), Store()
        self.stores = dict.fromkeys(NODES, self.old)
        for name in NODES:
            self.touch(name)
        self.old.set("leader", "a", expires=True)
        for key in ("config", "sync", "failover"):
            self.old.set(key, "first")
        self.new.set("leader", "left from an earlier migration")
        self.bridges = {name: bridge.Bridge(self.old, self.new, name) for name in NODES}
        self.bridges["a"].seed()

    def touch(self, name):
        self.stores[name].set(f"members/{name}", json.dumps({"api_url": name}), expires=True)

    def release(self, name):
        if self.stores[name].value("leader") == name:
            del self.stores[name].keys["leader"]

    def move(self, name):
        self.release(name)
        self.stores[name] = self.new
        self.touch(name)

    def acquire(self, name):
        if "leader" not in self.stores[name].keys:
            self.stores[name].set("leader", name, expires=True)

    def settle(self):
        for each in [*self.bridges.values()] * 2:
            each.step(mirror=True)


def test_the_seed_has_a_stand_in_for_the_primary_and_no_pending_failover():
    new = Cluster().new
    assert set(new.keys) == {"leader", "config", "sync", "members/b", "members/c", bridge.STAND_IN}
    assert (new.value("leader"), bridge.api_url(new.keys[bridge.STAND_IN])) == (bridge.RESERVED, "a")


def test_the_reservation_is_lifted_with_the_last_synchronous_standbys_once_the_old_lock_is_free():
    cluster = Cluster()
    cluster.move("b")
    cluster.move("c")
    cluster.old.set("sync", "last")
    cluster.settle()
    assert cluster.new.value("leader") == bridge.RESERVED
    cluster.release("a")
    cluster.settle()
    assert (cluster.old.value("leader"), cluster.new.value("leader")) == (bridge.RESERVED, None)
    assert (cluster.new.value("sync"), bridge.STAND_IN in cluster.new.keys) == ("last", False)


def test_a_replica_on_the_old_store_may_take_over_and_is_followed():
    cluster = Cluster()
    cluster.move("b")
    cluster.release("a")
    cluster.settle()
    cluster.acquire("c")
    cluster.settle()
    assert (cluster.old.value("leader"), bridge.api_url(cluster.new.keys[bridge.STAND_IN])) == ("c", "c")


def test_a_node_that_never_moved_is_forgotten():
    cluster = Cluster()
    cluster.move("b")
    cluster.bridges["b"].forget()
    assert [key for key in cluster.new.keys if key.startswith(bridge.MEMBERS)] == ["members/b"]


@pytest.mark.parametrize("seed", range(20))
def test_the_two_stores_never_both_have_a_primary_and_one_remains_possible(seed):
    cluster, chance = Cluster(), random.Random(seed)  # noqa: S311

    def step(name):
        cluster.bridges[name].step(mirror=chance.random() < 0.5)

    for _ in range(200):
        actions = (cluster.move, cluster.release, cluster.acquire, cluster.touch, step)
        chance.choices(actions, (1, 5, 10, 5, 20))[0](chance.choice(NODES))
        assert not {cluster.old.value("leader"), cluster.new.value("leader")} <= {*NODES}
    for name in NODES:
        cluster.move(name)
    cluster.settle()
    assert cluster.new.value("leader") is None


WITH_FAILING_THREAD = """
import threading, bridge

def raft(prefix, settings):
    thread = threading.Thread(target=lambda: 1 / 0)
    thread.start()
    thread.join()
    raise SystemExit(0)

bridge.Raft = raft
bridge.main("run")
"""


@pytest.mark.external
def test_the_bridge_exits_if_the_thread_of_its_raft_client_fails(tmp_path):
    (tmp_path / "bridge.py").write_bytes((templates_directory() / "consensus/bridge.py").read_bytes())
    (tmp_path / "bridge.json").write_text(json.dumps({"stores": ["raft"], "prefix": "/", "raft": {}}))
    argv = [sys.executable, "-c", WITH_FAILING_THREAD]
    done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, "a thread failed, exiting: ZeroDivisionError" in done.stderr) == (1, True)
