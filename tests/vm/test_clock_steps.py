"""The clock of the primary's host is stepped. Only the virtual machine has a clock of its own."""

import pytest
from tests.lab.load import no_client_errors

pytestmark = [pytest.mark.lab, pytest.mark.vm, pytest.mark.timeout(3600)]


def test_clock_steps_cause_no_failover(mixed):
    """15 s exceed the watchdog's limit, and 60 s the lifetime of the leader lock."""
    started = mixed.rest(mixed.name)["postmaster_start_time"]
    with no_client_errors(mixed) as load:
        for step in (-15, -45, 120, -60):
            mixed.guest.sh(f"date -s '{step} seconds'")
            load.keep_writing_for(25)
    status = mixed.rest(mixed.name)
    assert (status["role"], status["postmaster_start_time"]) == ("primary", started)
