"""The source site waits for its shutdown checkpoint."""

import threading
from unittest.mock import MagicMock

from tests.fakes.two_sites import TwoSites
from tests.fakes.waiting import HANG_TIMEOUT


def test_a_demotion_is_aborted_only_once_it_has_stalled(tmp_path, monkeypatch):
    node = TwoSites(tmp_path, monkeypatch).first.node
    aborted = threading.Event()
    has_stalled = MagicMock(side_effect=[False, False, True])
    monkeypatch.setattr("kbpg.on_host.node.site.ShutdownTimer.has_stalled", has_stalled)
    monkeypatch.setattr("kbpg.on_host.node.site.POLL_INTERVAL", 0.001)
    node.postgres.stop = lambda mode, checkpoint: aborted.wait(HANG_TIMEOUT)
    node.postgres.terminate_postmaster = lambda *_: aborted.set()
    node.site.demote()
    assert aborted.is_set()
    assert has_stalled.call_count == 3
