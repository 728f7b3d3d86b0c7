"""Upload several files at once, as push.sh does for PostgreSQL."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from pathlib import Path

from kbpg.on_host.backup import parallelism
from kbpg.on_host.backup.repository import Repo

BATCH_FILES = 64
"""archive_command may have to wait for the upload of this many files."""


def in_batches(paths: Sequence[Path]) -> Iterator[Sequence[Path]]:
    for start in range(0, len(paths), BATCH_FILES):
        yield paths[start : start + BATCH_FILES]


def push_batch(repo: Repo, paths: Sequence[Path]) -> Iterator[Path]:
    """Archive files, and yield each one that the repository has accepted. Hold `upload_lock`.

    No upload starts after an error, which is raised at the end.
    """
    if not paths:
        return
    first, *others = paths
    repo.push(first)  # a failing repository fails here, and not once for each file
    yield first
    # A repository server admits one archive-push at a time, except those with the same exec-id
    shared_lock = f"--exec-id={uuid.uuid4()}"
    with ThreadPoolExecutor(parallelism.wal_processes()) as pool:
        uploads = {path: pool.submit(repo.push, path, shared_lock) for path in others}
        wait(uploads.values(), return_when=FIRST_EXCEPTION)
        pool.shutdown(cancel_futures=True)
    finished = {path: upload for path, upload in uploads.items() if not upload.cancelled()}
    yield from (path for path, upload in finished.items() if not upload.exception())
    for upload in finished.values():
        upload.result()
