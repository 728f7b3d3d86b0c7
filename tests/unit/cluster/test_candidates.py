"""Which replicas are eligible for a switchover, and why the others are not."""

from collections.abc import Mapping
from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.fakes.clock import Clock
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, PROXIES, context, runtime

from kbpg.cluster import replicas as module
from kbpg.cluster import switchover
from kbpg.cluster.replicas import (
    SERVERS,
    await_replicas_eligible,
    can_leave_choice_to_patroni,
    candidate_timeout,
    choose_switchover_candidate,
    find_primary,
    list_switchover_candidates,
)
from kbpg.common.errors import Refused, UsageError
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output
from kbpg.services.patroni import NodeFact, NodeStatus
from kbpg.services.sql_facts import RowsFact

CONTEXT = context()
NODE = NodeFact(8008)
REPLICAS = RowsFact(CONTEXT.superuser_login(), "replicas", module._REPLICAS, live=True)
REPLICA = NodeStatus("running", "replica", 1, "4.1.5", "7", False, False, True, ())
LIMIT = 16 << 20

Row = tuple[str, str, str, int | None]


def there(
    *rows: Row,
    silent: str = "",
    servers: Mapping[str, object] | None = None,
    replay: tuple[str, str, int, int] | None = None,
) -> Runtime:
    """Return a cluster whose primary, db-1, reports these replicas."""
    answers: dict[str, Mapping[str, object]] = {
        name: {NODE.key: NotKnown("no answer") if name == silent else REPLICA} for name in DATABASES
    }
    answers["db-1"] = {NODE.key: replace(REPLICA, role="primary"), REPLICAS.key: rows}
    if replay:
        fact = RowsFact(CONTEXT.superuser_login(), "replay", module._REPLAY, live=True)
        answers["db-2"] = {**answers["db-2"], fact.key: (replay,)}
    answers |= {name: {SERVERS.key: found} for name, found in (servers or {}).items()}
    return runtime("cluster", {n: FakeHost(n) for n in (*DATABASES, *PROXIES)}, answers)


def well(name: str, lag: int | None = 0, *, state: str = "streaming", sync: str = "quorum") -> Row:
    return name, state, sync, lag


@pytest.fixture(autouse=True)
def _hasty(monkeypatch: pytest.MonkeyPatch, clock: Clock) -> None:
    monkeypatch.setattr(module, "candidate_timeout", lambda _: 0.0)


def test_replica_with_the_least_lag_is_chosen() -> None:
    scenario = there(well("db-2", 900), well("db-3", 30))
    assert [each.name for each in list_switchover_candidates(scenario, "db-1")] == ["db-3", "db-2"]
    assert choose_switchover_candidate(scenario, "db-1").name == "db-3"
    assert choose_switchover_candidate(scenario, "db-1", "db-2").name == "db-2"
    assert can_leave_choice_to_patroni(scenario, "db-1")
    assert not can_leave_choice_to_patroni(there(well("db-2")), "db-1")


@pytest.mark.parametrize(
    ("row", "why"),
    [
        (well("db-2", state="catchup"), "it is not streaming from the primary"),
        (well("db-2", sync="async"), "it is not a synchronous standby, so it may lack acknowledged commits"),
        (well("db-2", None), "its replication lag is unknown"),
        (
            well("db-2", LIMIT + 1),
            f"its replication lag of {LIMIT + 1} bytes exceeds the limit of {LIMIT} (haproxy.replica_max_lag)",
        ),
        (None, "it is not streaming from the primary"),
    ],
)
def test_ineligible_replica_is_refused_with_the_reason(row: Row | None, why: str) -> None:
    scenario = there(*((row,) if row else ()), well("db-3"))
    with pytest.raises(Refused) as caught:
        choose_switchover_candidate(scenario, "db-1", "db-2")
    assert caught.value.message == f"db-2 cannot take over from db-1: {why}"
    assert choose_switchover_candidate(scenario, "db-1").name == "db-3"


IDLE, MB = ("Activity", "RecoveryWalStream"), 1 << 20


