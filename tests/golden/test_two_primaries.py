"""HAProxy never sends writes to two nodes at once: a real HAProxy, with fake nodes on its loopback interface."""

import pytest
from tests.fakes.small_cluster import context
from tests.golden.fake_nodes import run_scenario

pytestmark = pytest.mark.docker


@pytest.mark.parametrize(
    "scenario",
    [
        "second_primary",
        "second_primary_and_reloads",
        "sudden_change_after_a_reload",
        "start_with_two_primaries",
        "start_as_a_removed_proxy",
    ],
)
def test_writes_reach_one_node_at_most(scenario: str) -> None:
    inventory = context("tls: off\n").inventory
    cluster = inventory.cluster.model_copy(update={"virtual_ip": "192.0.2.10"})
    run_scenario(inventory.model_copy(update={"cluster": cluster}), "two_primaries.py", scenario)
