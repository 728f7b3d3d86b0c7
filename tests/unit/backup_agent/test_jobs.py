"""Jobs in real detached processes."""

import sys
import time

import pytest
from tests.fakes.agent_replies import PLANNED

from kbpg.on_host.backup import host, restoring
from kbpg.on_host.backup.jobs import Job
from kbpg.on_host.backup.messages import (
    DONE,
    FAILED,
    INTERRUPTED,
    RUNNING,
    JobState,
    RestoreCopy,
    RestoreGoal,
)
from kbpg.on_host.backup.planner import Target
from kbpg.on_host.codec import to_json

PROGRAM = """
import os, signal, sys
from pathlib import Path
from kbpg.on_host.backup import host, jobs, messages

host.STATE, host.TEMPORARY = (Path(__file__).with_name(name) for name in ("state", "temporary"))
actions = {"finish": lambda: 42, "fail": lambda: 1 / 0, "die": lambda: os._exit(9), "hang": signal.pause}
jobs.Job(sys.argv[2]).run(messages.RestoreCopy.handled_by(lambda request: actions[request.text]()))
"""


def request(action):
    return RestoreCopy.as_planned(RestoreGoal(text=action, target=Target()), PLANNED)


@pytest.fixture
def job(disk, tmp_path, monkeypatch):
    (tmp_path / "agent.py").write_text(PROGRAM)
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "agent.py")])
    yield Job("restore")
    Job("restore").cancel()


pytestmark = pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning")  # by design


@pytest.mark.external
@pytest.mark.parametrize(
    ("action", "expected"),
    [
        ("finish", {"status": DONE, "result": 42}),
        ("fail", {"status": FAILED, "error": "ZeroDivisionError: division by zero"}),
        ("die", {"status": INTERRUPTED, "error": "the restore job was killed"}),
    ],
)
def test_a_later_command_finds_the_outcome(job, action, expected):
    job.start(request(action))
    state = Job("restore").wait(float("inf"))
    assert {key: getattr(state, key) for key in expected} == expected


@pytest.mark.external
def test_a_cancelled_job_is_killed_and_forgotten(job):
    job.start(request("hang"))
    assert job.wait(0).status == RUNNING
    assert restoring.find_copy().request.text == "hang"
    job.cancel()
    assert (job.is_running(), job.state()) == (False, JobState())


@pytest.mark.external
def test_a_new_job_replaces_a_running_one(job):
    job.start(request("hang"))
    job.start(request("finish"))
    assert job.wait(float("inf")).result == 42


def test_a_truncated_state_file_is_no_job(job):
    (host.STATE / "job-restore.json").write_text('{"status": "do')
    assert job.state() == JobState()


@pytest.mark.parametrize(("status", "exists"), [(DONE, False), (FAILED, True), (RUNNING, True)])
def test_a_missing_failed_or_killed_copy_is_not_offered(job, disk, status, exists):
    if exists:
        (disk / "copy-restored").mkdir()
    job.update(status=status, started=0)
    assert restoring.find_copy() is None


def test_a_copy_ages_after_its_load_was_killed(job, disk):
    (disk / "copy-restored").mkdir()
    yesterday = time.time() - 86400
    job.update(status=DONE, request=to_json(request("finish")), started=yesterday, finished=yesterday + 60)
    Job("load").update(status=RUNNING, started=yesterday + 60)
    state = restoring.find_copy()
    assert state.idle > state.seconds
