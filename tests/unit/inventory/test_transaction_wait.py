"""`pgbouncer.transaction_wait` keeps a pause well below `query_wait_timeout`."""

import re

import pytest
from tests.fakes.small_cluster import context

from kbpg.common.errors import InventoryError


def wait_seconds(settings):
    return context(f"pgbouncer: {{{settings}}}\n").inventory.pgbouncer.transaction_wait_seconds


@pytest.mark.parametrize(
    ("settings", "seconds"),
    [
        ("", 15),
        ("query_wait_timeout: 600", 15),
        ("query_wait_timeout: 0", 15),
        ("query_wait_timeout: 30", 7),
        ("query_wait_timeout: 2", 1),
        ("transaction_wait: 15", 15),
        ("transaction_wait: 10min, query_wait_timeout: 0", 600),
    ],
)
def test_the_wait_in_effect(settings, seconds):
    assert wait_seconds(settings) == seconds


@pytest.mark.parametrize("seconds", [16, 120])
def test_a_longer_wait_is_rejected_until_the_advice_is_followed(seconds):
    with pytest.raises(InventoryError) as raised:
        wait_seconds(f"transaction_wait: {seconds}")
    text = " ".join(raised.value.lines())
    assert "pgbouncer.transaction_wait: paused clients could time out: expected at most 15" in text
    advised = re.search(r"query_wait_timeout to (\d+)", text)[1]
    assert wait_seconds(f"transaction_wait: {seconds}, query_wait_timeout: {advised}") == seconds
