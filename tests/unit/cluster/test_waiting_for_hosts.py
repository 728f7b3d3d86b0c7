"""Every wait fails when the connection to a host that it needs is lost, and ignores other lost hosts."""

from collections.abc import Callable, Collection

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, context, runtime

from kbpg.cluster import replicas, switchover
from kbpg.common.errors import ConnectionLost, KbpgError, NotConverged
from kbpg.engine.model import Change, Runtime
from kbpg.health import repair
from kbpg.operations import config, failover, raft, raft_password, reinit
from kbpg.services.patroni import NodeFact, NodeStatus, StreamingReplica
from kbpg.steps.resources.adoption import SwitchoverPrerequisites
from kbpg.steps.resources.patroni import DynamicConfig

NODE = NodeFact(8008)
LONG = 5.0
"""The timeout in seconds. It is reached only if a lost connection goes unnoticed."""


@pytest.fixture(autouse=True)
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kbpg.engine.model.POLL_INTERVAL", 0.001)
    monkeypatch.setattr(failover, "PROMOTION_TIMEOUT", LONG)
    monkeypatch.setattr(switchover, "CONFIRM_TIMEOUT", LONG)


def lost(*names: str) -> dict[str, FakeHost]:
    """Return db hosts, some of which have lost their connection."""
    ended = {name: ConnectionLost(name, "the connection has ended") for name in names}
    return {name: FakeHost(name, ended=ended.get(name)) for name in DATABASES}


def status(name: str, leader: str, *streams: str) -> NodeStatus:
    role = "primary" if name == leader else "replica"
    replicas = tuple(StreamingReplica(each, "streaming", "async") for each in streams)
    return NodeStatus("running", role, 1, "4.1.5", "7", False, False, False, replicas)


def there(leader: str, *gone: str, look: Callable[[], object] = lambda: None) -> Runtime:
    """Return a cluster whose primary is `leader` (none if empty). Disconnected hosts report nothing."""
    known = {name: {NODE.key: status(name, leader)} for name in DATABASES if name not in gone}
    return runtime("db-1", lost(*gone), known, look=lambda wanted: look())


# --- common behaviour --------------------------------------------------------------------------------


def looked(there: Runtime, seconds: float, each: Collection[str] = (), some: Collection[str] = ()) -> int:
    return sum(1 for _ in there.poll(seconds, each=each, some=some))


def test_poll_runs_at_least_once_and_repeats_until_the_deadline() -> None:
    assert looked(there("db-1"), 0.0) == 1
    assert looked(there("db-1"), -1.0) == 1
    assert looked(there("db-1"), 0.02) > 1


@pytest.mark.parametrize(
    ("each", "some", "gone", "ends"),
    [
        (["db-1"], [], ["db-1"], "db-1"),
        (["db-2", "db-1"], [], ["db-1"], "db-1"),
        (["db-2"], [], ["db-1"], ""),
        ([], [], ["db-1"], ""),
        ([], ["db-1", "db-2"], ["db-1"], ""),
        ([], ["db-1", "db-2"], ["db-1", "db-2"], "db-1"),
        (["not connected"], ["not connected"], ["db-1"], ""),
    ],
)
def test_poll_fails_only_if_a_required_host_is_lost(
    each: list[str], some: list[str], gone: list[str], ends: str
) -> None:
    waits = there("", *gone)
    if not ends:
        assert looked(waits, 0.02, each, some) > 1
        return
    with pytest.raises(ConnectionLost, match=f"{ends}: the connection has ended"):
        looked(waits, LONG, each, some)


def test_poll_yields_once_before_reporting_a_lost_host() -> None:
    for _ in there("", "db-1").poll(LONG, each=["db-1"]):
        break


# --- individual waits --------------------------------------------------------------------------------


def clone(where: Runtime) -> object:
    return reinit.await_streaming(where, "db-2", seconds=LONG)


WAITS: dict[str, tuple[Callable[[Runtime], object], str, tuple[str, ...]]] = {
    "a clone": (clone, "db-1", ("db-2",)),
    "a failover": (lambda where: failover.await_promotion(where, "db-2"), "", ("db-2",)),
    "a rebuild": (
        lambda where: raft.Rebuild(where)._await_condition("db-2", "lead", LONG, ["db-2"], lambda: False),
        "",
        ("db-2",),
    ),
    "a rotation": (
        lambda where: raft_password._await_condition(where, "so", LONG, lambda: False),
        "db-1",
        ("db-3",),
    ),
    "a switchover": (
        lambda where: switchover._await_patroni_confirmation(where, "db-1", "db-2"),
        "",
        ("db-2",),
    ),
    "a new configuration": (
        lambda where: DynamicConfig(where.context)._wait_for_reload(where, dict.fromkeys(DATABASES)),
        "db-1",
        ("db-3",),
    ),
    "a parameter that waits": (lambda where: repair._has_pending_restart(where, "db-2"), "db-1", ("db-2",)),
}


