"""Package upgrades, the removal of keepalived and a site's new certificates respect open sessions."""

from unittest.mock import Mock

import pytest
from tests.fakes.client_traffic import Traffic
from tests.fakes.small_cluster import PROXIES

from kbpg.capabilities.maintenance import packages
from kbpg.common.errors import HostError, LongTransactions
from kbpg.engine.model import Interruption
from kbpg.engine.transport.host import Output
from kbpg.operations import certificate_reload, package_setup
from kbpg.services.docker import PROXY_CONTAINERS
from kbpg.steps.keepalived import KeepalivedRemoved


class Hosts(Traffic):
    """`commands` has each command, with the transactions that were open and the proxies that drained at that time."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.pending = dict.fromkeys(self.hosts, "docker.io")
        self.commands = []
        for host in self.hosts.values():
            host.programs["env"] = host.programs["rm"] = lambda host, argv, _: self.execute(host.name, argv)

    def execute(self, host, argv):
        if "--simulate" in argv:
            return Output(0, f"Inst {self.pending[host]} (2)\n")
        draining = [name for name, drain in self.drains.items() if drain.alive]
        self.commands.append((" ".join(argv), self.open_transactions, draining))
        return Output(0, "Success=1")

    def answer(self, host, fact):
        if fact == PROXY_CONTAINERS:
            return {name: {"State": {"Status": "running"}} for name in ("haproxy", "pgbouncer")}
        return super().answer(host, fact)

    def upgrade(self, name):
        package_setup.install_upgrades(self.runtime().for_place(name))
        ((_, transactions, draining),) = self.commands
        return transactions, draining


@pytest.fixture
def hosts(monkeypatch, clock):
    return Hosts(monkeypatch, clock)


def test_an_upgrade_of_a_proxy_waits_only_for_its_own_transactions(hosts):
    hosts.begin(8, age=2)
    elsewhere = hosts.begin(age=60, proxy="px-2")
    assert hosts.upgrade("px-1") == ([elsewhere], [])
    assert not hosts.pauses


@pytest.mark.parametrize("name", ["px-1", "db-1"])
def test_a_long_transaction_prevents_the_upgrade(hosts, name):
    hosts.begin(age=60)
    with pytest.raises(LongTransactions):
        hosts.upgrade(name)
    assert not hosts.commands


def test_a_long_transaction_is_cut_with_consent(monkeypatch, clock):
    hosts = Hosts(monkeypatch, clock, may_cut=True)
    pid = hosts.begin(age=60)
    assert hosts.upgrade("px-1") == ([], [])
    assert hosts.terminated == [pid]


def test_other_packages_do_not_wait(hosts):
    hosts.pending["px-1"] = "tzdata"
    pid = hosts.begin(age=60)
    assert hosts.upgrade("px-1") == ([pid], [])


def test_a_replica_is_drained_during_its_upgrade(hosts):
    hosts.begin(8, age=2, node="db-2")
    assert hosts.upgrade("db-2") == ([], list(PROXIES))
    assert not any(drain.alive for drain in hosts.drains.values())


def test_a_run_checks_the_proxies_that_it_may_interrupt(hosts):
    hosts.pending |= {"px-2": "tzdata", "db-1": "tzdata"}
    found = packages.interruption_by_upgrades(hosts.runtime(), hosts.hosts)
    assert found == Interruption.of_proxies(["px-1"])


def test_keepalived_is_removed_after_the_open_transactions(hosts):
    hosts.begin(8, age=2)
    runtime = hosts.runtime().for_place("px-1")
    KeepalivedRemoved(runtime.context).fix(runtime, Mock())
    assert hosts.commands[0][:2] == ("docker stop keepalived", [])


@pytest.mark.parametrize("error", [None, HostError("px-1", "SASL authentication failed")])
def test_the_proxies_of_a_fenced_site_load_new_certificates_without_a_restart(hosts, monkeypatch, error):
    reconnect = Mock(side_effect=error)
    monkeypatch.setattr(certificate_reload, "reconnect_servers", reconnect)
    certificate_reload.finish_installation(hosts.runtime(), ["px-1"], reload_proxies=True)
    pgbouncer, haproxy, *_ = commands = [command for command, _, _ in hosts.commands]
    assert pgbouncer == "docker exec pgbouncer sh -c kill -HUP 1"
    assert haproxy.startswith("docker exec haproxy")
    assert not any("docker restart" in command for command in commands)
    reconnect.assert_called_once()
    assert ("authentication failed" in hosts.output) == bool(error)
