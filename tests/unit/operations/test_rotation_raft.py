"""Raft password rotation on an in-memory cluster: the order, the majority, and a kill at every step."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.client_traffic import session_row
from tests.fakes.failpoints import every_phase, killed_at
from tests.fakes.rotation_scenario import Killed, Scenario, build
from tests.fakes.small_cluster import DATABASES, PROXIES
from tests.unit.operations.test_rotation import assert_in_force, killed_at_change, rotate

from kbpg.cli.session import read_context
from kbpg.common.errors import ConnectionLost, LongTransactions, NotConverged, Refused
from kbpg.credentials import rotation
from kbpg.credentials.file import load
from kbpg.credentials.model import ExtraSecrets
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Runtime
from kbpg.engine.transport.controller import LocalHost
from kbpg.operations import raft_password
from kbpg.operations.password_verification import verify_passwords
from kbpg.operations.raft_password import RaftPasswordPhase, RaftPasswordState, next_host_to_restart
from kbpg.services import raft
from kbpg.services.consensus import member_status_fact
from kbpg.services.quorum import ConsensusMember

pytestmark = pytest.mark.slow

ACTS = 19
"""The number of changes in a rotation, which one test verifies."""
IN_THREADS = (6, 7)
"""The changes that resume clients. They run in threads, where a simulated kill would stop only the thread."""
FIVE = {f"n{number}": f"192.0.2.{number}:7000" for number in range(1, 6)}
STATUS = ConsensusMember(leader=None, has_quorum=True, term=1, commit_index=1, log_length=1, partners={})


@pytest.fixture
def scenario(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scenario:
    return build(tmp_path, monkeypatch)


def sides(new: Sequence[str] = (), old: Sequence[str] = (), silent: Sequence[str] = ()) -> RaftPasswordState:
    return RaftPasswordState(
        dict.fromkeys(new, STATUS), dict.fromkeys(old, STATUS), dict.fromkeys(silent, "no answer")
    )


@pytest.mark.parametrize(
    ("count", "leader", "order"),
    [
        (3, "n3", ["n1", "n3", "n2"]),
        (3, "n2", ["n1", "n2", "n3"]),
        (3, "n1", ["n2", "n1", "n3"]),
        (5, "n3", ["n1", "n2", "n3", "n4", "n5"]),
        (5, "n1", ["n2", "n3", "n1", "n4", "n5"]),
    ],
)
def test_majority_switches_together_with_the_primary(count: int, leader: str, order: list[str]) -> None:
    """Before and after each change there is a majority that includes the primary."""
    names, done = list(FIVE)[:count], list[str]()
    while old := [name for name in names if name not in done]:
        seen = sides(done, old)
        done.append(next_host_to_restart(seen, leader, FIVE))
        side = done if leader in done else [name for name in names if name not in done]
        assert leader in side
        assert len(side) >= seen.quorum_size
    assert done == order


def test_remaining_node_is_next_if_there_is_no_primary() -> None:
    assert next_host_to_restart(sides(["n1"], ["n3"], ["n2"]), "", FIVE) == "n3"
    assert not sides(["n1"], ["n3"], ["n2"]).has_side_with_majority
    assert sides(["n1"], ["n2", "n3"]).has_side_with_majority


def test_primary_is_not_restarted_into_a_minority() -> None:
    assert raft_password.why_not_restart_primary(sides(["n1"], ["n2", "n3"])) is None
    assert raft_password.why_not_restart_primary(sides([], ["n2"], ["n1", "n3"])) == (
        "only 0 of 3 members have the new password, too few for a majority with the primary"
    )


@pytest.mark.parametrize(
    ("counted", "any_of", "unsafe"),
    [
        (["n2", "n3"], True, False),
        (["n2"], True, True),
        (["n3"], True, False),
        (["n2"], False, False),
        ([], False, True),
    ],
)
def test_restart_must_leave_a_synchronous_standby(counted: list[str], any_of: bool, unsafe: bool) -> None:
    assert raft_password.would_lack_synchronous_standby(counted, "n2", any_of=any_of) is unsafe


def test_primary_always_has_a_majority(scenario: Scenario, capsys: pytest.CaptureFixture[str]) -> None:
    before = scenario.path.read_text()
    assert rotate(scenario, "raft") == 0
    assert_in_force(scenario, before, "raft")
    assert scenario.restarts == [
        ("db-2", frozenset({"db-1", "db-3"})),
        ("db-1", frozenset({"db-1", "db-2"})),
        ("db-3", frozenset(DATABASES)),
    ]
    shown = "".join(capsys.readouterr())
    assert "raft: the new password is accepted, the old one rejected (3 endpoints)" in shown
    assert "db-1 is the primary; clients waited " in shown
    assert "automatic failover was off for " in shown


def test_each_node_gets_its_file_just_before_its_restart(scenario: Scenario) -> None:
    rotate(scenario, "raft")
    order = [act for act in scenario.acts if "restart" in act or "secrets.yml" in act]
    assert order == [
        "db-2: write secrets.yml",
        "db-2: restart",
        "db-1: write secrets.yml",
        "db-1: restart as leader",
        "db-3: write secrets.yml",
        "db-3: restart",
    ]


@pytest.mark.parametrize("change", [number for number in range(ACTS) if number not in IN_THREADS])
def test_rotation_killed_at_any_step_is_resumed(scenario: Scenario, change: int) -> None:
    assert_resumes_with_a_majority(scenario, killed_at_change(scenario, (change, "after"), "raft"))


@every_phase(RaftPasswordPhase)
def test_rotation_is_resumed_from_every_failpoint(scenario: Scenario, phase: RaftPasswordPhase) -> None:
    before = scenario.path.read_text()
    with killed_at(phase, scenario.hosts.values()):
        rotate(scenario, "raft")
    scenario.paused.clear()  # by the guard
    assert_resumes_with_a_majority(scenario, before)


def assert_resumes_with_a_majority(scenario: Scenario, before: str) -> None:
    assert len(scenario.side(scenario.leader)) >= 2
    assert rotate(scenario, resume=True) == 0
    assert_in_force(scenario, before, "raft")
    assert sorted(name for name, _ in scenario.restarts) == sorted(DATABASES)
    assert all(len(side) >= 2 for _, side in scenario.restarts)


def test_kill_points_cover_every_step(scenario: Scenario) -> None:
    rotate(scenario, "raft")
    assert len(scenario.acts) == ACTS, scenario.acts


def test_resume_follows_a_changed_primary(scenario: Scenario) -> None:
    before = scenario.path.read_text()
    scenario.kill = (2, "after")
    with pytest.raises(Killed):
        rotate(scenario, "raft")
    scenario.kill, scenario.leader = None, "db-3"
    assert rotate(scenario, resume=True) == 0
    assert_in_force(scenario, before, "raft")
    assert [name for name, _ in scenario.restarts] == ["db-2", "db-3", "db-1"]


def test_split_without_a_majority_is_repaired_by_the_next_restart(scenario: Scenario) -> None:
    """The primary's host is down for a while, and the old majority with it."""
    before = scenario.path.read_text()
    scenario.kill = (2, "after")
    with pytest.raises(Killed):
        rotate(scenario, "raft")
    scenario.kill = None
    plain = raft._send_command
    assert scenario.side("db-1") == {"db-1", "db-3"}

    def answer(reader: object, *words: object) -> object:
        if getattr(reader, "name", "") == "db-1" and ("db-3", 2) not in [
            (n, len(s)) for n, s in scenario.restarts
        ]:
            raise NotKnown("no answer")
        return plain(reader, *words)  # type: ignore[arg-type]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(raft, "_send_command", answer)
        patch.setattr(Scenario, "side", lambda self, name: frozenset({name}))
        scenario.leader = ""
        with pytest.raises(NotConverged):
            rotate(scenario, resume=True)
    assert scenario.rafts["db-3"] == scenario.rafts["db-2"] != scenario.rafts["db-1"]
    scenario.leader = "db-3"
    assert rotate(scenario, resume=True) == 0
    assert_in_force(scenario, before, "raft")


