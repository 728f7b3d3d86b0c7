"""Patroni's maintenance mode: requested on one node, and confirmed by all."""

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import ANY

import pytest
from tests.fakes.clock import Clock
from tests.fakes.fake_host import FakeHost
from tests.fakes.patroni_server import Served, replica, served
from tests.fakes.small_cluster import DATABASES, context

from kbpg.cluster import patroni_change
from kbpg.common.errors import HostError, KbpgError, NotConverged, Refused
from kbpg.engine.gather import make_cluster_runtime
from kbpg.operations import patroni_pause, raft_password
from kbpg.services.patroni import UNCONFIRMED_PAUSE_KEY
from kbpg.services.quorum import ConsensusMember
from kbpg.services.raft import RaftFact


def obeying(scenario: Served, deaf: str = "") -> None:
    """Apply a configuration change on every node but one."""

    def act(host: str, method: str, path: str, body: Any) -> int:
        for name, node in scenario.nodes.items():
            if name != deaf:
                patched(node, body)
        return 200

    scenario.act = act


def patched(node: dict[str, Any], body: dict[str, Any]) -> None:
    """Change a node as PATCH /config does. Here its status and its configuration are one object."""
    for key, value in body.items():
        node.pop(key, None) if value is None else node.update({key: value})


def runtime(hosts: dict[str, FakeHost]) -> Any:
    return make_cluster_runtime(context(), hosts, FakeHost("controller"))


def test_pause_and_resume() -> None:
    scenario = Served({name: replica() for name in DATABASES})
    obeying(scenario)
    with served(scenario) as hosts:
        assert patroni_pause.pause(runtime(hosts)) == patroni_pause.PauseObservation(
            True, True, DATABASES, {}
        )
        assert patroni_pause.pause(runtime(hosts)) == patroni_pause.PauseObservation(
            True, False, DATABASES, {}
        )
        assert patroni_pause.resume(runtime(hosts)) == patroni_pause.PauseObservation(
            False, True, DATABASES, {}
        )
    assert scenario.asked == [
        ("db-1", "PATCH", "/config", {"pause": True, UNCONFIRMED_PAUSE_KEY: ANY}),
        ("db-1", "PATCH", "/config", {UNCONFIRMED_PAUSE_KEY: None}),
        ("db-1", "PATCH", "/config", {"pause": None, UNCONFIRMED_PAUSE_KEY: None}),
    ]


def test_unresponsive_and_unconnected_nodes_are_reported() -> None:
    scenario = Served({"db-2": replica()})
    obeying(scenario)
    with served(scenario) as hosts:
        del hosts["db-3"]
        seen = patroni_pause.pause(runtime(hosts))
    assert seen.confirmed == ("db-2",)
    assert seen.silent == {
        "db-1": "db-1: Patroni returned HTTP 503 without a node status",
        "db-3": "db-3: db-3 is not connected",
    }


def test_pause_is_rolled_back_if_a_node_does_not_apply_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(patroni_pause, "RELOAD_MARGIN", -3.5)
    scenario = Served({name: replica() for name in DATABASES})
    obeying(scenario, deaf="db-3")
    with (
        served(scenario) as hosts,
        pytest.raises(NotConverged, match="confirmed the pause, so it was rolled back") as caught,
    ):
        patroni_pause.pause(runtime(hosts))
    assert caught.value.detail == ("db-3 did not confirm that Patroni is paused",)
    assert not any("pause" in node or UNCONFIRMED_PAUSE_KEY in node for node in scenario.nodes.values())


@pytest.mark.parametrize("set_", [patroni_pause.pause, patroni_pause.resume])
def test_node_that_stops_responding_is_unconfirmed(
    monkeypatch: pytest.MonkeyPatch, set_: Callable[[Any], patroni_pause.PauseObservation]
) -> None:
    """It responded before the change, so whether it has applied the change is unknown."""
    monkeypatch.setattr(patroni_pause, "RELOAD_MARGIN", -3.5)
    paused = {} if set_ is patroni_pause.pause else {"pause": True}
    scenario = Served({name: replica(**paused) for name in DATABASES})
    obeying(scenario)
    follow = scenario.act

    def act(*asked: Any) -> int:
        status = follow(*asked)
        scenario.nodes.pop("db-3", None)
        return status

    scenario.act = act
    with served(scenario) as hosts:
        seen = set_(runtime(hosts))
    assert seen.confirmed == ("db-1", "db-2")
    assert list(seen.silent) == ["db-3"]


