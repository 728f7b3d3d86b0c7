"""The rules that keep two sites from both accepting writes, or from losing commits in a switchover."""

import pytest

from kbpg.on_host.node import decisions

CHECKPOINT = 100
"""Where the shutdown checkpoint starts: a node at this LSN has not received it."""


@pytest.mark.parametrize(
    ("own", "replicas", "synchronous_count", "received"),
    [
        (101, [], 1, True),
        (101, [101, 100], 1, True),
        (101, [100], 0, True),
        (100, [101, 101], 1, False),
        (101, [100, 100], 1, False),
        (101, [101, 100], 2, False),
    ],
)
def test_the_leader_and_enough_replicas_must_be_past_the_checkpoint(
    own, replicas, synchronous_count, received
):
    found = decisions.has_checkpoint(
        CHECKPOINT, own=own, replicas=replicas, synchronous_count=synchronous_count
    )
    assert found is received


@pytest.mark.parametrize(
    ("change", "allowed"),
    [
        ({}, True),
        ({"is_fenced": True}, False),
        ({"peer_was_checked": False}, False),
        ({"peer_may_write": True}, False),
        ({"is_paired": False, "peer_was_checked": False, "peer_may_write": True}, True),
        ({"is_paired": False, "is_fenced": True}, False),
    ],
)
def test_a_site_is_promoted_only_if_the_other_is_known_not_to_write(change, allowed):
    state = {"is_fenced": False, "is_paired": True, "peer_was_checked": True, "peer_may_write": False}
    assert (decisions.why_not_promote_at_site(**state | change) is None) is allowed


@pytest.mark.parametrize(
    ("peer_epoch", "is_standby", "released_for", "superseded"),
    [
        pytest.param(1, False, None, False, id="an earlier epoch"),
        pytest.param(2, False, None, False, id="the same epoch"),
        pytest.param(3, False, None, True, id="promoted while this site writes"),
        pytest.param(3, True, None, False, id="always a standby"),
        pytest.param(3, True, 3, False, id="a switchover"),
        pytest.param(4, True, 3, True, id="another promotion than the agreed one"),
    ],
)
def test_when_a_site_is_superseded(peer_epoch, is_standby, released_for, superseded):
    found = decisions.is_site_superseded(
        epoch=2, peer_epoch=peer_epoch, is_standby=is_standby, released_for=released_for
    )
    assert found is superseded
