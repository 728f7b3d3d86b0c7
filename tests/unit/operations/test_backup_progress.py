"""Backups and restores wait for as long as they advance, and print the time remaining."""

import pytest
from tests.fakes.agent_host import SIZE, segment
from tests.fakes.small_cluster import runtime

from kbpg.capabilities.backup.operations import restore_copy
from kbpg.capabilities.backup.services.job_progress import JobProgress
from kbpg.common.errors import NotConverged


def test_archiving_is_awaited_until_it_stalls(clock, monkeypatch):
    monkeypatch.setattr(
        restore_copy, "_fetch_first_row", lambda *_: (segment(min(int(clock.now), 600)), SIZE)
    )
    printed = []
    cluster = runtime("cluster", {}, {}, said=printed)
    restore_copy.await_archived(cluster, "db-1", segment(600))
    assert any(line.endswith("remaining, about 5 min") for line in printed)
    with pytest.raises(NotConverged, match="db-1 has archived no WAL for 120 s"):
        restore_copy.await_archived(cluster, "db-1", segment(601))


def test_a_job_is_estimated_again_for_each_repository(clock):
    printed = []
    progress = JobProgress(printed.append)
    for percent in (0, 50, 0, 10):
        progress.update("copying files", percent)
        clock.now += 60
    assert printed == [
        "copying files, 50 %, about 60 s remaining",
        "copying files, 0 %",
        "copying files, 10 %, about 9 min remaining",
    ]
