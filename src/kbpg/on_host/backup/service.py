"""The container's main process: each periodic task in its own thread, so that none can block another."""

from __future__ import annotations

import math
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from threading import Thread

from kbpg.common.wait import Poll
from kbpg.on_host.backup import cluster, datadirs, host, promotion
from kbpg.on_host.backup.catchup import fetch_removed_wal
from kbpg.on_host.backup.cluster import LocalStatus
from kbpg.on_host.backup.disk_reserve import MARKER_LIFETIME, WriteProbe, discard_spooled_wal
from kbpg.on_host.backup.replica_backup import FileServer
from kbpg.on_host.backup.scheduler import BackupScheduler, request_poll, schedule_restore_test
from kbpg.on_host.backup.space import DATA_DISK
from kbpg.on_host.backup.space_sampler import SpaceSampler
from kbpg.on_host.backup.spool import Spool, file_age
from kbpg.on_host.backup.uploader import Uploader, clean_spool
from kbpg.on_host.backup.verifier import Verifier
from kbpg.on_host.protocol import AgentError, describe_error

STATUS_INTERVAL = 5.0
TASK_INTERVAL = 2.0
Task = Callable[[LocalStatus | None], None]


class Service:
    def __init__(self) -> None:
        self._status = cluster.local_status()
        self._uploaders = [Uploader(number + 1) for number in range(host.MAX_REPOSITORIES)]
        self._leftovers = datadirs.interrupted_discards()
        self._catching_up = False
        self._discarded = ""
        self._started = time.monotonic()

    def run(self, part: str) -> None:
        """Run `all` tasks, only the `backups`, or the `rest`; `tablespaces` explains why they may be split."""
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        tasks: list[Task] = []
        if part != "rest":
            scheduler = BackupScheduler()
            tasks += [scheduler.tick, FileServer().tick]
            tasks += [Verifier(each.number, lambda: scheduler.backups).tick for each in self._uploaders]
        if part != "backups":
            tasks += [each.tick for each in self._uploaders]
            tasks += [WriteProbe(each.number).tick for each in self._uploaders]
            tasks += [SpaceSampler(each.number).tick for each in self._uploaders]
            tasks += [
                SpaceSampler(DATA_DISK).tick,
                self._clean_spool_and_write_state,
                self._catch_up_from_archive,
                self._finish_restores,
                schedule_restore_test,
            ]
        for task in tasks:
            Thread(target=self._run_task_forever, args=(task,), daemon=True).start()
        for _ in Poll(math.inf, STATUS_INTERVAL):
            self._follow_status()

    def _follow_status(self) -> None:
        """Query PostgreSQL on one connection, until that fails. A login for each query would cost far more."""
        with suppress(AgentError, OSError), cluster.connect() as connection:
            for _ in Poll(math.inf, STATUS_INTERVAL):
                self._status = cluster.read_status(connection)
        self._status = cluster.local_status()

    def _run_task_forever(self, task: Task) -> None:
        last_error = ""
        for _ in Poll(math.inf, TASK_INTERVAL):
            try:
                task(self._status)
                last_error = ""
            except Exception as error:  # noqa: BLE001 (a task must outlive any failure)
                if describe_error(error) != last_error:
                    host.log(last_error := describe_error(error))

    def _catch_up_from_archive(self, status: LocalStatus | None) -> None:
        catching_up = False
        try:
            catching_up = fetch_removed_wal(status)
        finally:
            self._catching_up = catching_up

    def _finish_restores(self, status: LocalStatus | None) -> None:
        """Do what a killed kbpg has left undone."""
        if promotion.restore_markers() and status and status.primary and cluster.holds_leader_lock(0):
            promotion.resume_archiving_and_jobs()
        promotion.remove_inherited_markers()
        while self._leftovers:
            datadirs.delete_copy_if_primary_runs(self._leftovers[-1])
            self._leftovers.pop()

    def _clean_spool_and_write_state(self, status: LocalStatus | None) -> None:
        clean_spool()
        if time.monotonic() - self._started > MARKER_LIFETIME:  # the probes have had their turn
            discard_spooled_wal()
        spool = Spool(host.own_stanza())
        spooled, discarded = spool.files(), spool.files("discarded")
        if discarded and discarded[-1].name != self._discarded and status and status.primary:
            with cluster.connect() as connection:
                connection.execute("checkpoint")  # only a checkpoint frees the space of discarded WAL
            self._discarded = discarded[-1].name
            request_poll()
        uploaders = self._uploaders
        state = {
            "conflicts": [
                {"repository": u.number, "segment": name} for u in uploaders for name in sorted(u.conflicts)
            ],
            "errors": {each.number: each.error for each in uploaders if each.error},
            "spooled": len(spooled),
            "oldest_spooled": round(max(map(file_age, spooled), default=0)),
            "discarded": len(discarded),
            "catching_up": self._catching_up,
        }
        host.write_state("archive", state)