def test_resume_uses_the_quorum_that_forms_while_it_waits_for_a_primary(scenario, monkeypatch):
    """A member that has just started responds before it has connected to the others."""
    before = scenario.path.read_text()
    with killed_at(RaftPasswordPhase.AWAIT_PRIMARY, scenario.hosts.values()):
        rotate(scenario, "raft")
    scenario.paused.clear()
    connected, await_primary = Scenario.side, raft_password._await_primary

    def connect(*arguments):
        monkeypatch.setattr(Scenario, "side", connected)
        return await_primary(*arguments)

    monkeypatch.setattr(Scenario, "side", lambda self, name: frozenset({name}))
    monkeypatch.setattr(raft_password, "_await_primary", connect)
    assert rotate(scenario, resume=True) == 0
    assert_in_force(scenario, before, "raft")


@pytest.mark.parametrize(
    ("wait", "failed", "restarted"),
    [("_await_safe_to_restart", "db-3", []), ("checkpoint", "db-2", ["db-2"])],
)
def test_member_that_fails_during_a_wait_prevents_the_next_restart(
    scenario, monkeypatch, wait, failed, restarted
):
    monkeypatch.setattr(raft_password, wait, lambda *_: scenario.rafts.update({failed: "another"}) or 0.0)
    with pytest.raises(NotConverged, match="cannot restart"):
        rotate(scenario, "raft")
    assert [name for name, _ in scenario.restarts] == restarted


