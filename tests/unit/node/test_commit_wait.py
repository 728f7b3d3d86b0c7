"""Which running nodes get the name of a standby that does not exist."""

from unittest.mock import Mock

import pytest

from kbpg.on_host.node.commit_wait import prepare_running_standby


def node(role, *, has_lock=False, in_standby_cluster=False, in_synchronous_mode=True):
    found = Mock(has_lock=has_lock, in_standby_cluster=in_standby_cluster)
    found.in_synchronous_mode = in_synchronous_mode
    found.postgres.role = role
    return found


@pytest.mark.parametrize(
    ("given", "is_set"),
    [
        (node("replica"), True),
        (node("standby_leader", has_lock=True, in_standby_cluster=True), True),
        (node("replica", in_synchronous_mode=False), False),
        (node("replica", has_lock=True), False),
        (node("standby_leader", has_lock=True), False),
        (node("primary"), False),
    ],
)
def test_the_names_that_patroni_has_set_for_a_promotion_are_kept(given, is_set):
    prepare_running_standby(given)
    assert given.postgres.set_synchronous_standby_names.called is is_set


def test_a_full_disk_does_not_stop_patroni(caplog):
    replica = node("replica")
    replica.postgres.set_synchronous_standby_names.side_effect = OSError("No space left on device")
    prepare_running_standby(replica)
    assert "No space left on device" in caplog.text
