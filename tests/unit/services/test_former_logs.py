"""Saving and reading the logs of removed containers, with real shells and a fake Docker."""

import json
import subprocess
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.docker_logs import append_log, install_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.cluster.startup import FailedStartsFact
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.journal import JournalEntry
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output
from kbpg.health.queries import LogsFact
from kbpg.on_host.log_parsing.lines import LineSplitter
from kbpg.operations.logs.transfer import LogRequest
from kbpg.services import saved_logs
from kbpg.services.docker_logs import logs_command
from kbpg.services.saved_logs import RETIRED_PREFIX, remove_container_keeping_log, remove_retired_containers
from kbpg.steps.resources.container import read_log_tail

pytestmark = pytest.mark.external


class Scenario:
    """A host whose shell and files are real."""

    def __init__(self, root: Path) -> None:
        self.containers = root / "containers"
        self.environment = install_docker(root)
        self.root = root
        self.logs = root / "opt/keybuzz/kbpg/logs"
        self.host = FakeHost("db-1", programs={"sh": self._sh, "docker": self._docker})

    def _sh(self, host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        return self._run("sh", argv)

    def _docker(self, host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        return self._run("docker", argv)

    def _run(self, program: str, argv: Sequence[str]) -> Output:
        below = [word.replace("/opt/", f"{self.root}/opt/") for word in argv]
        done = subprocess.run(
            [program, *below],
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=HANG_TIMEOUT,
            check=False,
        )
        return Output(done.returncode, done.stdout, done.stderr)

    @property
    def runtime(self) -> Runtime:
        runtime = make_cluster_runtime(context(), {"db-1": self.host}, FakeHost("controller"))
        return runtime.for_place("db-1")

    def start(self, name: str, *lines: str) -> None:
        """Start a container with a log: "HH:MM text"."""
        append_log(self.root, name, *lines)

    def replace(self, name: str, *lines: str) -> None:
        """Replace it, and wait until its log is saved."""
        with remove_container_keeping_log(self.runtime, name, 10):
            self.start(name, *lines)
        until(lambda: not self.waiting() and self.logs.exists(), "the former containers to be removed")
        subprocess.run(["flock", self.logs, "true"], timeout=HANG_TIMEOUT, check=True)  # old ones go last

    def waiting(self) -> list[str]:
        return [path.name for path in self.containers.iterdir() if path.name.startswith(RETIRED_PREFIX)]

    def shown(self, **how: Any) -> list[str]:
        argv = LogRequest(**how).command("patroni", str(self.logs))
        pipe = subprocess.PIPE
        with subprocess.Popen(argv, env=self.environment, stdin=pipe, stdout=pipe) as running:
            assert running.stdout
            lines = [line.text for line in LineSplitter().split(running.stdout.read())]
            assert running.wait(HANG_TIMEOUT) == 0
        return lines


@pytest.fixture
def scenario(tmp_path: Path) -> Scenario:
    scenario = Scenario(tmp_path)
    scenario.start("patroni", "10:00 one", "11:00 two")
    return scenario


@pytest.fixture
def thrice(scenario: Scenario) -> Scenario:
    """Return a host whose second container has just been removed, with its log not yet saved."""
    scenario.replace("patroni", "12:00 three", "13:00 four")
    scenario.start("patroni-exporter", "12:00 somebody else's")
    scenario.host.run(["sh", "-c", saved_logs._STOP_AND_RENAME, "kbpg-take-away", "patroni", "10"])
    scenario.start("patroni", "14:00 five", "15:00 six")
    return scenario


def test_the_log_of_a_replaced_container_is_saved_for_root_only(scenario: Scenario) -> None:
    scenario.replace("patroni", "12:00 three")
    (file,) = scenario.logs.iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    assert scenario.logs.stat().st_mode & 0o777 == 0o700
    assert scenario.shown() == ["one", "two", "three"]


def test_lines_of_all_containers_come_once_and_in_order(thrice: Scenario) -> None:
    assert thrice.shown(since="2020-11-23") == ["one", "two", "three", "four", "five", "six"]
    assert thrice.shown(since="2020-11-23T11:00") == ["two", "three", "four", "five", "six"]
    assert thrice.shown(until="2020-11-23T12:30") == ["one", "two", "three"]
    assert thrice.shown(tail=3) == ["five", "six"]


def test_a_container_with_a_longer_name_is_not_a_predecessor(scenario: Scenario) -> None:
    scenario.start("patroni-2", "09:00 somebody else's")
    scenario.replace("patroni-2")
    assert scenario.shown() == ["one", "two"]


def test_the_reader_exits_when_its_input_closes(scenario: Scenario) -> None:
    """A program that writes nothing would never notice a closed pipe."""
    (scenario.containers / "patroni/silent").touch()
    argv = LogRequest(follow=True).command("patroni", str(scenario.logs))
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, env=scenario.environment, stdin=pipe, stdout=pipe) as running:
        assert running.stdout.readline() == b"\n"
        assert int(running.stdout.readline())
        running.communicate(timeout=HANG_TIMEOUT)  # returns once docker has closed its output


def test_a_long_line_is_reassembled(scenario: Scenario) -> None:
    """Docker splits it and timestamps each piece, so a password could span two of them."""
    stamp = "2020-11-23T12:00:00.000000000Z "
    line = "x" * 16380 + "password" + "y" * 20000
    pieces = "".join(stamp + line[at : at + 16384] for at in range(0, len(line), 16384))
    (scenario.containers / "patroni/log").write_text(f"{pieces}\n")
    scenario.replace("patroni", "13:00 next")
    assert scenario.shown() == [line, "next"]


def test_an_unreadable_log_does_not_block_the_replacement(scenario: Scenario) -> None:
    (scenario.containers / "patroni/unreadable").touch()
    scenario.replace("patroni", "12:00 three")
    assert list(scenario.logs.iterdir()) == []
    assert scenario.shown() == ["three"]


def test_a_container_that_cannot_be_renamed_is_removed(scenario: Scenario) -> None:
    (scenario.containers / "patroni/stuck").touch()
    scenario.replace("patroni", "12:00 three")
    assert scenario.shown() == ["three"]


def test_no_log_is_saved_on_a_nearly_full_disk(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_logs, "MIN_FREE_BYTES", 1 << 60)
    scenario.replace("patroni", "12:00 three")
    assert list(scenario.logs.iterdir()) == []


def test_the_oldest_logs_are_deleted_first(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    for hour in (12, 13, 14):
        scenario.replace("patroni", f"{hour}:00 more")
    size = max(file.stat().st_size for file in scenario.logs.iterdir())
    monkeypatch.setattr(saved_logs, "MAX_TOTAL_BYTES", 2 * size + 10)
    kept = sorted(scenario.logs.iterdir())[-1:]
    scenario.replace("patroni", "15:00 last")
    assert sorted(scenario.logs.iterdir())[:-1] == kept
    assert scenario.shown() == ["more", "more", "last"]


def test_containers_with_unsaved_logs_are_removed_with_the_cluster(thrice: Scenario) -> None:
    remove_retired_containers(thrice.host)
    assert sorted(path.name for path in thrice.containers.iterdir()) == ["patroni", "patroni-exporter"]
    remove_retired_containers(thrice.host)


# --- Zero bytes, at which Docker stops reading ---

AFTER = 'three\t"a","stream":"b" \\n \\ <é> \x1b%s'


def record(time: str, text: str) -> str:
    """Return a line as Docker writes it."""
    fields = {"log": text, "stream": "stderr", "time": time}
    return json.dumps(fields, separators=(",", ":"), ensure_ascii=False).replace("<", "\\u003c") + "\n"


@pytest.fixture(params=["", '{"log":"cut'], ids=["between records", "in a record"])
def damaged(scenario: Scenario, request: pytest.FixtureRequest) -> Scenario:
    """Docker prints only the lines before the damage."""
    log = scenario.containers / "patroni/json.log"
    log.with_suffix(".log.1").write_text(record("2020-11-23T10:00:00Z", "one\n"))
    log.write_text(
        record("2020-11-23T11:00:00.5Z", "two\n")
        + request.param
        + "\0" * 4096
        + record("2020-11-23T12:00:00.000000001Z", f"{AFTER}\n")
        + record("2020-11-23T13:00:00.25Z", "fo")
        + record("2020-11-23T13:00:00.25Z", "ur\n"),
        encoding="utf-8",
    )
    return scenario


def test_the_lines_after_zero_bytes_are_shown(damaged: Scenario) -> None:
    assert damaged.shown() == ["one", "two", AFTER, "four"]
    assert damaged.shown(tail=3) == [AFTER, "four"]
    assert damaged.shown(since="2020-11-23T11:00:00.500000001Z") == [AFTER, "four"]
    assert damaged.shown(until="2020-11-23T12:00:00.000000001Z") == ["one", "two", AFTER]


def test_the_lines_after_zero_bytes_are_saved(damaged: Scenario) -> None:
    damaged.replace("patroni", "14:00 five")
    assert damaged.shown() == ["one", "two", AFTER, "four", "five"]


def test_following_begins_after_zero_bytes(damaged: Scenario) -> None:
    damaged.shown(follow=True)
    assert (damaged.root / "last-options").read_text().startswith("--tail 2 --follow ")


def test_docker_reads_a_tail_without_zero_bytes(damaged: Scenario) -> None:
    assert damaged.shown(tail=2) == ["one", "two"]


def test_the_evidence_has_the_lines_after_zero_bytes(damaged: Scenario) -> None:
    assert read_log_tail(damaged.runtime, "patroni")[-1] == "  four"
    for fact in (LogsFact(("patroni",)), FailedStartsFact()):
        assert damaged.host.run(["sh", "-c", fact.script]).stdout.endswith("\nfour\n")


def test_recent_lines_are_found_after_zero_bytes(damaged: Scenario) -> None:
    with (damaged.containers / "patroni/json.log").open("a") as log:
        log.write(record(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S}Z", "now\n"))
    assert damaged.host.run(logs_command("patroni", "--since", "600s")).stdout == "now\n"


def test_the_journal_knows_that_reading_a_log_changes_nothing() -> None:
    assert JournalEntry(datetime.now(UTC), "db-1", tuple(logs_command("patroni")), 0, 0.1).is_read_only