@pytest.mark.parametrize("wait", WAITS)
def test_wait_fails_when_the_connection_is_lost(wait: str) -> None:
    waits, leader, gone = WAITS[wait]
    with pytest.raises(ConnectionLost, match=f"{gone[0]}: the connection has ended"):
        waits(there(leader, *gone))


def test_clone_wait_fails_when_the_primary_is_unreachable() -> None:
    """The clone may still be running, but no reachable host can report on it."""
    waits = there("db-1")

    def look(wanted: object) -> None:
        waits.hosts["db-1"].ended = ConnectionLost("db-1", "the connection has ended")  # type: ignore[attr-defined]

    waits.refresh = look
    with pytest.raises(ConnectionLost, match="db-1: the connection has ended"):
        clone(waits)


def test_clone_wait_continues_while_an_unrelated_host_is_down() -> None:
    waits = there("db-1", "db-3")
    looks = iter(range(3))

    def look(wanted: object) -> None:
        if next(looks) == 2:
            waits.facts._knowledge.put("db-1", {NODE.key: status("db-1", "db-1", "db-2")})

    waits.refresh = look
    clone(waits)


def test_switchover_wait_continues_while_the_old_primary_is_down() -> None:
    waits = there("", "db-1")
    looks = iter(range(3))

    def look(wanted: object) -> None:
        if next(looks) == 2:
            waits.facts._knowledge.put("db-2", {NODE.key: status("db-2", "db-2")})

    waits.refresh = look
    switchover._await_patroni_confirmation(waits, "db-1", "db-2")


@pytest.mark.parametrize("gone", [("db-1",), DATABASES], ids=["one", "all"])
def test_wait_before_a_rollback_tolerates_lost_hosts(
    gone: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any remaining host may become the primary. If none is left, the rollback itself fails at once."""
    monkeypatch.setattr(config, "PRIMARY_TIMEOUT", LONG if gone == DATABASES else 0.05)
    looks: list[None] = []
    config._await_primary(there("", *gone, look=lambda: looks.append(None)))
    assert (len(looks) <= 2) is (gone == DATABASES)  # one for the quorum, one for the leader


def test_candidate_wait_fails_when_the_connection_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicas, "candidate_timeout", lambda _: LONG)
    passing = replicas.Candidate("db-2", "streaming", "async", 0, "not synchronous", passing=True)
    monkeypatch.setattr(replicas, "list_switchover_candidates", lambda *_: [passing])
    for wait, gone in (
        (lambda where: replicas.choose_switchover_candidate(where, "db-1"), "db-1"),
        (lambda where: replicas.choose_switchover_candidate(where, "db-1", "db-2"), "db-2"),
        (lambda where: replicas.await_replicas_eligible(where, "db-1"), "db-1"),
    ):
        with pytest.raises(ConnectionLost, match=f"{gone}: the connection has ended"):
            wait(there("db-1", gone))


def test_adoption_wait_fails_only_if_the_primary_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kbpg.steps.resources.adoption.patch_dynamic_config", lambda *_: None)
    monkeypatch.setattr("kbpg.cluster.patroni_change.CONFIG_REFRESH_TIMEOUT", 0.05)
    monkeypatch.setattr("kbpg.steps.resources.adoption.SYNCHRONOUS_DEADLINE", 0.05)
    first = SwitchoverPrerequisites(context())

    def outcome(*gone: str) -> KbpgError:
        waits = there("db-1")
        for name in gone:
            waits.hosts[name].ended = ConnectionLost(name, "the connection has ended")  # type: ignore[attr-defined]
        with pytest.raises(KbpgError) as caught:
            first.fix(waits, Change({"ttl": 30}, {"ttl": 20}))
        return caught.value

    assert isinstance(outcome(), NotConverged)
    assert isinstance(outcome("db-3"), NotConverged)
    assert isinstance(outcome("db-1"), ConnectionLost)
