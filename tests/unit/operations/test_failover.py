"""Manual failover: the checks before the request, the request to the candidate's Patroni, and its outcome."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.patroni_server import Served, replica, served
from tests.fakes.small_cluster import DATABASES, context
from tests.unit.operations.test_leaderless import REPLICA, SEEN, raft

from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.engine.gather import make_cluster_runtime
from kbpg.operations import failover


@pytest.fixture(autouse=True)
def quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "read_consensus", lambda runtime: raft())


def runtime(hosts: dict[str, FakeHost]) -> Any:
    return make_cluster_runtime(context(), hosts, FakeHost("controller"))


def test_failover_with_data_loss_is_refused() -> None:
    scenario = Served({name: replica() for name in DATABASES})
    with served(scenario) as hosts, pytest.raises(Refused, match="db-3 is not the most advanced node"):
        failover.fail_over(runtime(hosts), replace(SEEN, host="db-3"), accept_loss=False)
    assert scenario.asked == []


def test_existing_primary_refuses_failover_even_with_accept_loss() -> None:
    scenario = Served({name: replica() for name in DATABASES})
    with served(scenario) as hosts, pytest.raises(Refused, match="db-1 is the primary"):
        failover.fail_over(runtime(hosts), replace(SEEN, writable=("db-1",)), accept_loss=True)
    assert scenario.asked == []


def test_primary_elected_since_the_first_check_is_not_replaced() -> None:
    scenario = Served({name: replica() for name in DATABASES})
    scenario.nodes["db-3"].update(role="primary")
    with served(scenario) as hosts, pytest.raises(Refused, match="cannot fail over: db-3 is the primary"):
        failover.fail_over(runtime(hosts), SEEN, accept_loss=True)
    assert scenario.asked == []


def test_quorum_lost_since_the_first_check_refuses_the_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "read_consensus", lambda runtime: raft(quorum=False))
    scenario = Served({name: replica() for name in DATABASES})
    with served(scenario) as hosts, pytest.raises(Refused, match="Raft has no quorum"):
        failover.fail_over(runtime(hosts), SEEN, accept_loss=False)
    assert scenario.asked == []


def test_rejection_by_patroni_is_reported() -> None:
    scenario = Served({name: replica() for name in DATABASES}, act=lambda *asked: 412)
    with served(scenario) as hosts, pytest.raises(HostError, match="rejected the failover with HTTP 412"):
        failover.fail_over(runtime(hosts), SEEN, accept_loss=False)
    assert scenario.asked == [("db-2", "POST", "/failover", {"candidate": "db-2"})]


def test_candidate_is_the_member_name_if_it_differs_from_the_host_name() -> None:
    """Patroni knows a renamed host by its former name until it is restarted."""
    scenario = Served({name: replica() for name in DATABASES}, act=lambda *asked: 412)
    scenario.nodes["db-2"]["patroni"]["name"] = "old-db-2"
    seen = replace(SEEN, nodes={**SEEN.nodes, "db-2": replace(REPLICA, name="old-db-2")})
    with served(scenario) as hosts, pytest.raises(HostError, match="db-2: Patroni rejected the failover"):
        failover.fail_over(runtime(hosts), seen, accept_loss=False)
    assert scenario.asked == [("db-2", "POST", "/failover", {"candidate": "old-db-2"})]


def test_promotion_of_another_node_is_an_error() -> None:
    scenario = Served({name: replica() for name in DATABASES})

    def act(host: str, method: str, path: str, body: Any) -> int:
        scenario.nodes["db-3"].update(role="primary")
        return 503

    scenario.act = act
    with (
        served(scenario) as hosts,
        pytest.raises(NotConverged, match="db-3 became the primary instead of db-2"),
    ):
        failover.fail_over(runtime(hosts), SEEN, accept_loss=False)


@pytest.mark.usefixtures("clock")
def test_promotion_timeout_includes_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "PROMOTION_TIMEOUT", 0.3)
    scenario = Served({name: replica() for name in DATABASES}, act=lambda *asked: 503)
    with served(scenario) as hosts:
        hosts["db-2"].programs["docker"] = lambda host, argv, stdin: failover_log()
        with pytest.raises(
            NotConverged,
            match=r"timed out after 0\.3 s without progress, waiting for db-2 to become the primary",
        ) as caught:
            failover.fail_over(runtime(hosts), SEEN, accept_loss=False)
    assert "  FATAL: no WAL" in caught.value.detail


def failover_log() -> Any:
    from kbpg.engine.transport.host import Output

    return Output(0, "", "FATAL: no WAL\n")
