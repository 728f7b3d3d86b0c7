"""Which reports of the other site count."""

import pytest

from kbpg.on_host.node.peer import Peer


@pytest.mark.parametrize(
    ("report", "counts"),
    [
        ({"identifier": "own"}, True),
        ({}, False),
        ({"overrides": 7}, True),
        ({"overrides": 6}, False),
        ({"overrides": 7, "standby": True}, False),
    ],
)
def test_another_system_identifier_counts_only_for_a_promotion_during_an_upgrade(report, counts):
    peer = Peer()
    source = {"identifier": "other", "epoch": 7, "standby": False, "leader": True}
    peer.poll(["db-1"], lambda host, timeout: source | report, "own")
    assert bool(peer.reports) == counts
    assert peer.epoch == (7 if counts else -1)
