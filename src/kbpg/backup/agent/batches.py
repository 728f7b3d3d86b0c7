"""Upload several files at once with pgBackRest's asynchronous archiver, as push.sh does for PostgreSQL."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from kbpg.agent.protocol import AgentError
from kbpg.backup.agent import host, parallelism
from kbpg.backup.agent.repository import PATIENT, Repo, run_pgbackrest

BATCH_FILES = 64
"""archive_command may have to wait for the upload of this many files."""


def in_batches(paths: Sequence[Path]) -> Iterator[Sequence[Path]]:
    for start in range(0, len(paths), BATCH_FILES):
        yield paths[start : start + BATCH_FILES]


def push_batch(repo: Repo, paths: Sequence[Path]) -> Iterator[Path]:
    """Archive files, and yield each one that the repository has accepted. Hold `upload_lock`."""
    if not paths:
        return
    first, *others = paths
    repo.push(first)  # a failing repository fails here, and not once for each file
    yield first
    accepted = _push_in_parallel(repo, others) if others else []
    yield from accepted
    for path in others:
        if path not in accepted:
            repo.push(path)  # this raises the error, and also works without a data directory
            yield path


def _push_in_parallel(repo: Repo, paths: Sequence[Path]) -> list[Path]:
    """Present the files to pgBackRest as a pg_wal directory, and return those that it has uploaded."""
    with tempfile.TemporaryDirectory(dir=host.TEMPORARY) as directory:
        queue = Path(directory)
        wal = queue / "pg_wal"
        (wal / "archive_status").mkdir(parents=True)
        (queue / "global").symlink_to(host.DATA / "global")
        for path in paths:
            (wal / path.name).symlink_to(path)
            (wal / "archive_status" / f"{path.name}.ready").touch()
        options = [
            PATIENT,
            "--archive-async",
            f"--process-max={min(parallelism.wal_processes(), len(paths))}",
            f"--pg1-path={queue}",
            f"--spool-path={queue}",
            f"--lock-path={queue}",
        ]
        with suppress(AgentError):
            run_pgbackrest(repo.argv("archive-push:async", *options, str(wal)))
        results = queue / "archive" / repo.stanza / "out"
        return [path for path in paths if (results / f"{path.name}.ok").exists()]