def test_briefly_unresponsive_node_is_waited_for(clock: Clock) -> None:
    scenario = Served({name: replica() for name in DATABASES})
    obeying(scenario)
    follow = scenario.act

    def act(*asked: Any) -> int:
        status = follow(*asked)
        if "pause" in asked[-1]:
            clock.after(0.3, partial(scenario.nodes.update, {"db-3": scenario.nodes.pop("db-3")}))
        return status

    scenario.act = act
    with served(scenario) as hosts:
        assert patroni_pause.pause(runtime(hosts)) == patroni_pause.PauseObservation(
            True, True, DATABASES, {}
        )


def test_pause_is_rolled_back_if_no_node_confirms(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(patroni_pause, "RELOAD_MARGIN", -3.5)
    scenario = Served({name: replica() for name in DATABASES})

    def act(*asked: Any) -> int:
        scenario.nodes.clear()
        return 200

    scenario.act = act
    with (
        served(scenario) as hosts,
        pytest.raises(NotConverged, match="confirmed the pause, so it was rolled back") as caught,
    ):
        patroni_pause.pause(runtime(hosts))
    assert caught.value.detail[0] == "no node confirmed that Patroni is paused"


def test_rotation_requires_a_node_to_confirm_that_patroni_is_not_paused() -> None:
    """A node that is down does not block the rotation. A paused node does, and so does no response at all."""
    scenario = Served({"db-2": replica()})
    with served(scenario) as hosts:
        raft_password._require_unpaused(runtime(hosts))
        scenario.nodes["db-3"] = replica(pause=True)
        with pytest.raises(Refused, match="cannot restart nodes while Patroni is paused"):
            raft_password._require_unpaused(runtime(hosts))
        scenario.nodes.clear()
        with pytest.raises(
            NotConverged, match="could not determine whether Patroni is paused: no node responded"
        ):
            raft_password._require_unpaused(runtime(hosts))


def test_pause_fails_if_no_patroni_responds() -> None:
    with (
        served(Served({})) as hosts,
        pytest.raises(NotConverged, match="not responding on any host") as caught,
    ):
        patroni_pause.pause(runtime(hosts))
    assert len(caught.value.detail) == 3


def test_rejected_pause_suggests_raft_status() -> None:
    scenario = Served({name: replica() for name in DATABASES}, act=lambda *asked: 502)
    with (
        served(scenario) as hosts,
        pytest.raises(HostError, match="rejected PATCH /config with HTTP 502") as caught,
    ):
        patroni_pause.pause(runtime(hosts))
    assert caught.value.hint == "kbpg consensus status"


# --- without a quorum ------------------------------------------------------------------------------------


class Consensus:
    """Raft under three Patronis.

    A change sent without a quorum stays in its log, and is applied when that returns.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, quorum: bool, seen: bool) -> None:
        """`quorum` is whether there is one, and `seen` whether the members report one."""
        self.scenario = Served({name: replica() for name in DATABASES}, act=self.take)
        self.quorum, self.seen, self.log = quorum, seen, list[dict[str, Any]]()
        monkeypatch.setattr(patroni_change, "ELECTION_TIMEOUT", 0.0, raising=False)
        monkeypatch.setattr(RaftFact, "fetch", lambda *_: self.status())

    def status(self) -> ConsensusMember:
        return ConsensusMember("192.0.2.3:7000" if self.seen else None, self.seen, 1, 9, 9, {})

    def take(self, host: str, method: str, path: str, body: Any) -> int:
        self.log.append(body)
        if self.quorum:
            self.comes_back()
            return 200
        self.seen = False  # now they have noticed it
        return 409

    def comes_back(self) -> None:
        self.quorum = self.seen = True
        for body in self.log:
            for node in self.scenario.nodes.values():
                patched(node, body)
        self.log.clear()

    @property
    def paused(self) -> bool:
        return any("pause" in node for node in self.scenario.nodes.values())


@pytest.mark.parametrize("set_", [patroni_pause.pause, patroni_pause.resume])
def test_no_request_is_sent_without_a_quorum(
    monkeypatch: pytest.MonkeyPatch, set_: Callable[[Any], patroni_pause.PauseObservation]
) -> None:
    """Raft would apply it when the hosts return, long after the command has failed."""
    raft = Consensus(monkeypatch, quorum=False, seen=False)
    if set_ is patroni_pause.resume:
        raft.scenario.nodes = {name: replica(pause=True) for name in DATABASES}
    before = raft.paused
    with served(raft.scenario) as hosts:
        with pytest.raises(KbpgError) as caught:
            set_(runtime(hosts))
        raft.comes_back()
    assert raft.paused is before
    assert caught.value.message == "nothing was changed: Raft has no quorum"
    assert caught.value.hint == "kbpg consensus status"


def test_an_election_is_waited_for(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    raft = Consensus(monkeypatch, quorum=False, seen=False)
    monkeypatch.setattr(patroni_change, "ELECTION_TIMEOUT", 30.0)
    with served(raft.scenario) as hosts:
        clock.after(0.3, raft.comes_back)
        assert patroni_pause.pause(runtime(hosts)).confirmed == DATABASES
    assert raft.scenario.asked[0][2:] == ("/config", {"pause": True, UNCONFIRMED_PAUSE_KEY: ANY})


def test_pause_that_raft_did_not_confirm_is_rolled_back(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The primary has stepped down meanwhile, and a paused cluster would not fail over."""
    raft = Consensus(monkeypatch, quorum=False, seen=True)
    with served(raft.scenario) as hosts:
        clock.after(0.5, raft.comes_back)
        with pytest.raises(NotConverged, match="confirmed the pause, so it was rolled back"):
            patroni_pause.pause(runtime(hosts))
    assert not raft.paused
    assert UNCONFIRMED_PAUSE_KEY not in raft.scenario.nodes["db-3"]


def test_resume_is_retried_until_raft_confirms_it(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    raft = Consensus(monkeypatch, quorum=False, seen=True)
    raft.scenario.nodes = {name: replica(pause=True) for name in DATABASES}
    with served(raft.scenario) as hosts:
        clock.after(0.5, raft.comes_back)
        assert patroni_pause.resume(runtime(hosts)).confirmed == DATABASES
    assert not raft.paused


@pytest.mark.usefixtures("clock")
def test_pause_applied_after_its_command_failed_is_marked_unconfirmed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(patroni_pause, "UNKNOWN_OUTCOME_TIMEOUT", 0.1)
    raft = Consensus(monkeypatch, quorum=False, seen=True)
    with served(raft.scenario) as hosts:
        with pytest.raises(HostError, match="may take effect later") as caught:
            patroni_pause.pause(runtime(hosts))
        assert "<" not in "".join(caught.value.lines())
        assert caught.value.detail == (
            "could not roll the pause back: nothing was changed: Raft has no quorum",
        )
        assert caught.value.hint == "once there is a quorum again, run kbpg resume"
        raft.comes_back()
        assert UNCONFIRMED_PAUSE_KEY in raft.scenario.nodes["db-3"]
        # An explicit pause request now confirms it
        assert patroni_pause.pause(runtime(hosts)).confirmed == DATABASES
    assert raft.paused
    assert UNCONFIRMED_PAUSE_KEY not in raft.scenario.nodes["db-3"]


def test_request_is_not_sent_to_an_isolated_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """db-1 is cut off, and the others have a quorum."""
    raft = Consensus(monkeypatch, quorum=True, seen=True)
    alone = ConsensusMember(None, False, 1, 9, 9, {})
    monkeypatch.setattr(RaftFact, "fetch", lambda _, host: alone if host.name == "db-1" else raft.status())
    with served(raft.scenario) as hosts:
        patroni_pause.pause(runtime(hosts))
    assert {host for host, *_ in raft.scenario.asked} == {"db-2"}
