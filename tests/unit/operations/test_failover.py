"""Manual failover: the checks before the request, the request to the candidate's Patroni, and its outcome."""

from typing import Any

import pytest
from tests.fakes.clock import Clock
from tests.fakes.outage_hosts import OutageHosts
from tests.fakes.patroni_server import Served, served
from tests.unit.operations.test_leaderless import without_primary

from kbpg.cluster.outage.permit import Promote
from kbpg.cluster.outage.refusals import require_permit
from kbpg.cluster.outage.state import Outage
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.engine.transport.host import Output
from kbpg.operations import failover


@pytest.fixture
def cluster() -> OutageHosts:
    return without_primary()


def fail_over(runtime, earlier: Outage, host: str, *, accept_loss: bool) -> int:
    permit = require_permit(earlier, Promote(host), runtime.context.db_names if accept_loss else ())
    return failover.fail_over(runtime, earlier, Promote(host), permit)


def assert_refused(
    cluster: OutageHosts, earlier: Outage, message: str, host: str = "db-2", *, accept_loss: bool = False
) -> None:
    patroni = Served({})
    with served(patroni) as hosts, pytest.raises(Refused, match=message):
        fail_over(cluster.runtime(hosts), earlier, host, accept_loss=accept_loss)
    assert patroni.asked == []


def promote(cluster: OutageHosts, patroni: Served) -> int:
    with served(patroni) as hosts:
        hosts["db-2"].programs["docker"] = lambda host, argv, stdin: Output(0, "", "FATAL: no WAL\n")
        return fail_over(cluster.runtime(hosts), cluster.read(), "db-2", accept_loss=False)


def test_failover_with_data_loss_is_refused(cluster: OutageHosts) -> None:
    assert_refused(cluster, cluster.read(), "db-3 is not the most advanced node", "db-3")


def test_existing_primary_refuses_failover_even_with_accept_loss(cluster: OutageHosts) -> None:
    earlier = without_primary()
    earlier.accept_writes("db-1")
    assert_refused(cluster, earlier.read(), "db-1 is the primary", accept_loss=True)


def test_primary_elected_since_the_first_check_is_not_replaced(cluster: OutageHosts) -> None:
    earlier = cluster.read()
    cluster.set_status("db-3", role="primary")
    assert_refused(cluster, earlier, "cannot fail over: db-3 is the primary", accept_loss=True)


def test_quorum_lost_since_the_first_check_refuses_the_failover(cluster: OutageHosts) -> None:
    earlier = cluster.read()
    cluster.lose_quorum()
    assert_refused(cluster, earlier, "Raft has no quorum")


def test_sync_key_changed_since_the_first_check_needs_consent(cluster: OutageHosts) -> None:
    cluster.disconnect("db-1")
    cluster.report_sync("db-1 db-2 db-3", 1, "db-2", "db-3")
    earlier = cluster.read()
    cluster.report_sync("db-1", 0, "db-2", "db-3")
    assert_refused(cluster, earlier, "db-1 may have commits that db-2 lacks")


def test_consent_covers_only_the_nodes_that_were_shown(cluster: OutageHosts) -> None:
    cluster.disconnect("db-1")
    earlier = cluster.read()
    cluster.disconnect("db-3")
    assert_refused(cluster, earlier, "fail over: db-3 may have commits that db-2 lacks", accept_loss=True)


@pytest.mark.parametrize("has_living_holder", [False, True])
def test_only_the_lock_of_a_lost_primary_is_awaited(
    cluster: OutageHosts, clock: Clock, monkeypatch: pytest.MonkeyPatch, has_living_holder: bool
) -> None:
    monkeypatch.setattr(failover, "read_wal_positions", lambda _: cluster.positions)
    cluster.set_status("db-2", sees_leader_lock=True, receiving=has_living_holder)
    assert failover.read_failover_state(cluster.runtime()).is_locked
    timers = cluster.context.inventory.timers
    assert clock.now == pytest.approx(0 if has_living_holder else timers.ttl + timers.loop_wait, abs=1)


def test_rejection_by_patroni_is_reported(cluster: OutageHosts) -> None:
    patroni = Served({}, act=lambda *asked: 412)
    with pytest.raises(HostError, match="rejected the failover with HTTP 412"):
        promote(cluster, patroni)
    assert patroni.asked == [("db-2", "POST", "/failover", {"candidate": "db-2"})]


def test_candidate_is_the_member_name_if_it_differs_from_the_host_name(cluster: OutageHosts) -> None:
    """Patroni knows a renamed host by its former name until it is restarted."""
    patroni = Served({}, act=lambda *asked: 412)
    cluster.set_status("db-2", name="old-db-2")
    with pytest.raises(HostError, match="db-2: Patroni rejected the failover"):
        promote(cluster, patroni)
    assert patroni.asked == [("db-2", "POST", "/failover", {"candidate": "old-db-2"})]


def test_promotion_of_another_node_is_an_error(cluster: OutageHosts) -> None:
    def act(host: str, method: str, path: str, body: Any) -> int:
        cluster.set_status("db-3", role="primary")
        return 503

    with pytest.raises(NotConverged, match="db-3 became the primary instead of db-2"):
        promote(cluster, Served({}, act=act))


@pytest.mark.usefixtures("clock")
def test_promotion_timeout_includes_the_log(cluster: OutageHosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "PROMOTION_TIMEOUT", 0.3)
    message = r"timed out after 0\.3 s without progress, waiting for db-2 to become the primary"
    with pytest.raises(NotConverged, match=message) as caught:
        promote(cluster, Served({}, act=lambda *asked: 503))
    assert "  FATAL: no WAL" in caught.value.detail
