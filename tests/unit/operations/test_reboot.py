"""The order of a rolling reboot, and its refusal of a paused cluster."""

from unittest.mock import Mock

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, context

from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.model import Runtime
from kbpg.errors import NotConverged, Refused
from kbpg.operations.reboot import next_host_to_reboot, reboot
from kbpg.services.patroni import NodeFact

NODE = NodeFact(8008)


def site_with(primary, **status):
    store, place = FactStore(), DATABASES[0]
    for name in DATABASES:
        role = "primary" if name == primary else "replica"
        store.put(name, {NODE.key: NODE.parse(200, {"state": "running", "role": role, **status})})
    hosts = {name: FakeHost(name) for name in DATABASES}
    return Runtime(
        place, hosts, FakeHost("controller"), context(), Facts(store, place), lambda _: None, print
    )


@pytest.mark.parametrize("primary", DATABASES)
def test_replicas_are_rebooted_first_then_the_primary_then_the_proxies(primary):
    runtime = site_with(primary)
    proxy, replica = runtime.context.proxy_names[0], next(name for name in DATABASES if name != primary)
    assert next_host_to_reboot(runtime, [proxy, primary, replica]) == replica
    assert next_host_to_reboot(runtime, [proxy, primary]) == primary


def test_paused_cluster_is_not_rebooted():
    with pytest.raises(Refused, match="Patroni is paused"):
        reboot(site_with(DATABASES[1], pause=True), None, upgrade=False)


@pytest.mark.parametrize(("checkpoint_seconds", "timeout"), [(0, 900), (400, 2500)])
def test_slow_checkpoints_extend_the_wait_for_the_boot(monkeypatch, clock, checkpoint_seconds, timeout):
    for name in ("OneNodeAtATime", "_await_proxies"):
        monkeypatch.setattr(f"kbpg.operations.reboot.{name}", Mock())
    monkeypatch.setattr("kbpg.operations.reboot.try_checkpoint", lambda *_: clock.sleep(checkpoint_seconds))
    monkeypatch.setattr(FakeHost, "run", Mock())
    with pytest.raises(NotConverged, match=f"after {timeout} s"):
        reboot(site_with(DATABASES[1]), Mock(call_on_host=lambda *_: False), upgrade=False)
