"""The agent's command line. Structured input is JSON on standard input; the last line of output is the result."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from typing import Any

from kbpg.backup.agent import AgentError, backups, cluster, datadirs, host, promotion, restoring, uploader
from kbpg.backup.agent.archive_end import compare_with_archive
from kbpg.backup.agent.jobs import DONE, Job, describe_error
from kbpg.backup.agent.repository import Repo, for_each_repo
from kbpg.backup.agent.restore_test import run_test
from kbpg.backup.agent.scheduler import request_poll
from kbpg.backup.agent.service import Service
from kbpg.backup.agent.spool import Spool

JOB_WAIT = 5.0
"""Seconds that a command waits for a job before it reports progress."""


def _read_json_from_stdin() -> Any:
    return json.load(sys.stdin)


def _run_backup(job: Job, request: dict[str, Any]) -> dict[str, Any]:
    taken, corrupt = [], set[str]()

    def back_up(repo: Repo) -> None:
        backup = backups.take_backup(
            repo, request["type"], lambda percent: job.report("copying files", percent)
        )
        taken.append(repo.backup_details(backup.label))
        corrupt.update(backups.corrupt_relations(repo, backup))

    for_each_repo(back_up)
    return {"backup": taken[-1], "corrupt": sorted(corrupt)}


def _run_job(name: str) -> None:
    work = {
        "backup": _run_backup,
        "test": run_test,
        "restore": restoring.run_restore,
        "load": restoring.run_partial_load_job,
    }
    Job(name).run(work[name])
    if name in ("backup", "test"):
        request_poll()


def _start_job(name: str) -> dict[str, Any]:
    job, request = Job(name), _read_json_from_stdin()
    if not (job.is_running() and job.state().get("request") == request):
        job.start(request)
    return job.wait(JOB_WAIT)


def _wait_for_job(name: str) -> dict[str, Any]:
    return Job(name).wait(60 if name == "load" else JOB_WAIT)  # a load reports no progress


def _run_restore_test_now() -> Any:
    job = Job("test")
    job.start({})
    state = job.wait(float("inf"))
    if state.get("status") != DONE:
        raise AgentError(state.get("error") or "the restore test was cancelled")
    return state["result"]


def _expire(keep_full: str) -> list[str]:
    expired: list[str] = []
    for_each_repo(lambda repo: expired.extend(backups.expire(repo, int(keep_full))))
    request_poll()
    return expired


def _keep_for_undo(stamp: str, timeline: str, flag: str = "") -> str | None:
    find = (
        promotion.describe_cutover_without_primary if flag == "--no-primary" else promotion.describe_cutover
    )
    cutover = find(datadirs.keep_replaced_data_for_undo(stamp), int(timeline))
    return cutover.file_name if cutover else None


COMMANDS: dict[str, Callable[..., object]] = {
    "serve": lambda part="all": Service().run(part),
    "start-job": _start_job,
    "wait-job": _wait_for_job,
    "run-job": _run_job,
    # Backups and the archive
    "info": restoring.list_backups,
    "check": lambda: for_each_repo(backups.check_archiving),
    "expire": _expire,
    "record-predecessor": lambda identifier: for_each_repo(
        lambda repo: repo.push_marker(backups.PREDECESSOR + identifier)
    ),
    "repair": uploader.repair_conflicts,
    "flush": uploader.flush,
    "compare-with-archive": compare_with_archive,
    "prove": _run_restore_test_now,
    # Copies
    "clusters": restoring.clusters_with_backups,
    "is-archiving": restoring.is_archiving,
    "end-of-wal": restoring.end_of_wal,
    "plan": lambda: restoring.plan_restore(_read_json_from_stdin()),
    "copy-state": restoring.copy_state,
    "start-copy": restoring.start_restored_instance,
    "remove": lambda name, flag="": restoring.remove_copy(name, force=flag == "--force"),
    "prepare-bootstrap": lambda: restoring.prepare_bootstrap(_read_json_from_stdin()),
    # Cutover
    "prepare-cutover": lambda name: restoring.prepare_cutover(name, _read_json_from_stdin()),
    "take-place": datadirs.swap_copy_into_pgdata,
    "give-back": datadirs.revert_copy_swap,
    "bring-back": datadirs.reinstate_old_primary_data,
    "keep-for-undo": _keep_for_undo,
    "record-cutover": lambda name: Spool(host.own_stanza()).add_marker(name),
    "let-archive": promotion.resume_archiving_and_jobs,
    "discard": datadirs.discard_set_aside_data,
    "hold-place": lambda flag="": datadirs.add_placeholder(vacate=flag == "--vacate"),
    "give-place": datadirs.remove_placeholder,
    "holds-lock": cluster.holds_leader_lock,
    "resume": cluster.resume_patroni,
}


def main() -> int:
    """Run one command. On failure, print the reason to standard error and return 1."""
    name, *arguments = sys.argv[1:] or [""]
    if name not in COMMANDS:
        print(f"invalid choice: {name!r} (choose from {', '.join(COMMANDS)})", file=sys.stderr)
        return 2
    os.umask(0o077)
    try:
        result = COMMANDS[name](*arguments)
    except Exception as error:  # noqa: BLE001 (kbpg shows this line to the user)
        print(describe_error(error), file=sys.stderr)
        return 1
    if result is not None:
        print(json.dumps(result))
    return 0
