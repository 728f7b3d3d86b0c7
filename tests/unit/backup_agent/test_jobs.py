"""Jobs in real detached processes."""

import sys
import time

import pytest

from kbpg.backup.agent import host, restoring
from kbpg.backup.agent.jobs import DONE, FAILED, INTERRUPTED, RUNNING, Job

PROGRAM = """
import os, signal, sys
from pathlib import Path
from kbpg.backup.agent import host, jobs

host.STATE, host.TEMPORARY = (Path(__file__).with_name(name) for name in ("state", "temporary"))
actions = {"finish": lambda: 42, "fail": lambda: 1 / 0, "die": lambda: os._exit(9), "hang": signal.pause}
jobs.Job(sys.argv[2]).run(lambda job, request: actions[request["action"]]())
"""


@pytest.fixture
def job(disk, tmp_path, monkeypatch):
    (tmp_path / "agent.py").write_text(PROGRAM)
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "agent.py")])
    yield Job("restore")
    Job("restore").cancel()


pytestmark = pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning")  # by design


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        ("finish", {"status": DONE, "result": 42}),
        ("fail", {"status": FAILED, "error": "ZeroDivisionError: division by zero"}),
        ("die", {"status": INTERRUPTED, "error": "the restore job was killed"}),
    ],
)
def test_a_later_command_finds_the_outcome(job, action, expected):
    job.start({"action": action})
    state = Job("restore").wait(float("inf"))
    assert {key: state[key] for key in expected} == expected


def test_a_cancelled_job_is_killed_and_forgotten(job):
    job.start({"action": "hang"})
    assert job.wait(0)["status"] == restoring.copy_state()["status"] == RUNNING
    job.cancel()
    assert (job.is_running(), job.state()) == (False, {})


def test_a_new_job_replaces_a_running_one(job):
    job.start({"action": "hang"})
    job.start({"action": "finish"})
    assert job.wait(float("inf"))["result"] == 42


def test_a_truncated_state_file_is_no_job(job):
    (host.STATE / "job-restore.json").write_text('{"status": "do')
    assert job.state() == {}


@pytest.mark.parametrize(("status", "exists"), [(DONE, False), (FAILED, True), (RUNNING, True)])
def test_a_missing_failed_or_killed_copy_is_not_offered(job, disk, status, exists):
    if exists:
        (disk / "copy-restored").mkdir()
    job.update(status=status, started=0)
    assert restoring.copy_state() == {}


def test_a_copy_ages_after_its_load_was_killed(job, disk):
    (disk / "copy-restored").mkdir()
    yesterday = time.time() - 86400
    job.update(status=DONE, started=yesterday, finished=yesterday + 60)
    Job("load").update(status=RUNNING, started=yesterday + 60)
    state = restoring.copy_state()
    assert state["idle"] > state["seconds"]
