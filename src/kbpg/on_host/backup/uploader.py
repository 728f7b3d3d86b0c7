"""Keep the archive complete: upload what archive_command on the primary has not delivered.

That is WAL of a primary that failed before archiving it, which the replicas still have, and WAL that is queued behind
a segment that another repository does not accept. One uploader per repository runs on every node.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

from kbpg.common.units import DAY
from kbpg.common.wait import Poll
from kbpg.common.wal import is_segment, timeline_of
from kbpg.on_host.backup import cluster, host
from kbpg.on_host.backup.messages import ArchiveRepair
from kbpg.on_host.backup.repository import ArchivedFile, Repo, checksum_of, repos
from kbpg.on_host.backup.sources import conflict_marker
from kbpg.on_host.backup.spool import Spool, contains_named_segment, file_age, ready_files
from kbpg.on_host.protocol import AgentError

READY_GRACE = 3.0
"""Seconds that archive_command on the primary has for a file before the uploader steps in."""
SPOOL_GRACE = 8.0
"""Seconds before a spooled segment is uploaded: a primary that is shutting down may still be sending it."""
HEARTBEAT_INTERVAL = 20.0
"""Seconds between the primary's writes to the archive, which show a disaster recovery that the cluster is alive."""
LOCK_KEY = int.from_bytes(b"kbpg")
"""With the repository's number: the advisory lock on the primary that lets one node upload at a time."""
KEEP_SET_ASIDE = 30 * 86400
KEEP_FETCHED = 600
"""Seconds for replay to use what restore.sh has downloaded ahead. It may have returned to streaming."""
Archived = Mapping[str, ArchivedFile]
_PRIMARY_QUEUE = """
select pg_walfile_name(pg_current_wal_insert_lsn()),
       array(select left(name, -6) from pg_ls_archive_statusdir() where name like '%.ready')
"""
BATCH_FILES = 64
"""archive_command may have to wait for the upload of this many files."""


class Uploader:
    def __init__(self, number: int) -> None:
        self.number = number
        self.error = ""
        self.conflicts = frozenset[str]()
        self._heartbeat = float("-inf")

    def tick(self, status: cluster.LocalStatus | None) -> None:
        """Do one pass, and keep its error for the state file."""
        if self.number > host.settings().repositories or (host.DATA / host.ARCHIVE_HOLD_FILE).exists():
            self.error = ""
            return
        repo = Repo(self.number, host.own_stanza())
        primary = bool(status and status.primary)
        try:
            self.sync(repo, primary=primary)
        except AgentError as error:
            self.error = str(error)
            raise
        self.error = ""
        if primary and time.monotonic() - self._heartbeat > HEARTBEAT_INTERVAL:
            self._heartbeat = time.monotonic()
            # A versioned bucket keeps each upload, and MinIO rewrites all versions of a name to add one
            name = time.strftime("heartbeat-%d") if repo.type == "s3" else "heartbeat"
            repo.push_marker(name, host.timestamp().encode())

    def sync(self, repo: Repo, *, primary: bool) -> None:
        """Confirm or upload every waiting file."""
        spool = Spool(repo.stanza)
        ready, spooled = (
            [each for each in files if not spool.is_stored(each.name, repo.number)]
            for files in (ready_files(host.DATA, READY_GRACE), spool.files())
        )
        self.conflicts &= {each.name for each in ready}
        archived = (
            repo.find_archived_files(each.name for each in (*ready, *spooled)) if ready or spooled else {}
        )
        if not primary:
            for path in (*ready, *spooled) if spooled and cluster.is_standby_site() else ready:
                with suppress(KeyError, FileNotFoundError):
                    if archived[path.name].checksum in ("", checksum_of(path)):
                        spool.mark_stored(path.name, repo.number)
            ready = []
        due = [
            each
            for each in spooled
            if each.name in archived or not is_segment(each.name) or file_age(each) > SPOOL_GRACE
        ]
        if (ready or due) and (member := cluster.primary()):
            self._upload_exclusively(repo, member["host"], ready, due)

    def _upload_exclusively(
        self, repo: Repo, primary: str, ready: Sequence[Path], spooled: Sequence[Path]
    ) -> None:
        spool = Spool(repo.stanza)
        with cluster.connect(primary) as connection:
            lock = connection.execute("select pg_try_advisory_lock(%s, %s::int)", (LOCK_KEY, repo.number))
            if not lock.fetchall()[0][0]:
                return
            # In this order: a file that leaves the primary's queue meanwhile is in the archive
            current, queue = connection.execute(_PRIMARY_QUEUE).fetchall()[0]
            queued = set(queue)
            archived = repo.find_archived_files(each.name for each in (*ready, *spooled))
            for batch in in_batches([each for each in spooled if each.name not in queued]):
                connection.execute("select")  # raises if the lock went away with the primary
                _upload_spooled(repo, batch, archived, current)
            for batch in in_batches([each for each in ready if each.name in queued]):
                if repo.is_uploading():  # archive_command is at work, and has the higher CPU priority
                    break
                connection.execute("select")
                self._upload_ready(repo, batch, archived, current)
                if all(spool.is_stored(batch[0].name, each.number) for each in repos()):
                    connection.execute("select pg_reload_conf()")  # ends the archiver's minute of backoff

    def _upload_ready(self, repo: Repo, paths: Sequence[Path], archived: Archived, current: str) -> None:
        rejected = upload_missing(repo, paths, archived)
        for path in paths:
            if path not in rejected:
                self.conflicts -= {path.name}
            # archive.sh moves segments of other timelines to the spool, so only this one's can block it
            elif path.name in archived and timeline_of(path.name) == timeline_of(current):
                self._report_conflict(repo, path.name, archived[path.name])

    def _report_conflict(self, repo: Repo, name: str, theirs: ArchivedFile) -> None:
        if name not in self.conflicts:
            host.log(f"repository {repo.number} has a different WAL segment {name}")
            repo.push_marker(conflict_marker(theirs))
            self.conflicts |= {name}


