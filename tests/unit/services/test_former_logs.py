"""Saving and reading the logs of removed containers, with real shells and a fake Docker."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Runtime
from kbpg.hosts.host import Output
from kbpg.operations.attach import LogRequest
from kbpg.services import saved_logs
from kbpg.services.saved_logs import RETIRED_PREFIX, remove_container_keeping_log, remove_retired_containers

pytestmark = pytest.mark.external

# A container is a directory with its log: lines that begin with their time, as `docker logs --timestamps` has them
DOCKER = r"""#!/bin/sh
cd "$(dirname "$0")/containers" || exit
verb=$1; shift
for last; do :; done
missing() { echo "Error response from daemon: No such container: $last" >&2; exit 1; }
case $verb in
  ps) ls | grep kbpg-former- | grep -e "$(echo "$*" | sed 's/.*name=\([^ ]*\).*/\1/')"; exit 0 ;;
  rename) [ ! -e "$1/stuck" ] && mv "$1" "$2"; exit ;;
esac
[ -d "$last" ] || missing
case $verb in
  rm) rm -r "$last" ;;
  inspect) echo --volumes ;;
  logs)
    [ ! -e "$last/unreadable" ] || { echo "configured logging driver does not support reading" >&2; exit 1; }
    times= tail=+1 since=
    while [ $# -gt 1 ]; do
      case $1 in
        --timestamps) times=yes ;;
        --tail) tail=$2; shift ;;
        --since)
          since=$(echo "$2" | sed 's/^\([0-9]*\)h\([0-9]*\)m$/-\1 hour -\2 min/'); shift
          since=$(date -u -d "$since" +%Y-%m-%dT%H:%M:%S) ;;
      esac
      shift
    done
    tail -n "$tail" "$last/log" | awk -v since="$since" '$0 >= since' |
      if [ "$times" ]; then cat; else sed 's/2[0-9T:.-]*Z //g'; fi ;;
esac
"""


class Scenario:
    """A host whose shell and files are real."""

    def __init__(self, root: Path) -> None:
        self.containers = root / "containers"
        self.containers.mkdir()
        (root / "docker").write_text(DOCKER)
        (root / "docker").chmod(0o755)
        self.environment = {**os.environ, "PATH": f"{root}:{os.environ['PATH']}", "TZ": "UTC"}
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
        (self.containers / name).mkdir()
        log = "".join(f"2020-11-23T{line[:5]}:00.000000000Z {line[6:]}\n" for line in lines)
        (self.containers / name / "log").write_text(log)

    def replace(self, name: str, *lines: str) -> None:
        """Replace it, and wait until its log is saved."""
        with remove_container_keeping_log(self.runtime, name, 10):
            self.start(name, *lines)
        until(lambda: not self.waiting() and self.logs.exists(), "the former containers to be removed")
        subprocess.run(["flock", self.logs, "true"], timeout=HANG_TIMEOUT, check=True)  # old ones go last

    def waiting(self) -> list[str]:
        return [path.name for path in self.containers.iterdir() if path.name.startswith(RETIRED_PREFIX)]

    def shown(self, **how: Any) -> list[str]:
        argv = LogRequest("patroni", **how).command(str(self.logs))
        pipe = subprocess.PIPE
        with subprocess.Popen(argv, env=self.environment, stdin=pipe, stdout=pipe, text=True) as running:
            assert running.stdout
            lines = running.stdout.read().splitlines()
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
    assert scenario.shown(lines=5) == ["one", "two", "three"]


def test_lines_of_all_containers_come_once_and_in_order(thrice: Scenario) -> None:
    assert thrice.shown(since="2020-11-23") == ["one", "two", "three", "four", "five", "six"]
    assert thrice.shown(since="2020-11-23T11:00:00Z") == ["two", "three", "four", "five", "six"]
    assert thrice.shown(since="2020-11-23T14:30:00+01:00") == ["five", "six"]
    assert thrice.shown(since="2020-11-23T11:00:00Z", lines=4) == ["three", "four", "five", "six"]


@pytest.mark.parametrize("lines", range(8))
def test_the_last_lines_span_as_many_containers_as_needed(lines: int, thrice: Scenario) -> None:
    everything = ["one", "two", "three", "four", "five", "six"]
    assert thrice.shown(lines=lines) == everything[max(0, 6 - lines) :]
    assert thrice.shown(lines=lines, follow=True) == everything[max(0, 6 - lines) :]


def test_since_a_duration(thrice: Scenario) -> None:
    minutes = int(time.time() - 1_606_131_000) // 60  # 2020-11-23T11:30:00Z
    assert thrice.shown(since=f"{minutes // 60}h{minutes % 60}m") == ["three", "four", "five", "six"]


def test_a_long_line_is_reassembled(scenario: Scenario) -> None:
    """Docker splits it and timestamps each piece, so a password could span two of them."""
    stamp = "2020-11-23T12:00:00.000000000Z "
    line = "x" * 16380 + "password" + "y" * 20000
    pieces = "".join(stamp + line[at : at + 16384] for at in range(0, len(line), 16384))
    (scenario.containers / "patroni/log").write_text(f"{pieces}\n")
    scenario.replace("patroni", "13:00 next")
    assert scenario.shown(lines=2) == [line, "next"]


def test_an_unreadable_log_does_not_block_the_replacement(scenario: Scenario) -> None:
    (scenario.containers / "patroni/unreadable").touch()
    scenario.replace("patroni", "12:00 three")
    assert list(scenario.logs.iterdir()) == []
    assert scenario.shown(lines=5) == ["three"]


def test_a_container_that_cannot_be_renamed_is_removed(scenario: Scenario) -> None:
    (scenario.containers / "patroni/stuck").touch()
    scenario.replace("patroni", "12:00 three")
    assert scenario.shown(lines=5) == ["three"]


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
    assert scenario.shown(lines=9) == ["more", "more", "last"]


def test_containers_with_unsaved_logs_are_removed_with_the_cluster(thrice: Scenario) -> None:
    remove_retired_containers(thrice.host)
    assert sorted(path.name for path in thrice.containers.iterdir()) == ["patroni", "patroni-exporter"]
    remove_retired_containers(thrice.host)
