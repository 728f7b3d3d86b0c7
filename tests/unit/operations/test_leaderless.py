"""When a manual failover is allowed, and which data it loses."""

import pytest
from tests.fakes.outage_hosts import EMPTY, UNMOUNTED, OutageHosts
from tests.unit.inventory.test_node_roles import REPLICA, THREE, context_of, inventory

from kbpg.cli.console import to_plain_text
from kbpg.cli.operating.operate import describe_certain_loss, format_data_loss
from kbpg.cluster.outage.permit import Promote
from kbpg.cluster.outage.reader import UNREACHABLE
from kbpg.cluster.outage.refusals import require_permit
from kbpg.cluster.outage.state import WalPosition
from kbpg.common.errors import Refused
from kbpg.common.wal import Fork, History
from kbpg.services.patroni import ProbeReport
from kbpg.steps.resources.wal_position import NO_DATA


def without_primary() -> OutageHosts:
    """The former primary db-1 is stopped, but its data directory is readable. db-3 is behind."""
    cluster = OutageHosts()
    cluster.stop_patroni("db-1")
    cluster.set_positions({"db-3": WalPosition(4, 400, "7")})
    return cluster


@pytest.fixture
def cluster() -> OutageHosts:
    return without_primary()


def refusal(cluster: OutageHosts, host: str = "db-2", *, accept_loss: bool = False) -> Refused | None:
    try:
        require_permit(cluster.read(), Promote(host), cluster.context.db_names if accept_loss else ())
    except Refused as error:
        return error
    return None


def refused(cluster: OutageHosts, host: str = "db-2") -> tuple[str, str]:
    """Return the message and the hint of a refusal that no consent overrides."""
    error = refusal(cluster, host, accept_loss=True)
    assert error is not None
    return error.message, error.hint or ""


def certain_loss(cluster: OutageHosts, host: str = "db-2") -> list[str]:
    outage = cluster.read()
    return describe_certain_loss(outage, outage.node(host))


def loss_report(cluster: OutageHosts, host: str = "db-2") -> list[str]:
    outage = cluster.read()
    return to_plain_text(
        format_data_loss(outage, require_permit(outage, Promote(host), cluster.context.db_names))
    ).splitlines()


def test_most_advanced_replica_can_be_promoted_without_data_loss(cluster: OutageHosts) -> None:
    assert refusal(cluster) is None
    assert loss_report(cluster) == ["no data loss: no node has more WAL than db-2"]


def test_refused_while_a_primary_exists(cluster: OutageHosts) -> None:
    cluster.set_status("db-3", role="primary")
    assert refused(cluster) == ("cannot fail over: db-3 is the primary", "kbpg switchover --to db-2")
    assert refused(cluster, "db-3") == ("cannot fail over: db-3 is the primary", "kbpg status")


def test_a_stalled_primary_is_to_be_fenced(cluster: OutageHosts) -> None:
    cluster.set_status("db-3", role="primary", progress=ProbeReport(stall="disk"))
    assert refused(cluster)[1] == "it is stalled: use kbpg failover fence"


def test_refused_while_any_postgresql_accepts_writes(cluster: OutageHosts) -> None:
    cluster.accept_writes("db-1")
    message, hint = refused(cluster)
    assert message == "cannot fail over: db-1 is the primary"
    assert "stop its patroni container first" in hint


def test_refused_while_a_replica_streams_from_an_unreachable_primary(cluster: OutageHosts) -> None:
    cluster.disconnect("db-1")
    cluster.stream("db-3", "192.0.2.1")
    assert refused(cluster)[0] == "cannot fail over: db-3 is streaming from a primary that kbpg cannot reach"


@pytest.mark.parametrize("sender", ["192.0.2.1", "198.51.100.1", None], ids=["db-1", "unlisted", "unknown"])
def test_refused_while_a_replica_streams_although_all_hosts_are_reachable(sender: str | None) -> None:
    """Docker on db-1 responds. Its Patroni does not, and its PostgreSQL rejects kbpg's login."""
    cluster = OutageHosts()
    cluster.hang_patroni("db-1")
    cluster.stream("db-3", sender)
    assert "db-3 is streaming from" in refused(cluster)[0]