@pytest.mark.parametrize(
    ("replay", "why"),
    [
        ((*IDLE, 0, 0), ""),
        (("IO", "DataFileRead", MB, 0), ""),
        ((*IDLE, 50 * MB, MB), ""),
        (
            (*IDLE, 500 * MB, MB),
            f"it still has {500 * MB} bytes of WAL to replay: clients would wait too long",
        ),
        (
            ("IPC", "RecoveryPause", 9 * MB, 0),
            f"it still has {9 * MB} bytes of WAL to replay: WAL replay is paused",
        ),
        (
            ("Timeout", "RecoveryApplyDelay", 9 * MB, 0),
            f"it still has {9 * MB} bytes of WAL to replay: recovery_min_apply_delay delays its replay",
        ),
        (("IPC", "RecoveryConflictSnapshot", 99, 0), "a query on it is blocking WAL replay"),
        (("BufferPin", "BufferPin", 99, 0), "a query on it is blocking WAL replay"),
        (("Buffer", "BufferCleanup", 99, 0), "a query on it is blocking WAL replay"),
        (("Lock", "relation", 99, 0), "a query on it is blocking WAL replay"),
    ],
)
def test_replica_with_delayed_replay_is_ineligible(replay: tuple[str, str, int, int], why: str) -> None:
    """Patroni would promote it, and clients would wait until it has finished replaying."""
    scenario = there(well("db-2"), well("db-3"), replay=replay)
    if not why:
        assert choose_switchover_candidate(scenario, "db-1", "db-2").name == "db-2"
        return
    with pytest.raises(Refused, match=f"db-2 cannot take over from db-1: {why}"):
        choose_switchover_candidate(scenario, "db-1", "db-2")
    assert choose_switchover_candidate(scenario, "db-1").name == "db-3"


def test_replica_with_unresponsive_patroni_is_refused() -> None:
    with pytest.raises(Refused, match="db-2 cannot take over from db-1: its Patroni is not responding"):
        choose_switchover_candidate(there(well("db-2"), well("db-3"), silent="db-2"), "db-1", "db-2")


def test_error_lists_every_reason_if_no_replica_is_eligible() -> None:
    with pytest.raises(Refused, match="no replica can take over from db-1") as caught:
        choose_switchover_candidate(there(well("db-3", LIMIT * 2)), "db-1")
    assert caught.value.detail == (
        f"db-3: streaming, quorum, lag {LIMIT * 2} bytes: its replication lag of {LIMIT * 2} bytes "
        f"exceeds the limit of {LIMIT} (haproxy.replica_max_lag)",
        "db-2: no connection: it is not streaming from the primary",
    )


def test_asynchronous_replica_is_eligible_within_the_lag_limit() -> None:
    off = CONTEXT.inventory.cluster.model_copy(update={"synchronous": "off"})
    inventory = CONTEXT.inventory.model_copy(update={"cluster": off})

    def asynchronous(lag: int) -> Runtime:
        return replace(there(well("db-2", lag, sync="async")), context=replace(CONTEXT, inventory=inventory))

    limit = inventory.timers.maximum_lag_on_failover
    assert choose_switchover_candidate(asynchronous(limit), "db-1").name == "db-2"
    with pytest.raises(Refused) as caught:
        choose_switchover_candidate(asynchronous(limit + 1), "db-1")
    assert f"exceeds the limit of {limit} (timers.maximum_lag_on_failover)" in caught.value.detail[0]


