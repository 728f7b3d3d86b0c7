"""Below `backup.disk_reserve`, give up only the WAL that cannot be uploaded.

A replica uploads nothing that the primary still has in its queue, so it needs a probe to learn whether a repository
works. archive.sh reads the probe's marker too.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from kbpg.common.wal import is_segment
from kbpg.on_host.backup import cluster, host
from kbpg.on_host.backup.repository import LockBusy, Repo, repos
from kbpg.on_host.backup.spool import Spool, file_age, ready_files
from kbpg.on_host.protocol import AgentError

PROBE_INTERVAL = 10.0
MARKER_LIFETIME = 60.0
MIN_SPOOL_TIME = 60.0
LAST_RESERVE = host.SMALLEST_RESERVE // 2
"""With fewer free bytes, WAL is discarded even though the repositories work."""


class WriteProbe:
    """Renews the marker of repository `number`. It writes to the repository only if WAL is at risk."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._next_probe = float("-inf")

    def tick(self, status: cluster.LocalStatus | None) -> None:
        if time.monotonic() < self._next_probe:
            return
        self._next_probe = time.monotonic() + PROBE_INTERVAL
        if self._number > host.settings().repositories:
            return
        repo = Repo(self._number, host.own_stanza())
        marker = _marker(repo)
        is_at_risk = _is_below_reserve() and bool(Spool(repo.stanza).files() or ready_files(host.DATA))
        if is_at_risk and not _accepts_uploads(repo):
            marker.unlink(missing_ok=True)
        else:
            marker.parent.mkdir(parents=True, exist_ok=True)
            marker.touch()


def discard_spooled_wal() -> None:
    spool = Spool(host.own_stanza())
    for path in (each for each in spool.files() if is_segment(each.name) and file_age(each) > MIN_SPOOL_TIME):
        if not _is_below_reserve():
            break
        has_space = host.free_bytes_above_reserve(spool.root, 0, LAST_RESERVE) >= 0
        lacking = [repo for repo in repos() if not spool.is_stored(path.name, repo.number)]
        if not lacking or (has_space and any(map(_is_writable, lacking))):
            continue
        path.unlink(missing_ok=True)
        host.write_durably(spool.path("discarded", path.name))
        host.log(f"the disk is almost full: discarded {path.name}, which is not in every repository")


def _is_below_reserve() -> bool:
    percent = host.settings().disk_reserve
    return bool(percent) and host.free_bytes_above_reserve(host.DATA.parent, percent) < 0


def _accepts_uploads(repo: Repo) -> bool:
    if cluster.is_standby_site():
        return False
    try:
        with suppress(LockBusy):  # another node is uploading
            repo.push_marker(f"probe-{cluster.local_node_name()}", host.timestamp().encode())
    except AgentError:
        return False
    return True


def _marker(repo: Repo) -> Path:
    return Spool(repo.stanza).root / f"writable.{repo.number}"


def _is_writable(repo: Repo) -> bool:
    return _marker(repo).exists() and file_age(_marker(repo)) < MARKER_LIFETIME