def test_lost_quorum_suggests_a_raft_rebuild(cluster: OutageHosts) -> None:
    cluster.disconnect("db-1")
    cluster.lose_quorum()
    message, hint = refused(cluster)
    assert "no quorum" in message
    assert "kbpg consensus rebuild" in hint


def test_a_stopped_candidate_is_refused(cluster: OutageHosts) -> None:
    assert refused(cluster, "db-1") == (
        "cannot fail over to db-1: the container patroni is stopped",
        "kbpg apply-all --host db-1",
    )


def test_a_candidate_whose_postgresql_is_not_running_is_refused(cluster: OutageHosts) -> None:
    cluster.set_status("db-2", state="start failed")
    assert refused(cluster)[0] == "cannot fail over to db-2: its PostgreSQL is `start failed`"


@pytest.mark.parametrize(
    ("positions", "reason"),
    [
        ({"db-2": "no pg_control"}, "no pg_control"),
        ({"db-2": UNMOUNTED}, UNMOUNTED.reason),
        ({"db-2": UNREACHABLE}, UNREACHABLE),
    ],
)
def test_a_candidate_without_usable_data_is_refused(cluster: OutageHosts, positions, reason: str) -> None:
    cluster.set_positions(positions)
    assert refused(cluster)[0] == f"cannot fail over to db-2: {reason}"


def test_hint_suggests_a_better_responding_candidate(cluster: OutageHosts) -> None:
    cluster.set_container("db-1", "patroni", "running")
    assert refused(cluster, "db-1") == (
        "cannot fail over to db-1: Patroni is not responding",
        "kbpg failover --to db-2 --yes",
    )


def test_data_loss_is_reported_in_bytes_or_by_timeline(cluster: OutageHosts) -> None:
    assert certain_loss(cluster, "db-3") == [
        "db-1 has 100 bytes of WAL that db-3 does not have",
        "db-2 has 100 bytes of WAL that db-3 does not have",
    ]
    cluster.set_positions({"db-1": WalPosition(5, 1, "7")})
    (line,) = certain_loss(cluster)
    assert "db-1 is on timeline 5" in line


def test_a_candidate_that_is_behind_gets_the_safe_way_first(cluster: OutageHosts) -> None:
    hint = refusal(cluster, "db-3").hint
    assert hint.startswith("kbpg failover --to db-2 --yes; as a last resort")
    assert hint.endswith("kbpg failover --to db-3 --accept-loss")
    cluster.set_positions({"db-1": WalPosition(4, 501, "7")})
    assert refusal(cluster).hint.startswith("kbpg apply-all --host db-1; as a last resort")


def test_a_better_candidate_is_not_called_safe_if_it_needs_consent_too(cluster: OutageHosts) -> None:
    cluster.disconnect("db-1")
    assert refusal(cluster, "db-2") is not None
    hint = refusal(cluster, "db-3").hint
    assert "--to db-2 --yes" not in hint
    assert "bring db-1 back" in hint


def fork_at(cluster: OutageHosts, lsn: int) -> None:
    """db-1 is still on timeline 3, at 300. The others have left it at `lsn`."""
    later = WalPosition(4, 250 if lsn < 250 else 500, "7", history=History(4, (Fork(3, lsn),)))
    cluster.set_positions({"db-1": WalPosition(3, 300, "7"), "db-2": later, "db-3": later})


def test_an_older_timeline_that_ends_at_the_fork_is_not_data_loss(cluster: OutageHosts) -> None:
    fork_at(cluster, 300)
    assert refusal(cluster) is None
    assert loss_report(cluster) == ["no data loss: no node has more WAL than db-2"]