def _upload_spooled(repo: Repo, paths: Sequence[Path], archived: Archived, current: str) -> None:
    """`current` is the segment that the primary is writing."""
    rejected = {path: "is not in the primary's history" for path in paths if _is_ahead(path.name, current)}
    rejected |= upload_missing(repo, [path for path in paths if path not in rejected], archived)
    for path, reason in rejected.items():
        Spool(repo.stanza).set_aside(path, reason)


def _is_ahead(name: str, current: str) -> bool:
    return timeline_of(name) > timeline_of(current) or (is_segment(name) and name >= current)


def upload_missing(repo: Repo, paths: Sequence[Path], archived: Archived) -> dict[Path, str]:
    """Upload the files that the repository lacks. Return those that must not be uploaded, each with the reason."""
    spool = Spool(repo.stanza)
    rejected = {}
    missing = []
    for path in paths:
        theirs = archived.get(path.name)
        with suppress(FileNotFoundError):  # archived and removed meanwhile
            if reason := _reason_to_reject(repo, path, theirs):
                rejected[path] = reason
            elif theirs and theirs.checksum:
                spool.mark_stored(path.name, repo.number)
            else:
                missing.append(path)
    if missing:
        with repo.upload_lock():
            for path in push_batch(repo, [each for each in missing if each.exists()]):
                spool.mark_stored(path.name, repo.number)
    return rejected


def _reason_to_reject(repo: Repo, path: Path, theirs: ArchivedFile | None) -> str | None:
    """Raises `FileNotFoundError`, also if PostgreSQL has recycled the file while it was being read."""
    reason = None
    if is_segment(path.name.removesuffix(".partial")) and not contains_named_segment(path, repo.stanza):
        reason = "does not hold the WAL it is named after"
    elif theirs and theirs.checksum and theirs.checksum != checksum_of(path):
        reason = f"differs from the file in repository {repo.number}"
    path.stat()
    return reason


def flush() -> None:
    """Upload this host's waiting WAL now, as far as possible. kbpg runs this on one host at a time."""
    spool = Spool(host.own_stanza())
    if cluster.is_standby_site():
        return
    if cluster.primary():
        Poll(3 * SPOOL_GRACE, 0.5).until(lambda: not spool.files())  # the uploaders are at work
        return
    # Apart, because both may have a file of the same name
    batches = [*in_batches(spool.files()), *in_batches(ready_files(host.DATA))]
    for repo in repos():
        with suppress(AgentError):
            for batch in batches:
                upload_missing(repo, batch, repo.find_archived_files(each.name for each in batch))


def repair_conflicts() -> ArchiveRepair:
    """Move archived segments that differ from the primary's to this host; the uploader then replaces them."""
    spool = Spool(host.own_stanza())
    segments = set[str]()
    on_server = []
    ready = {each.name: each for each in ready_files(host.DATA) if is_segment(each.name)}
    for repo in repos():
        archived = repo.find_archived_files(ready)
        for name, path in ready.items():
            theirs = archived.get(name)
            if (
                not theirs
                or not contains_named_segment(path, repo.stanza)
                or not upload_missing(repo, [path], archived)
            ):
                continue
            kept = spool.path("set-aside", f"{Path(theirs.path).name}.repository-{repo.number}")
            host.write_durably(kept, repo.read(theirs))
            if repo.number == host.settings().streamed:
                on_server.append(theirs.path)
            else:
                repo.remove(theirs)
            segments.add(name)
    return ArchiveRepair(sorted(segments), on_server)


def clean_spool() -> None:
    """Remove what every repository has, and what has expired."""
    settings = host.settings()
    spool = Spool(host.own_stanza())
    for path in spool.files():
        if all(spool.is_stored(path.name, number + 1) for number in range(settings.repositories)):
            path.unlink(missing_ok=True)
    markers = spool.files("stored")
    waiting = {each.name for each in (*ready_files(host.DATA), *spool.files())}
    for path in (
        *(each for each in markers if each.stem not in waiting),
        *(each for each in spool.files("set-aside") if file_age(each) > KEEP_SET_ASIDE),
        *(each for each in spool.files("fetched.*/archive/*/in") if file_age(each) > KEEP_FETCHED),
        *(
            each
            for each in (*spool.files("discarded"), *spool.root.glob("spool/new-*"))
            if file_age(each) > DAY
        ),
    ):
        path.unlink(missing_ok=True)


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
    with ThreadPoolExecutor(repo.processes.wal_upload) as pool:
        uploads = {path: pool.submit(repo.push, path, shared_lock) for path in others}
        wait(uploads.values(), return_when=FIRST_EXCEPTION)
        pool.shutdown(cancel_futures=True)
    finished = {path: upload for path, upload in uploads.items() if not upload.cancelled()}
    yield from (path for path, upload in finished.items() if not upload.exception())
    for upload in finished.values():
        upload.result()
