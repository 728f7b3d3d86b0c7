"""pgBackRest fails at once if a lock is held, even by another node's upload."""

import pytest

from kbpg.on_host.backup import repository
from kbpg.on_host.backup.repository import LOCK_BUSY, PgBackRestError, Repo, run_pgbackrest, run_with_progress

pytestmark = pytest.mark.external

RUNNERS = pytest.mark.parametrize(
    "run",
    [run_pgbackrest, lambda argv: run_with_progress(argv, lambda percent: None)],
    ids=["plain", "progress"],
)


class FailsOnce:
    def __init__(self, directory, code):
        self._calls = directory / "calls"
        script = f'echo >> "$0"; [ $(wc -l < "$0") -gt 1 ] || {{ echo "ERROR: the cause"; exit {code}; }}'
        self.argv = ["sh", "-c", script, str(self._calls)]

    @property
    def calls(self):
        return len(self._calls.read_text())


@RUNNERS
def test_a_command_waits_for_its_lock(tmp_path, run):
    command = FailsOnce(tmp_path, LOCK_BUSY)
    run(command.argv)
    assert command.calls == 2


@RUNNERS
def test_no_other_failure_is_repeated(tmp_path, run):
    with pytest.raises(PgBackRestError, match="the cause"):
        run(FailsOnce(tmp_path, 55).argv)


@RUNNERS
def test_a_lock_that_stays_busy_is_reported(tmp_path, monkeypatch, run):
    monkeypatch.setattr(repository, "LOCK_TIMEOUT", 0)
    with pytest.raises(PgBackRestError, match="the cause"):
        run(FailsOnce(tmp_path, LOCK_BUSY).argv)


def test_the_result_of_a_restore_test_waits_for_a_long_backup(tmp_path, monkeypatch):
    command = FailsOnce(tmp_path, LOCK_BUSY)
    monkeypatch.setattr(repository, "LOCK_TIMEOUT", 0)
    monkeypatch.setattr(Repo, "argv", lambda *_: command.argv)
    Repo(1, "kb-1").annotate("20260101-000000F", {"result": "passed"})
    assert command.calls == 2