@pytest.mark.parametrize("lsn", [200, 299], ids=["the later timeline has a lower LSN", "a higher one"])
def test_an_older_timeline_that_ran_past_the_fork_needs_consent_or_the_sync_key(cluster, lsn) -> None:
    fork_at(cluster, lsn)
    assert refusal(cluster).message == "cannot fail over: db-1 may have commits that db-2 lacks"
    assert loss_report(cluster) == ["possible data loss: commits that only db-1 has"]
    cluster.report_sync("db-1", 0, "db-2", "db-3")
    assert refusal(cluster) is not None
    cluster.report_sync("db-2 db-3", 0, "db-2", "db-3")
    assert loss_report(cluster) == [
        "no data loss: Patroni's /sync key shows that db-2 has every synchronous commit"
    ]


def test_two_timelines_with_the_same_number_have_diverged(cluster: OutageHosts) -> None:
    fork_at(cluster, 300)
    cluster.set_positions({"db-3": WalPosition(4, 400, "7", history=History(4, (Fork(3, 280),)))})
    assert refusal(cluster).message == "cannot fail over: db-3 may have commits that db-2 lacks"


@pytest.mark.parametrize(
    ("members", "quorum", "is_safe"),
    [
        ("db-1 db-2 db-3", 1, True),
        ("db-1 db-2", 0, True),
        ("db-1 db-3", 0, True),
        ("db-1", 0, False),
        ("db-1 db-2", 1, False),
    ],
)
def test_an_unreachable_node_needs_consent_unless_the_sync_key_rules_out_a_loss(
    cluster: OutageHosts, members: str, quorum: int, is_safe: bool
) -> None:
    cluster.disconnect("db-1")
    cluster.report_sync(members, quorum, "db-2", "db-3")
    assert (refusal(cluster) is None) is is_safe
    assert loss_report(cluster) == [
        "no data loss: Patroni's /sync key shows that db-2 has every synchronous commit"
        if is_safe
        else "possible data loss: commits that only db-1 has"
    ]


def test_two_unreachable_nodes_get_no_reassurance(cluster: OutageHosts) -> None:
    cluster.disconnect("db-1", "db-3")
    cluster.report_sync("db-1 db-2 db-3", 1, "db-2")
    assert loss_report(cluster) == [
        f"possible data loss: commits that only {name} has" for name in ("db-1", "db-3")
    ]


def test_a_node_that_never_had_data_is_ignored(cluster: OutageHosts) -> None:
    cluster.set_positions({"db-1": NO_DATA})
    assert refusal(cluster) is None
    assert loss_report(cluster) == ["no data loss: no node has more WAL than db-2"]


@pytest.mark.parametrize(
    "others",
    [
        {"db-1": UNREACHABLE},
        {"db-1": UNREACHABLE, "db-3": UNREACHABLE},
        {"db-1": "could not read its WAL position"},
        {"db-1": EMPTY},
        {"db-1": UNMOUNTED, "db-3": UNMOUNTED},
        {"db-1": WalPosition(4, 501, "7")},
    ],
)
def test_without_a_sync_key_every_position_must_be_known(cluster: OutageHosts, others) -> None:
    cluster.set_positions(others)
    assert "no data loss" not in str(loss_report(cluster))
    assert refusal(cluster).hint.endswith("kbpg failover --to db-2 --accept-loss")
    assert refusal(cluster, accept_loss=True) is None


def test_an_empty_replica_only_host_needs_no_consent() -> None:
    cluster = OutageHosts(context_of(inventory(*THREE, REPLICA)))
    cluster.set_positions({"h4": EMPTY})
    assert refusal(cluster, "h2") is None


@pytest.mark.parametrize("candidate", ["db-2", "db-3"], ids=["most advanced of the rest", "behind"])
def test_the_refusal_has_the_mount_command(cluster: OutageHosts, candidate: str) -> None:
    cluster.set_positions({"db-1": UNMOUNTED})
    assert refusal(cluster, candidate).detail[-1] == f"  {cluster.read().node('db-1').mount_command}"


def test_the_data_of_two_clusters_is_refused(cluster: OutageHosts) -> None:
    cluster.set_positions({"db-3": WalPosition(9, 900, "8")})
    assert refused(cluster)[0] == "cannot fail over: the nodes have the data of different clusters"
