"""The order of a rolling reboot, its refusals, and the wait for the host."""

from unittest.mock import Mock

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, context

from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.lock import HostLocks
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output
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
        reboot(site_with(DATABASES[1], pause=True), None, HostLocks(), upgrade=False)


@pytest.fixture
def commands(monkeypatch):
    """The cluster is healthy, every command succeeds, and and a host goes down at once."""
    monkeypatch.setattr("kbpg.operations.reboot.SHUTDOWN_TIMEOUT", 0)
    for name in ("OneNodeAtATime", "_await_proxies", "try_checkpoint"):
        monkeypatch.setattr(f"kbpg.operations.reboot.{name}", Mock())
    monkeypatch.setattr(FakeHost, "run", Mock(return_value=Output(0, "")))
    return FakeHost.run


@pytest.mark.parametrize(("checkpoint_seconds", "timeout"), [(0, 900), (400, 2500)])
def test_slow_checkpoints_extend_the_wait_for_the_boot(
    monkeypatch, commands, clock, checkpoint_seconds, timeout
):
    monkeypatch.setattr("kbpg.operations.reboot.try_checkpoint", lambda *_: clock.sleep(checkpoint_seconds))
    with pytest.raises(NotConverged, match=f"after {timeout} s"):
        reboot(site_with(DATABASES[1]), Mock(call_on_host=lambda *_: False), HostLocks(), upgrade=False)


@pytest.mark.parametrize(
    ("jobs", "timeout"),
    [
        pytest.param(lambda second: max(20 - second // 100, 1), 2020, id="slow"),
        pytest.param(lambda second: 5, 900, id="stuck"),
        pytest.param(lambda second: 5 + second % 2, 900, id="a unit keeps failing"),
    ],
)
def test_the_wait_for_the_boot_continues_while_systemd_finishes_jobs(commands, clock, jobs, timeout):
    def run(argv, **_):
        return Output(0, "job\n" * jobs(int(clock.now))) if "list-jobs" in argv[2] else Output(1, "")

    links = Mock(call_on_host=lambda _, call: call(Mock(run=run)))
    with pytest.raises(NotConverged, match=f"after {timeout} s"):
        reboot(site_with(DATABASES[1]), links, HostLocks(), upgrade=False)


def test_a_host_with_an_unfinished_package_is_not_rebooted(commands):
    commands.return_value = Output(0, "installed bash\nhalf-configured grub-pc\nconfig-files old\n")
    with pytest.raises(HostError, match="the setup of grub-pc has not finished"):
        reboot(site_with(DATABASES[1]), None, HostLocks(), upgrade=False)
    assert "reboot" not in str(commands.call_args_list)


@pytest.mark.parametrize("cause", ["asked to stop", "taken the lock"])
def test_the_wait_for_the_boot_can_be_ended(commands, clock, cause):
    runtime = site_with(DATABASES[1])
    primary = runtime.hosts[DATABASES[1]]

    def has_booted(*_):
        runtime.host.held.release()
        assert primary.held.sent.endswith(b"yields yes\n")
        if clock.now >= 5 and cause == "taken the lock":
            primary.held.release()
        return False

    def heed_stop():
        if clock.now >= 5 and cause == "asked to stop":
            raise Refused(cause)

    with (
        HostLocks.acquire(runtime.hosts.values(), who="root", doing="reboot") as locks,
        pytest.raises(NotConverged, match="has not returned") as caught,
    ):
        reboot(runtime, Mock(call_on_host=has_booted), locks, upgrade=False, heed_stop=heed_stop)
    assert cause in caught.value.detail[0]
    assert clock.now == 5
