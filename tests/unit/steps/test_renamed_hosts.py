"""Renaming a db host: how Patroni and HAProxy identify it until both have the new name."""

import pytest
from tests.fakes import small_cluster
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeFile, FakeHost
from tests.fakes.small_cluster import HOSTS, context

from kbpg.common.errors import KbpgError, Refused
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.model import Placed, Runtime, Stage, Status, Step
from kbpg.engine.run import Run
from kbpg.services.patroni import NodeFact, StreamingReplica, member_name, streaming_replicas
from kbpg.services.templates import render
from kbpg.steps.resources.certificate_names import (
    HaproxyServerNames,
    find_old_host_names,
    refuse_partial_run_during_rename,
    replace_old_host_names,
)

CONFIG, MARKER = "/opt/keybuzz/haproxy/haproxy.cfg", "/opt/keybuzz/kbpg/loaded/haproxy"
NODE = NodeFact(8008)
FORMER = {"db-1": "old-1", "db-2": "old-2", "db-3": "old-3"}


def before(monkeypatch: pytest.MonkeyPatch) -> Context:
    """The same five hosts, with the db hosts' former names."""
    hosts = HOSTS
    for name, old in FORMER.items():
        hosts = hosts.replace(f"name: {name}", f"name: {old}")
    with monkeypatch.context() as patch:
        patch.setattr(small_cluster, "HOSTS", hosts)
        return context()


def configuration(of: Context) -> str:
    proxy = of.inventory.proxies[0]
    return render("haproxy/haproxy.cfg.j2", inventory=of.inventory, host=proxy, tls=of.tls)


def test_replicas_are_matched_by_their_patroni_member_name() -> None:
    knowledge = FactStore()
    for host, member in {"a": "old-a", "b": "old-b"}.items():
        rows = [
            {"application_name": name, "state": "streaming", "sync_state": "sync"} for name in ("old-b", "c")
        ]
        status = {"state": "running", "role": "primary", "replication": rows, "patroni": {"name": member}}
        knowledge.put(host, {NODE.key: NODE.parse(200, status)})
    facts = Facts(knowledge, "a")
    assert member_name(facts, NODE, "b") == "old-b"
    assert member_name(facts, NODE, "silent") == "silent"
    assert streaming_replicas(facts, NODE, "a", ["a", "b", "c"]) == {
        "b": StreamingReplica("old-b", "streaming", "sync"),
        "c": StreamingReplica("c", "streaming", "sync"),
    }


def test_old_names_are_read_from_the_haproxy_configuration(monkeypatch: pytest.MonkeyPatch) -> None:
    wanted, old = context(), configuration(before(monkeypatch))
    assert find_old_host_names(wanted.inventory, old) == FORMER
    assert find_old_host_names(wanted.inventory, configuration(wanted)) == {}
    between = replace_old_host_names(wanted.inventory, old)
    assert "verifyhost" not in between
    assert "server 'db-1' 192.0.2.1:8008 ssl verify required ca-file" in between
    assert between.count(" ssl verify required ca-file") == old.count(" ssl verify required ca-file")
    assert find_old_host_names(wanted.inventory, between) == dict.fromkeys(FORMER, "")


def test_without_tls_the_servers_are_renamed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The pause guard identifies the old primary by its server name."""
    wanted = context("tls: off\n")
    old = configuration(wanted)
    for name, former in FORMER.items():
        old = old.replace(f"server '{name}'", f"server '{former}'")
    assert find_old_host_names(wanted.inventory, old) == FORMER
    assert replace_old_host_names(wanted.inventory, old) == configuration(wanted)


def test_unchanged_name_is_still_verified(monkeypatch: pytest.MonkeyPatch) -> None:
    wanted = context()
    one = configuration(wanted).replace("verifyhost 'db-2'", "verifyhost 'old'")
    assert find_old_host_names(wanted.inventory, one) == {"db-2": "old"}
    between = replace_old_host_names(wanted.inventory, one)
    assert "verifyhost 'db-1'" in between
    assert "verifyhost 'old'" not in between


class Scenario:
    """A proxy that checks the db hosts by their former names. `reloads` counts reloads, which may fail."""

    def __init__(self, text: str) -> None:
        self.context = context()
        self.host = with_docker(FakeHost("px-1"), "/opt/keybuzz/haproxy", "/opt/keybuzz/kbpg/loaded")
        self.host.files[CONFIG] = FakeFile(text.encode())
        self.host.files[MARKER] = FakeFile(b"config=a container=b\n")
        self.host.containers["haproxy"] = {
            "Name": "/haproxy",
            "Id": "0123456789abcdef",
            "State": {"Status": "running"},
        }
        self.reloads, self.broken = 0, False

    def reload(self, runtime: Runtime) -> None:
        if self.broken:
            raise KbpgError("killed")
        self.reloads += 1

    def apply(self) -> list[Status]:
        stage = Stage("names", (Placed("px-1", HaproxyServerNames(self.context, self.reload)),))
        run = Run(self.context, {"px-1": self.host}, FakeHost("controller"))
        self.report = run.apply([Step(2, "patroni", "", lambda _: [stage])])
        return [each.status for each in self.report.outcomes]


def test_old_names_are_removed_from_haproxy_once(monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = Scenario(configuration(before(monkeypatch)))
    assert scenario.apply() == [Status.CHANGED], scenario.report.outcomes
    assert scenario.apply() == [Status.OK]
    assert scenario.reloads == 1
    assert b"verifyhost" not in scenario.host.files[CONFIG].content


def test_run_interrupted_before_the_reload_is_resumed(monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = Scenario(configuration(before(monkeypatch)))
    scenario.broken = True
    assert scenario.apply() == [Status.FAILED]
    scenario.broken = False
    assert [scenario.apply(), scenario.apply()] == [[Status.CHANGED], [Status.OK]]
    assert scenario.reloads == 1


def test_partial_run_is_refused_during_a_rename(monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = Scenario(configuration(before(monkeypatch)))
    with pytest.raises(Refused, match=r"db-1 \(old-1\), .*; one step would apply only part of the rename"):
        refuse_partial_run_during_rename(scenario.context, {"px-1": scenario.host}, "one step")
    scenario.host.files[CONFIG] = FakeFile(configuration(scenario.context).encode())
    refuse_partial_run_during_rename(scenario.context, {"px-1": scenario.host}, "one step")
