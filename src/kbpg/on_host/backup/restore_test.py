"""Restore tests: recover the newest backup of a repository, read it, verify its pages, and remove it."""

from __future__ import annotations

import json
import subprocess
import time
from contextlib import suppress

from kbpg.on_host.backup import cluster, datadirs, host, tablespaces
from kbpg.on_host.backup.catalog import TEST_FAILED, TEST_PASSED
from kbpg.on_host.backup.instance import Instance
from kbpg.on_host.backup.jobs import Job
from kbpg.on_host.backup.messages import RestoreTest
from kbpg.on_host.backup.planner import RecoveryPlan, Target
from kbpg.on_host.backup.recovery import recover, with_disk_space_guard
from kbpg.on_host.backup.repository import PgBackRestError, Repo, is_damage, repos
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.protocol import AgentError, describe_error

DISK_RESERVE_PERCENT = 10
"""Percent of each disk that a test leaves free for the live replica."""
DAMAGE_CODES = (26, 29, 55, 95)
"""pgBackRest's ChecksumError, FormatError, FileMissingError and CryptoError."""


class DamagedBackup(AgentError):
    """The backup itself is at fault, not this host or the network."""


def needed_bytes(backup_size: int) -> int:
    return int(max(backup_size - tablespaces.bytes_on_mounts(), 0) * 1.1)


def available_bytes() -> int:
    return host.free_bytes_above_reserve(host.DATA.parent, DISK_RESERVE_PERCENT)


def run_test(request: RestoreTest) -> dict[str, object]:
    """Test the newest backup, of the requested repository if there is one.

    The verdict is stored with the backup. Any other failure goes to this host's state file only, unless replication
    was interrupted: that has its own finding, and the scheduler repeats the test.
    """
    timeline = _current_timeline()
    if not timeline:
        raise AgentError("this replica is not streaming")
    error = ""
    try:
        return _test_newest_backup(Job(request.command), request.repository, timeline)
    except Exception as failure:
        error = "" if isinstance(failure, DamagedBackup) else describe_error(failure)
        raise
    finally:
        with suppress(AgentError):  # without a primary the scheduler removes it later
            datadirs.delete_copy_if_primary_runs(datadirs.copy_path(datadirs.TESTED))
        if not error or _current_timeline() == timeline:
            host.write_state("restore-test", {"error": error})


def _current_timeline() -> int:
    """Return 0 if PostgreSQL is down, or is a replica that is not streaming."""
    status = cluster.local_status()
    return status.timeline if status else 0


def _test_newest_backup(job: Job, number: int | None, timeline: int) -> dict[str, object]:
    copy = Instance(datadirs.copy_path(datadirs.TESTED))
    if datadirs.copy_path(datadirs.RESTORED).exists():
        raise AgentError("this host holds the copy of a restore")
    datadirs.delete_copy_if_primary_runs(copy.path)
    sources = WalSources(host.own_stanza())
    sources.add_files(host.DATA.glob("pg_wal/*.history"))
    sources.add_repositories([repo for repo in repos() if number in (None, repo.number)])
    plan = sources.planner.plan(Target(), timeline)
    needed = needed_bytes(plan.size)
    if (spare := available_bytes()) < needed:
        raise AgentError(
            f"not enough disk space: a restore test needs {needed >> 20} MB, and {max(spare, 0) >> 20} MB are free "
            "beyond the reserve for the replica"
        )
    repo = Repo(plan.repository, sources.stanza)
    try:
        result = _restore_and_verify(job, copy, sources, plan)
    except DamagedBackup as error:
        # Raises if the repository is unreachable; the backup may also have expired during the test
        if plan.backup not in (each.label for each in repo.backups()):
            raise AgentError(f"backup {plan.backup} expired during its restore test") from error
        repo.annotate(plan.backup, {TEST_FAILED: f"{host.timestamp()} {error}"[:400], TEST_PASSED: ""})
        raise DamagedBackup(f"the backup {plan.backup} cannot be used: {error}") from error
    repo.annotate(plan.backup, {TEST_PASSED: json.dumps(result, separators=(",", ":")), TEST_FAILED: ""})
    return {"backup": plan.backup, **result}


def _restore_and_verify(
    job: Job, copy: Instance, sources: WalSources, plan: RecoveryPlan
) -> dict[str, object]:
    started = time.monotonic()
    try:
        reached = recover(copy, sources, plan, with_disk_space_guard(job.report, DISK_RESERVE_PERCENT))
    except PgBackRestError as error:
        if error.code in DAMAGE_CODES and is_damage(error):
            raise DamagedBackup(str(error)) from error
        raise
    seconds = time.monotonic() - started
    databases = copy.databases()
    estimate = "select coalesce(sum(greatest(reltuples, 0)), 0)::bigint from pg_class where relkind = 'r'"
    rows = sum(int(copy.execute(estimate, name)) for name in databases)
    size = int(copy.execute("select sum(pg_database_size(oid)) from pg_database"))
    copy.stop()
    done = subprocess.run(
        ["pg_checksums", "--check", str(copy.path)], capture_output=True, text=True, check=False
    )
    message = " ".join(done.stderr.split())[:300]
    if "checksum verification failed" in message:
        raise DamagedBackup(f"it has corrupt pages: {message}")
    if done.returncode and "not enabled" not in message:
        raise AgentError(f"pg_checksums failed: {message}")
    counted = {"databases": len(databases), "rows": rows, "bytes": size}
    return {"at": host.timestamp(), "seconds": round(seconds, 1), "lsn": reached.lsn, **counted}
