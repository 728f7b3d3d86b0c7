"""5,000 clients, with the default limits."""

import pytest
from tests.lab.crowd import Account, undisturbed_crowd


@pytest.mark.layout("backup")
def test_5000_clients_survive_a_switchover(cluster):
    account = Account("keybuzz", "kb_app", cluster.credentials["POSTGRES_APP_PASS"])
    former_primary = cluster.leader()
    with undisturbed_crowd(cluster, [account], size=5000, interval=15):
        print(cluster.json("switchover"))
    assert cluster.leader() != former_primary
