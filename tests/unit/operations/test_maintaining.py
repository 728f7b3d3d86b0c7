"""The output before a failover, and after `pause` and `resume`."""

from dataclasses import replace

from tests.fakes.outage_hosts import REPLICA
from tests.fakes.small_cluster import context, looking
from tests.unit.operations.test_leaderless import loss_report, without_primary

from kbpg.cli.console import to_plain_text
from kbpg.cli.operating.operate import _format_maintenance_mode, format_wal_positions
from kbpg.cluster.outage.state import WalPosition
from kbpg.cluster.patroni_change import PatroniUnauthorized
from kbpg.operations import patroni_pause
from kbpg.services.patroni import NodeFact


def test_each_node_is_listed_with_its_position_and_its_problem() -> None:
    assert to_plain_text(format_wal_positions(without_primary().read())) == (
        "WAL positions\n"
        "  db-1: timeline 4, 0/1F4; the container patroni is stopped\n"
        "  db-2: timeline 4, 0/1F4\n"
        "  db-3: timeline 4, 0/190\n"
    )


def test_a_node_without_a_position_is_listed_with_the_reason() -> None:
    cluster = without_primary()
    cluster.disconnect("db-1")
    assert "  db-1: host is unreachable\n" in to_plain_text(format_wal_positions(cluster.read()))


def test_certain_data_loss_is_listed_before_possible_data_loss() -> None:
    cluster = without_primary()
    cluster.disconnect("db-1")
    cluster.set_positions({"db-2": WalPosition(4, 300, "7")})
    assert loss_report(cluster) == [
        "data loss: db-3 has 100 bytes of WAL that db-2 does not have",
        "possible data loss: commits that only db-1 has",
    ]


def test_no_data_loss_is_reported_and_resume_is_suggested() -> None:
    cluster = without_primary()
    cluster.set_status("db-3", paused=True)
    assert loss_report(cluster) == [
        "no data loss: no node has more WAL than db-2",
        "Patroni is in maintenance mode: after kbpg resume, a replica is promoted automatically",
    ]


def test_maintenance_mode_lists_confirming_and_unconfirmed_nodes() -> None:
    seen = patroni_pause.PauseObservation(True, False, ("db-1", "db-2"), {"db-3": "db-3: no answer"})
    assert to_plain_text(_format_maintenance_mode(seen)) == (
        "maintenance mode is already on, confirmed by db-1, db-2\n"
        "not confirmed by db-3: no answer\n"
        "automatic failover is disabled until you run kbpg resume\n"
    )
    assert (
        to_plain_text(_format_maintenance_mode(patroni_pause.PauseObservation(False, True, ("db-1",), {})))
        == "maintenance mode is off, confirmed by db-1\n"
    )


def test_resume_tries_the_next_node_if_one_rejects_it(monkeypatch):
    accepted = []

    def patch(runtime, host, body):
        if host == "db-1":
            raise PatroniUnauthorized(host, "HTTP 401")
        accepted.append(host)

    monkeypatch.setattr(patroni_pause, "patch_dynamic_config", patch)
    key = NodeFact(context().inventory.ports.patroni).key
    patroni_pause.resume(looking({}, context(), lambda _: {key: replace(REPLICA, paused=not accepted)}))
    assert accepted == ["db-2"]