def test_degraded_raft_is_refused_before_any_change(scenario: Scenario) -> None:
    scenario.rafts["db-3"] = "another"
    with pytest.raises(Refused) as caught:
        rotate(scenario, "raft")
    assert "db-3: closed the connection" in caught.value.detail
    assert scenario.acts == []
    assert not rotation.pending_file_path(scenario.path).exists()


def test_interrupted_rotation_of_other_passwords_finishes_first(scenario: Scenario) -> None:
    before, scenario.kill = scenario.path.read_text(), (2, "before")
    with pytest.raises(Killed):
        rotate(scenario, "app", "rest", "raft")
    scenario.kill = None
    assert rotate(scenario, "app", "rest", "raft") == 0
    assert_in_force(scenario, before, "app", "rest", "raft")


def test_members_are_queried_with_both_passwords_during_a_rotation(scenario: Scenario) -> None:
    scenario.kill = (2, "after")
    with pytest.raises(Killed):
        rotate(scenario, "raft")
    context: Context
    context, _ = read_context(scenario.options, credentials_exist=True)
    assert [member_status_fact(context).fetch(scenario.hosts[name]).has_quorum for name in DATABASES] == [
        True,
        False,
        True,
    ]
    assert load(scenario.path, ExtraSecrets(("reporting",))) is not None
    assert scenario.paused.isdisjoint(PROXIES)


@pytest.fixture
def lost(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> Runtime:
    """A site whose db-2 has lost its connection."""
    plain = raft._send_command

    def answer(reader: Any, *words: Any) -> object:
        if reader.name == "db-2":
            raise ConnectionLost("db-2", "the SSH connection was lost")
        return plain(reader, *words)

    monkeypatch.setattr(raft, "_send_command", answer)
    context, _ = read_context(scenario.options, credentials_exist=True)
    return make_cluster_runtime(context, scenario.hosts, LocalHost())


def test_member_on_a_lost_host_is_unresponsive(lost: Runtime) -> None:
    seen = raft_password.read_raft_password_state(lost)
    assert (set(seen.new), seen.unresponsive) == ({"db-1", "db-3"}, {"db-2": "the SSH connection was lost"})


def test_lost_host_does_not_stop_the_verification_of_the_others(lost: Runtime, scenario: Scenario) -> None:
    scenario.rafts["db-3"] = "another"
    with pytest.raises(NotConverged, match="could not verify the new passwords") as caught:
        verify_passwords([lost], ["RAFT_PASS"])
    assert caught.value.detail == (
        "db-2: Raft: could not test the new password: the SSH connection was lost",
        "db-3: Raft: the new password is rejected",
    )


def test_a_standby_site_has_no_synchronous_replica_to_wait_for_and_no_clients_to_pause(scenario, monkeypatch):
    scenario.is_standby, before = True, scenario.path.read_text()
    monkeypatch.setattr(raft_password, "is_standby_leader", lambda runtime, host: host == scenario.leader)
    assert rotate(scenario, "raft") == 0
    assert_in_force(scenario, before, "raft")
    assert [name for name, _ in scenario.restarts] == ["db-2", "db-1", "db-3"]
    assert all(len(majority) >= 2 for _, majority in scenario.restarts)


def test_long_transaction_is_refused_before_any_change(scenario, clock):
    scenario.sessions = lambda: [session_row(600)]
    with pytest.raises(LongTransactions) as caught:
        rotate(scenario, "raft")
    assert "resume-rotation" not in caught.value.hint
    assert scenario.acts == []
    assert not rotation.pending_file_path(scenario.path).exists()


def test_late_refusal_returns_to_the_old_password_and_is_resumed_later(scenario, clock):
    before, old_passwords = scenario.path.read_text(), dict(scenario.rafts)
    scenario.sessions = lambda: [session_row(600)] if scenario.restarts else []
    with pytest.raises(LongTransactions) as caught:
        rotate(scenario, "raft")
    assert scenario.restarts == [("db-2", {"db-1", "db-3"}), ("db-2", set(DATABASES))]
    assert scenario.rafts == old_passwords
    assert not [act for act in scenario.acts if "PAUSE" in act]
    assert "all members have the old Raft password again, so failover works" in caught.value.detail
    inventory = scenario.options.inventory_path
    assert f"kbpg -i {inventory} credentials resume-rotation --cut-transactions" in caught.value.hint

    scenario.sessions = tuple
    scenario.restarts.clear()
    assert_resumes_with_a_majority(scenario, before)
