"""Disaster recovery and clones: which cluster is restored, and what is refused."""

import json
from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.fakes.agent_replies import PLANNED, RESTORED
from tests.fakes.fake_host import FakeFile, FakeHost
from tests.fakes.small_cluster import context, knowing, runtime

from kbpg.capabilities.backup.resources.initial_restore import (
    InitialData,
    NoInterruptedRestore,
    RestoredData,
    source_config_directory,
)
from kbpg.common.errors import Refused
from kbpg.engine.compare import compare
from kbpg.engine.model import Placed
from kbpg.engine.transport.host import Output
from kbpg.on_host.backup.planner import Target
from kbpg.on_host.codec import to_json
from kbpg.services.data_directory import DataFact, DataState
from kbpg.services.files import FileFact, FileState
from kbpg.steps.resources.identity import is_disaster_recovery, restore_source_identifier

CONTEXT, PATH, WHEN = context(), "/opt/keybuzz/kbpg/cluster.json", "2026-12-24T08:00:00+00:00"


class FirstHost:
    """The first db host, whose agent gives `replies`."""

    def __init__(self):
        self.host, self.commands, done = FakeHost("db-1"), [], to_json(RESTORED)
        self.host.run(["mkdir", "-p", "/opt/keybuzz/kbpg"])
        self.host.programs |= {"docker": self._docker, "rm": lambda *_: Output(0, "")}
        self.replies = {"clusters": {"7": WHEN}, "copy-state": {}, "start-job": done, "wait-job": done}
        self.replies |= {"plan": to_json(PLANNED), "is-archiving": False}
        self.interrupt_at = ""

    def _docker(self, host, words, stdin):
        self.commands.append(command := words[5] if words[0] == "exec" else words[0])
        if command == self.interrupt_at:
            self.interrupt_at = ""
            raise KeyboardInterrupt
        if command == "start-job":
            self.replies["copy-state"] = {"request": json.loads(stdin), "seconds": 60, "idle": 0, "load": {}}
        return Output(0, json.dumps(self.replies.get(command)))

    def facts(self):
        file = self.host.files.get(PATH)
        record = FileState("0:0", 0o600, "", file.content.decode()) if file else None
        data = DataFact("/opt/keybuzz/postgres/data").key
        return {"db-1": {FileFact(PATH).key: record, data: DataState("/d", False)}}

    def change(self, resource):
        return compare(Placed("db-1", resource), knowing(self.facts(), "db-1")).change

    def restore(self, identifier="", source=None):
        """Return the system identifier that later runs find recorded."""
        resource = RestoredData(CONTEXT, InitialData("latest", Target(), identifier, source), None, {})
        if change := self.change(resource):
            resource.fix(runtime("db-1", {"db-1": self.host}, self.facts()), change)
        return restore_source_identifier(CONTEXT, knowing(self.facts(), "db-1"))


@pytest.fixture
def first(monkeypatch):
    monkeypatch.setattr(RestoredData, "_start_container", lambda *_: None)
    return FirstHost()


def test_the_data_is_restored_once_and_recorded(first):
    assert first.restore() == first.restore() == "7"
    assert first.commands.count("prepare-bootstrap") == 1
    assert first.change(NoInterruptedRestore(CONTEXT)) is None


@pytest.mark.parametrize("source", [None, CONTEXT])
def test_later_runs_can_tell_disaster_recovery_from_a_clone(first, source):
    assert not is_disaster_recovery(CONTEXT, knowing(first.facts(), "db-1"))
    first.restore(source=source)
    assert is_disaster_recovery(CONTEXT, knowing(first.facts(), "db-1")) == (source is None)


def test_one_of_several_clusters_must_be_named(first):
    first.replies["clusters"] = {"7": WHEN, "8": WHEN}
    with pytest.raises(Refused, match="2 clusters named kb have backups") as caught:
        first.restore()
    assert [line[:2] for line in caught.value.detail] == ["7:", "8:"]
    assert caught.value.hint.endswith("--cluster 8")
    with pytest.raises(Refused, match="a backup of cluster kb with the system identifier 9"):
        first.restore("9")
    assert first.restore("7") == "7"
    assert first.restore() == "7", "it was named when this restore began"
    assert first.restore("8") == "8"
    assert first.replies["copy-state"]["request"]["stanza"] == "kb-8"


def test_another_clusters_host_is_refused(first):
    first.host.files[PATH] = FakeFile(b'{"cluster": "shop"}')
    with pytest.raises(Refused, match="belongs to cluster shop"):
        first.restore()
    assert first.commands == []


def test_a_running_cluster_can_be_cloned_but_not_recovered(first):
    first.replies["is-archiving"] = True
    with pytest.raises(Refused, match="still running"):
        first.restore()
    assert "start-job" not in first.commands
    assert first.restore(source=CONTEXT) == "7"
    assert first.host.journal.count(["rm", "-rf", source_config_directory(CONTEXT)]) == 2, (
        "it holds the source's keys"
    )


@pytest.mark.parametrize(
    ("since", "jobs"), [({}, 1), ({"plan": to_json(replace(PLANNED.plan, lsn=10))}, 2), ({"timeline": 2}, 2)]
)
def test_an_interrupted_recovery_resumes_unless_the_archive_has_grown(first, since, jobs):
    first.interrupt_at = "prepare-bootstrap"
    with pytest.raises(KeyboardInterrupt):
        first.restore()
    assert first.change(NoInterruptedRestore(CONTEXT)), "apply-all must not create an empty cluster"
    first.replies["plan"] |= since
    first.restore()
    assert first.commands.count("start-job") == jobs


ON_PROXY = "backup: {repositories: [{type: host}]}\n"
FIREWALL = "prepare: {firewall: managed}\n"


def test_a_clone_names_the_rule_that_the_sources_firewall_lacks(first):
    first.host.open_tcp = Mock(side_effect=TimeoutError)
    with pytest.raises(Refused, match="cannot connect to the source's repository") as caught:
        first.restore(source=context(ON_PROXY + FIREWALL))
    assert caught.value.hint.endswith(f"input ip saddr {first.host.address} tcp dport 8432 accept")
    assert first.commands == []

    first.host.open_tcp = Mock()
    assert first.restore(source=context(ON_PROXY + FIREWALL)) == "7"


@pytest.mark.parametrize(
    "source",
    [
        ON_PROXY + "prepare: {firewall: off}\n",
        FIREWALL + "backup: {repositories: [{type: host}, {type: directory, path: /b}]}",
    ],
)
def test_a_clone_is_not_refused_without_that_firewall_or_with_another_repository(first, source):
    first.host.open_tcp = Mock(side_effect=TimeoutError)
    assert first.restore(source=context(source)) == "7"
