"""A leftover PgBouncer pause is reported once, resumed if necessary, and its state file removed."""

import time
from collections.abc import Sequence
from datetime import UTC, datetime

import pytest
from tests.fakes.fake_host import FakeFile, FakeHost
from tests.fakes.small_cluster import PROXIES, context, knowing, looking, runtime

from kbpg.cluster.pooler_pause import clear_leftover_pauses
from kbpg.common.errors import NotConverged
from kbpg.engine.compare import compare
from kbpg.engine.model import Change, Placed, Runtime
from kbpg.engine.transport.host import Output
from kbpg.services.files import FileState
from kbpg.services.state_file import PAUSE_STATE
from kbpg.steps.resources.patroni import NoLeftoverPgBouncerPause

CONTEXT = context()
NOTE = PAUSE_STATE.fact(CONTEXT)
BEGAN = "2026-11-23T16:00:00Z switchover from db-1 to db-2: pausing the clients of pgbouncer"
ENDED = "2026-11-23T16:00:01Z kbpg was killed or lost its connection: the guard let the clients of pgbouncer resume"
FAILED = "2026-11-23T16:00:01Z kbpg was killed or lost its connection: the guard could not resume pgbouncer"


def docker(host: FakeHost, words: Sequence[str], _: bytes) -> Output:
    return Output(0, "")


def remove(host: FakeHost, words: Sequence[str], _: bytes) -> Output:
    host.files.pop(words[-1], None)
    return Output(0, "")


def proxies(**notes: str) -> dict[str, FakeHost]:
    """Return proxies, some of them with a pause state file."""
    found = {name: FakeHost(name, programs={"docker": docker, "rm": remove}) for name in PROXIES}
    for name, text in notes.items():
        found[name.replace("_", "-")].files[PAUSE_STATE.path(CONTEXT)] = FakeFile(text.encode())
    return found


def there(hosts: dict[str, FakeHost], place: str = "cluster") -> Runtime:
    notes = {name: host.files.get(PAUSE_STATE.path(CONTEXT)) for name, host in hosts.items()}
    answers = {
        name: {NOTE.key: FileState("0:0", 0o600, "", note.content.decode()) if note else None}
        for name, note in notes.items()
    }
    return runtime(place, hosts, answers)


def resumed(host: FakeHost) -> bool:
    return ["docker", "exec", "pgbouncer", "sh", "-c", "kill -USR2 1"] in host.journal


def test_no_state_file_means_no_change() -> None:
    found = compare(
        Placed("px-1", NoLeftoverPgBouncerPause(CONTEXT)), knowing({"px-1": {NOTE.key: None}}, "px-1")
    )
    assert found.change is None


def test_state_file_is_shown_in_the_plan() -> None:
    state = FileState("0:0", 0o600, "", f"{BEGAN}\n{ENDED}\n")
    found = compare(
        Placed("px-1", NoLeftoverPgBouncerPause(CONTEXT)), knowing({"px-1": {NOTE.key: state}}, "px-1")
    )
    assert found.change is not None
    assert found.lines == ("an earlier kbpg run paused PgBouncer and did not resume it:", BEGAN, ENDED)


@pytest.mark.parametrize(("last", "resumes"), [(ENDED, False), (FAILED, True), ("", True)])
def test_leftover_pause_is_resumed_and_its_state_file_removed(last: str, resumes: bool) -> None:
    hosts = proxies(px_1=f"{BEGAN}\n{last}\n")
    NoLeftoverPgBouncerPause(CONTEXT).fix(there(hosts, "px-1"), Change({}, {}))
    assert resumed(hosts["px-1"]) is resumes
    assert PAUSE_STATE.path(CONTEXT) not in hosts["px-1"].files


def test_next_command_reports_and_clears_a_leftover_pause() -> None:
    hosts = proxies(px_2=f"{BEGAN}\n{FAILED}\n")
    assert clear_leftover_pauses(there(hosts)) == {"px-2": (BEGAN, FAILED)}
    assert resumed(hosts["px-2"])
    assert not hosts["px-1"].journal
    assert clear_leftover_pauses(there(hosts)) == {}


@pytest.mark.parametrize(
    ("said", "stays"),
    [
        ("Cannot connect to the Docker daemon at unix:///var/run/docker.sock", True),
        ("Error response from daemon: container 1f2e is not running", False),
        ("Error response from daemon: No such container: pgbouncer", False),
    ],
)
def test_state_file_is_kept_if_resume_fails(said: str, stays: bool) -> None:
    hosts = proxies(px_1=f"{BEGAN}\n{FAILED}\n")
    hosts["px-1"].programs["docker"] = lambda *_: Output(1, "", said)
    lines = clear_leftover_pauses(there(hosts))["px-1"]
    assert (PAUSE_STATE.path(CONTEXT) in hosts["px-1"].files) is stays
    assert any(said in line for line in lines) is stays
    if stays:
        with pytest.raises(NotConverged, match="could not resume PgBouncer"):
            NoLeftoverPgBouncerPause(CONTEXT).fix(there(hosts, "px-1"), Change({}, {}))


@pytest.mark.usefixtures("clock")
def test_next_command_leaves_an_extended_pause_to_its_guard() -> None:
    now = datetime.fromtimestamp(time.time(), UTC).isoformat()
    text = f"{now} switchover: pausing the clients\n{now} the pause was extended to 30 s for a checkpoint\n"
    hosts = proxies(px_1=text)
    versions = iter([text, text, text + ENDED])

    def read_state_file(name: str) -> dict[str, object]:
        return {NOTE.key: FileState("0:0", 0o600, "", next(versions)) if name == "px-1" else None}

    assert clear_leftover_pauses(looking(hosts, CONTEXT, read_state_file))["px-1"][-1] == ENDED
    assert not resumed(hosts["px-1"])
