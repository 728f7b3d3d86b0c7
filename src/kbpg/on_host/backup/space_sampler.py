"""The periodic task that measures the data disk or a repository. Every node does, so a failover loses no history."""

from __future__ import annotations

import shutil
import time
from contextlib import suppress
from dataclasses import asdict

from kbpg.common.units import DAY
from kbpg.on_host.backup import datadirs, host, restore_test, space
from kbpg.on_host.backup.catalog import SeenBackup
from kbpg.on_host.backup.cluster import LocalStatus
from kbpg.on_host.backup.repository import Repo
from kbpg.on_host.backup.scheduler import backups_by_repository
from kbpg.on_host.backup.space import DATA_DISK, SpaceRecord, SpaceSample
from kbpg.on_host.codec import FormatError, from_json

INTERVAL = 600.0
RETRY_INTERVAL = 60.0


class SpaceSampler:
    def __init__(self, disk: int) -> None:
        self._disk = disk
        self._state_name = f"space-{disk}"
        self._next_sample = self._last_sample = time.monotonic()

    def tick(self, status: LocalStatus | None) -> None:
        """Without a running PostgreSQL, the data directory may be incomplete."""
        if (
            status is None
            or time.monotonic() < self._next_sample
            or self._disk > host.settings().repositories
        ):
            return
        taken = backups_by_repository(host.read_state("state").get("info") or ())
        backups = [each for repo in taken for each in taken[repo] if self._disk in (DATA_DISK, repo.number)]
        if not backups:
            return
        self._next_sample = time.monotonic() + RETRY_INTERVAL
        if self._disk == DATA_DISK:
            self._measure_data_disk(max(backups, key=lambda backup: backup.ended))
        else:
            self._measure_repository(Repo(self._disk, host.own_stanza()), backups)

    def _measure_data_disk(self, newest: SeenBackup) -> None:
        needed = restore_test.needed_bytes(newest.size)
        if not any(host.DATA.parent.glob(f"{datadirs.PREFIX}*")):
            used = shutil.disk_usage(host.DATA.parent).used
            self._store(SpaceSample(used, needed, restore_test.available_bytes()), "data")

    def _measure_repository(self, repo: Repo, backups: list[SeenBackup]) -> None:
        if repo.type not in ("host", "directory"):
            return
        files = (*repo.list_wal_archive().values(), *repo.list_tree(f"backup/{repo.stanza}").values())
        used = sum(file.size for file in files)
        sample = SpaceSample(used, space.space_for_full_backup(backups), _free_bytes(repo))
        settings = host.settings()
        # Until backups begin to expire, a repository grows even if the database does not
        is_filled = time.time() - backups[0].started.timestamp() >= settings.keep
        self._store(sample, f"{repo.stanza} {settings.keep} {settings.full_every}" if is_filled else None)

    def _store(self, sample: SpaceSample, basis: str | None) -> None:
        """A new `basis`, or none, discards the history."""
        now = time.monotonic()
        seconds = 0
        days = [sample.demand]
        with suppress(FormatError):
            earlier = from_json(SpaceRecord, host.read_state(self._state_name))
            if basis and earlier.basis == basis and earlier.daily_demand:
                seconds = earlier.seconds + round(now - self._last_sample)
                new_days = seconds // DAY - earlier.seconds // DAY
                days = [*earlier.daily_demand, *[sample.demand] * new_days]
                days[-1] = min(days[-1], sample.demand)
        kept = space.KEPT_CYCLES * space.backup_cycle_days(host.settings().full_every) + 1
        record = SpaceRecord(self._disk, int(time.time()), sample, basis, seconds, days[-kept:])
        host.write_state(self._state_name, asdict(record), durable=True)
        self._last_sample = now
        self._next_sample = now + INTERVAL


def _free_bytes(repo: Repo) -> int | None:
    path = repo.options().get("path")
    return shutil.disk_usage(path).free if path and repo.type == "directory" else None