@pytest.mark.parametrize(
    ("to", "why"),
    [("db-1", "db-1 is already the primary"), ("px-1", "px-1 is not a db host"), ("x", "x is not a db host")],
)
def test_invalid_switchover_target_is_a_usage_error(to: str, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        choose_switchover_candidate(there(well("db-2"), well("db-3")), "db-1", to)


@pytest.mark.parametrize(
    "course",
    [
        [well("db-2", LIMIT * 9), well("db-2", LIMIT * 2)],
        # a former primary that is rejoining
        [
            None,
            well("db-2", state="startup", sync="async"),
            well("db-2", None, sync="async"),
            well("db-2", sync="async"),
        ],
    ],
    ids=["lags", "comes back"],
)
@pytest.mark.parametrize("to", ["db-2", ""])
def test_temporarily_ineligible_candidate_is_waited_for(
    course: list[Row | None], to: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    views = [(row,) if row else () for row in course]
    scenario, looked = looks(monkeypatch, *views, (well("db-2", 5),))
    found = choose_switchover_candidate(scenario, "db-1", to)
    assert (found.name, found.lag) == ("db-2", 5)
    assert len(looked) == len(course) + 1


def test_wait_for_a_candidate_is_logged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    late = well("db-2", sync="async")
    scenario, _ = looks(monkeypatch, (late,), (late,), (well("db-2"),))
    said: list[str] = []
    choose_switchover_candidate(replace(scenario, report=said.append), "db-1", "db-2")
    assert said == [f"waiting for db-2: streaming, async, lag 0 bytes: {module.NOT_SYNCHRONOUS}"]


@pytest.mark.parametrize("lasting", ["silent", "3.3.11"])
def test_permanently_ineligible_candidate_is_refused_at_once(
    lasting: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not respond, or another node is the named synchronous standby, as with Patroni before 4.0."""
    scenario, looked = looks(monkeypatch, (well("db-2", sync="async"), well("db-3", sync="sync")))
    if lasting == "silent":
        scenario.facts._knowledge.put("db-2", {NODE.key: NotKnown("no answer")})
    else:
        scenario = replace(scenario, context=context('versions: {patroni: "3.3.11"}\n'))
    with pytest.raises(Refused):
        choose_switchover_candidate(scenario, "db-1", "db-2")
    assert len(looked) == 1


def test_candidate_timeout_depends_on_loop_wait() -> None:
    assert candidate_timeout(context()) == module.REJOIN_SECONDS + module.CYCLES_UNTIL_SYNCHRONOUS * 2
    assert candidate_timeout(context("failover: tolerant\n")) > 30


# --- the proxies' server lists --------------------------------------------------------------------------

ALL = frozenset(f"192.0.2.{number}" for number in (1, 2, 3))


@pytest.mark.parametrize(
    ("px_1", "px_2", "who"),
    [
        (ALL, ALL - {"192.0.2.2"}, "px-2"),
        (ALL - {"192.0.2.2"}, NotKnown("could not read HAProxy's server states"), "px-1"),
        (ALL - {"192.0.2.2"}, ALL - {"192.0.2.2"}, "px-1 and px-2"),
    ],
)
def test_replica_unknown_to_a_proxy_is_ineligible(px_1: object, px_2: object, who: str) -> None:
    """It was just added or has a new address. HAProxy learns of it in step 03."""
    scenario = there(well("db-2"), well("db-3", 900), servers={"px-1": px_1, "px-2": px_2})
    assert choose_switchover_candidate(scenario, "db-1").name == "db-3"
    assert not can_leave_choice_to_patroni(scenario, "db-1")
    with pytest.raises(Refused, match=f"HAProxy on {who} does not have its address yet"):
        choose_switchover_candidate(scenario, "db-1", "db-2")


def test_up_to_date_or_unresponsive_proxies_exclude_no_replica() -> None:
    servers: dict[str, object] = {"px-1": ALL, "px-2": NotKnown("could not read HAProxy's server states")}
    scenario = there(well("db-2"), well("db-3"), servers=servers)
    assert can_leave_choice_to_patroni(scenario, "db-1")


STATE = (
    "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state\n"
    "3 primary 1 db-1 192.0.2.1 2 0\n3 primary 2 db-2 192.0.2.2 0 0\n\n"
)


def test_haproxy_server_addresses_are_parsed() -> None:
    assert SERVERS.parse(Output(0, STATE)) == {"192.0.2.1", "192.0.2.2"}


@pytest.mark.parametrize(
    "output",
    [
        Output(1, "", "Error: No such container: haproxy"),
        Output(0, "Can't find backend.\n\n"),
        Output(0, ""),
        Output(0, STATE[: STATE.index("3 primary")]),
        Output(1, STATE),
    ],
)
def test_invalid_haproxy_output_raises_not_known(output: Output) -> None:
    with pytest.raises(NotKnown, match="HAProxy"):
        SERVERS.parse(output)


# --- candidates that become eligible soon ----------------------------------------------------------------


def looks(monkeypatch: pytest.MonkeyPatch, *views: tuple[Row, ...]) -> tuple[Runtime, list[int]]:
    """Return a cluster that shows each view in turn, repeating the last, and the number of polls."""
    monkeypatch.setattr(module, "candidate_timeout", lambda _: 30.0)
    scenario, looked = there(*views[0]), list[int]()

    def look(wanted: object) -> None:
        looked.append(1)
        rows = views[min(len(looked), len(views)) - 1]
        scenario.facts._knowledge.put("db-1", {REPLICAS.key: rows})

    return replace(scenario, refresh=look), looked


def test_replica_that_is_not_synchronous_yet_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    early, late = well("db-3", sync="async"), well("db-3")
    scenario, looked = looks(monkeypatch, (well("db-2"), early), (well("db-2"), early), (well("db-2"), late))
    await_replicas_eligible(scenario, "db-1")
    assert len(looked) == 3
    assert can_leave_choice_to_patroni(scenario, "db-1")


def test_lagging_replica_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    scenario, looked = looks(
        monkeypatch, (well("db-2"), well("db-3", 2 * LIMIT)), (well("db-2"), well("db-3"))
    )
    await_replicas_eligible(scenario, "db-1")
    assert len(looked) == 2


@pytest.mark.parametrize(
    "rows",
    [
        (well("db-2"), well("db-3")),
        (well("db-2"),),
        (well("db-2"), well("db-3", state="startup", sync="async")),
    ],
    ids=["all fit", "away", "not streaming"],
)
def test_no_wait_without_a_temporarily_ineligible_replica(
    rows: tuple[Row, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    scenario, looked = looks(monkeypatch, rows)
    await_replicas_eligible(scenario, "db-1")
    assert len(looked) == 1


def test_potential_standby_is_not_waited_for_before_patroni_4(monkeypatch: pytest.MonkeyPatch) -> None:
    """Patroni before 4.0 has one synchronous standby by name."""
    scenario, looked = looks(monkeypatch, (well("db-2", sync="sync"), well("db-3", sync="potential")))
    await_replicas_eligible(replace(scenario, context=context('versions: {patroni: "3.3.11"}\n')), "db-1")
    assert len(looked) == 1


def test_wait_for_a_synchronous_standby_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    scenario, looked = looks(monkeypatch, (well("db-2"), well("db-3", sync="async")))
    monkeypatch.setattr(module, "candidate_timeout", lambda _: 0.05)
    await_replicas_eligible(scenario, "db-1")
    assert len(looked) > 1
    assert not can_leave_choice_to_patroni(scenario, "db-1")


def test_find_primary_fails_without_a_primary() -> None:
    scenario = runtime(
        "cluster", {n: FakeHost(n) for n in DATABASES}, {n: {NODE.key: REPLICA} for n in DATABASES}
    )
    with pytest.raises(Refused, match="could not find the primary: there is no primary"):
        find_primary(scenario)


@pytest.mark.parametrize("to", ["", "db-2"])
def test_switchover_waits_for_a_long_replay_unless_it_is_paused(
    monkeypatch: pytest.MonkeyPatch, to: str
) -> None:
    await_current_candidate = Mock(
        side_effect=lambda *_: monkeypatch.setattr(module, "NEGLIGIBLE_BACKLOG", 500 * MB)
    )
    monkeypatch.setattr(switchover, "await_current_candidate", await_current_candidate)
    paused = there(well("db-2"), replay=("IPC", "RecoveryPause", 500 * MB, 0))
    with pytest.raises(Refused):
        switchover._await_candidate(paused, "db-1", to)

    replaying = there(well("db-2"), replay=(*IDLE, 500 * MB, MB))
    assert switchover._await_candidate(replaying, "db-1", to).name == "db-2"
    await_current_candidate.assert_called_once_with(replaying, ["db-2"])
