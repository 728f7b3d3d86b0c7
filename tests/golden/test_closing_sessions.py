"""HAProxy closes a node's sessions when it has lost its role, and not when it is slow or lags."""

import pytest
from tests.fakes.small_cluster import context
from tests.golden.fake_nodes import run_scenario

pytestmark = pytest.mark.docker


@pytest.mark.parametrize(
    "scenario",
    [
        "slow_primary",
        "slow_primary_is_replaced",
        "primary_loses_its_lock",
        "slow_or_stale_replica",
        "slow_or_stale_replica_after_a_reload",
        "promoted_replica",
        "unreachable_replica",
        "checks_reuse_their_connections",
    ],
)
def test_sessions_end_only_with_their_nodes_role(scenario):
    run_scenario(context("tls: off\nfailover: instant\n").inventory, "closing.py", scenario)


def test_pgbouncer_is_not_sent_to_another_proxy_while_the_nodes_restart():
    inventory = context("tls: off\n").inventory
    run_scenario(inventory, "closing.py", "pgbouncer_stays_while_the_nodes_refuse_connections")


def test_pgbouncer_uses_the_replicas_in_turn_and_another_client_stays_on_one():
    run_scenario(context("tls: off\n").inventory, "closing.py", "only_pgbouncer_alternates_between_replicas")
