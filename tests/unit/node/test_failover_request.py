"""A requested switchover or failover on the nodes. tests/patroni/test_promotions.py has real ones."""

import socket
from unittest.mock import Mock

import pytest

from kbpg.on_host.node import failover_request as module


@pytest.fixture
def node():
    """The named candidate of a switchover, which has all WAL."""
    found = Mock(in_standby_cluster=False, is_paused=False)
    found.name = "b"
    found.store = Mock(failover_candidate="b", is_empty=False, published_lsn=100)
    found.postgres.is_primary.return_value = False
    found.postgres.query.return_value = [(100, 50)]
    return found


@pytest.fixture
def requests(node):
    return module.FailoverRequests(node)


@pytest.fixture
def connection():
    served, sender = socket.socketpair()
    with served, sender:
        yield Mock(served=served, sender=sender)


def was_cancelled(node):
    return node.store.delete_failover_request.called


def test_a_candidate_with_all_wal_takes_the_lock(node, requests):
    assert requests.may_take_lock(lambda: True)
    assert not requests.may_take_lock(lambda: False)
    assert not was_cancelled(node)


def test_a_candidate_without_the_shutdown_checkpoint_cancels_the_request(node, requests, connection):
    node.store.published_lsn = 101
    with requests.serving(connection.served):  # a switchover is no consent
        assert not requests.may_take_lock(pytest.fail)
    assert was_cancelled(node)


def test_a_candidate_waits_for_the_other_nodes_but_not_forever(node, requests, monkeypatch):
    monkeypatch.setattr(module, "time", Mock(monotonic=Mock(return_value=1)))
    node.wins_wal_comparison.return_value = False
    assert not requests.may_take_lock(pytest.fail)
    assert not was_cancelled(node)
    module.time.monotonic.return_value = 2 + module.CANDIDATE_TIMEOUT
    assert not requests.may_take_lock(pytest.fail)
    assert was_cancelled(node)


def test_consent_to_a_failover_lasts_while_its_sender_is_connected(node, requests, connection):
    node.store.is_switchover_requested = False
    node.store.published_lsn = 101
    with requests.serving(connection.served):
        assert requests.may_take_lock(lambda: True)
        connection.sender.close()
        assert not requests.may_take_lock(pytest.fail)
    assert was_cancelled(node)


def test_a_primary_steps_down_only_while_the_sender_is_connected(node, requests, connection):
    node.name = "a"
    with requests.serving(connection.served):
        assert requests.step_down(lambda: "demoting") == "demoting"
        assert not was_cancelled(node)
        connection.sender.close()
        assert requests.step_down(pytest.fail) is None
    assert was_cancelled(node)
