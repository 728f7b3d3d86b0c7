"""After an interrupted cutover, kbpg opens a cluster only if the other one cannot have accepted writes."""

from unittest.mock import Mock

import pytest
from tests.fakes.outage_hosts import EMPTY, OutageHosts
from tests.unit.inventory.test_node_roles import REPLICA, THREE, context_of, inventory

from kbpg.capabilities.migration.operations import cutover
from kbpg.capabilities.migration.services.state import CUTTING_OVER, RUNNING, Side, Upgrade
from kbpg.cluster.outage.reader import UNREACHABLE
from kbpg.common.errors import HostError, Refused
from kbpg.common.phases import RecordedProgress
from kbpg.engine.transport.host import Output
from kbpg.steps.resources.wal_position import WalPosition

OPEN, CLOSED, DOWN = True, False, None


class Clusters(RecordedProgress):
    """Stands for `Sides`. The runtime of a cluster is its major version."""

    server = None

    def __init__(self, old, new):
        self.open, self.routed = {16: old, 17: new}, None
        self.report = print
        sides = Side(16, None, None, ("db-1", "db-2")), Side(17, "pg17", None, ("db-3",))
        super().__init__(
            Upgrade("1", False, *sides, serving=16, phase=CUTTING_OVER), lambda state: state, print
        )

    def runtime(self, major):
        return major

    def call(self, major, request):
        if self.open[major] is DOWN:
            raise HostError("db", "is unreachable")
        self.open[major] |= request.command == "open_cluster"
        return self.open[major]


def settle(clusters, monkeypatch):
    monkeypatch.setattr(cutover, "await_primary", lambda runtime: "db")
    monkeypatch.setattr(cutover, "route_to", lambda sides, major, primary: setattr(clusters, "routed", major))
    cutover.settle(clusters)


@pytest.mark.parametrize(
    ("old", "new", "serving"),
    [(OPEN, CLOSED, 16), (OPEN, DOWN, 16), (CLOSED, CLOSED, 16), (CLOSED, OPEN, 17), (DOWN, OPEN, 17)],
)
def test_exactly_one_cluster_is_open_and_routed_to(old, new, serving, monkeypatch):
    clusters = Clusters(old, new)
    settle(clusters, monkeypatch)
    assert [major for major, is_open in clusters.open.items() if is_open] == [serving]
    assert (clusters.routed, clusters.state.serving, clusters.state.phase) == (serving, serving, RUNNING)


@pytest.mark.parametrize(
    ("old", "new", "error"), [(CLOSED, DOWN, Refused), (DOWN, DOWN, Refused), (DOWN, CLOSED, HostError)]
)
def test_nothing_is_opened_while_the_cluster_that_may_have_the_last_commits_is_down(
    old, new, error, monkeypatch
):
    clusters = Clusters(old, new)
    with pytest.raises(error):
        settle(clusters, monkeypatch)
    assert not any(clusters.open.values())
    assert (clusters.routed, clusters.state.phase) == (None, CUTTING_OVER)


def test_an_unresponsive_replica_does_not_keep_the_old_cluster_paused(monkeypatch):
    def wait_for(fact, name, seconds):
        if name == "db-2":
            raise HostError(name, "Patroni is not responding")

    sides, resumed = Mock(), []
    sides.serving.hosts = sides.serving.context.db_names = {name: Mock() for name in ("db-1", "db-2", "db-3")}
    sides.serving.wait_for, sides.state.lossy = wait_for, False
    sides.serving.context.topology.promotable = list(sides.serving.hosts)
    monkeypatch.setattr(cutover, "route_to", Mock())
    monkeypatch.setattr(cutover, "require_writes_through_proxies", Mock())
    monkeypatch.setattr(cutover.patroni_pause, "resume", resumed.append)
    cutover.resume_old_cluster(sides)
    assert resumed == [sides.serving]


def undo_in_place(monkeypatch, positions, primary=None):
    """Return the nodes that are promoted. h4 is replica-only."""
    cluster = OutageHosts(context_of(inventory(*THREE, REPLICA)))
    cluster.set_positions(positions)
    if primary:
        cluster.set_status(primary, role="primary")
    sides, promoted = Mock(serving=cluster.runtime()), []
    sides.state.lossy = True
    for name in ("route_to", "require_writes_through_proxies", "patroni_pause"):
        monkeypatch.setattr(cutover, name, Mock())
    monkeypatch.setattr(cutover, "read_wal_positions", lambda _: cluster.positions)
    monkeypatch.setattr(cutover, "request_promotion", lambda _, permit: promoted.append(permit.node))
    for host in sides.serving.hosts.values():
        host.programs["docker"] = lambda *_: Output(0, "")
    cutover.resume_old_cluster(sides)
    return promoted


@pytest.mark.parametrize(("primary", "promoted"), [(None, ["h2"]), ("h1", [])])
def test_an_undo_in_place_promotes_the_most_advanced_replica_unless_there_is_a_primary(
    primary, promoted, monkeypatch
):
    positions = {"h2": WalPosition(4, 600, "7"), "h4": WalPosition(4, 700, "7")}
    assert undo_in_place(monkeypatch, positions, primary) == promoted


@pytest.mark.parametrize("unknown", [UNREACHABLE, EMPTY])
def test_an_undo_in_place_promotes_no_replica_while_another_may_be_ahead(monkeypatch, unknown):
    with pytest.raises(Refused, match="h2 may have commits that h1 lacks"):
        undo_in_place(monkeypatch, {"h2": unknown})
