"""Below the disk reserve, the spool keeps the WAL that can still be uploaded."""

import os
import shutil
from types import SimpleNamespace

import pytest
from tests.fakes.agent_host import STANZA, configure, segment, write_wal

from kbpg.on_host.backup import cluster
from kbpg.on_host.backup.disk_reserve import WriteProbe, discard_spooled_wal
from kbpg.on_host.backup.repository import LockBusy, Repo
from kbpg.on_host.backup.spool import Spool
from kbpg.on_host.protocol import AgentError


@pytest.mark.parametrize(
    ("free_mb", "error", "kept"),
    [
        (400, None, True),
        (400, LockBusy(50, ""), True),
        (400, AgentError("the repository is full"), False),
        (100, None, False),
        (600, AssertionError("no probe is needed"), True),
    ],
)
def test_only_a_failing_repository_or_a_full_disk_costs_wal(disk, monkeypatch, free_mb, error, kept):
    def push_marker(*_):
        if error:
            raise error

    configure(disk_reserve=5)
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(total=10_000 << 20, free=free_mb << 20)
    )
    monkeypatch.setattr(cluster, "local_node_name", lambda: "db-2")
    monkeypatch.setattr(Repo, "push_marker", push_marker)
    spool = Spool(STANZA)
    os.utime(write_wal(spool.path("spool", segment(5))), (0, 0))
    WriteProbe(1).tick(None)
    discard_spooled_wal()
    assert (len(spool.files()), len(spool.files("discarded"))) == (kept, not kept)
