"""When the primary returns to strict mode."""

from unittest.mock import Mock

import pytest

from kbpg.on_host.node import single_copy as module
from kbpg.on_host.node.adapter.node import StoredConfig
from kbpg.services.patroni import STRICT_KEY, STRICT_SUSPENDED


class Primary:
    def __init__(self):
        self.node = Mock()
        self.node.postgres.role = "primary"
        self.node.store.config = StoredConfig({"ttl": 20, **STRICT_SUSPENDED}, 7)
        self._suspension = module.StrictModeSuspension(self.node)

    def is_strict_after_cycle(self, at, *, has_standby):
        module.time.monotonic.return_value = at
        self.node.postgres.query.return_value = [(1,)] * has_standby
        self._suspension.end_if_due()
        return self.node.store.write_config.called


@pytest.fixture
def primary(monkeypatch):
    monkeypatch.setattr(module, "time", Mock())
    return Primary()


def test_it_returns_as_soon_as_a_replica_follows(primary):
    assert not primary.is_strict_after_cycle(1, has_standby=False)
    assert not primary.is_strict_after_cycle(9000, has_standby=False)
    assert primary.is_strict_after_cycle(9001, has_standby=True)
    store = primary.node.store
    store.write_config.assert_called_once_with({"ttl": 20, STRICT_KEY: True}, replacing=store.config)


def test_it_returns_if_the_operation_never_takes_the_replicas_away(primary):
    assert not primary.is_strict_after_cycle(1, has_standby=True)
    assert not primary.is_strict_after_cycle(module.UNUSED_TIMEOUT, has_standby=True)
    assert primary.is_strict_after_cycle(1 + module.UNUSED_TIMEOUT, has_standby=True)


def test_another_operation_gets_the_whole_timeout(primary):
    assert not primary.is_strict_after_cycle(1, has_standby=True)
    primary.node.store.config.data[module.SUSPENDED_KEY] = "2027-01-09T15:30:00+00:00"
    assert not primary.is_strict_after_cycle(module.UNUSED_TIMEOUT, has_standby=True)
    assert not primary.is_strict_after_cycle(1 + module.UNUSED_TIMEOUT, has_standby=True)
    assert primary.is_strict_after_cycle(2 * module.UNUSED_TIMEOUT, has_standby=True)


def test_a_standby_counts_only_once_it_could_be_promoted(primary):
    primary.node.store.lists_own_standby = False
    assert not primary.is_strict_after_cycle(1, has_standby=False)
    assert not primary.is_strict_after_cycle(2, has_standby=True)


def test_quorum_mode_is_left_alone(primary):
    primary.node.store.config = StoredConfig({STRICT_KEY: False}, 7)
    assert not primary.is_strict_after_cycle(1, has_standby=False)
    assert not primary.is_strict_after_cycle(2, has_standby=True)
