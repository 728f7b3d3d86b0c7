"""Reading journals: current and older formats, and damaged, unrelated or malicious files."""

import fcntl
import json
import os
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kbpg.common.secret import Secret
from kbpg.common.version import kbpg_version
from kbpg.engine import journal as journals
from kbpg.engine.journal import Journal, Redactor, RunRecord, matching_runs, parse_journal, run_metadata

NAME = "20261128T061003Z-apply-all-12345.jsonl"
OLD = (
    '{"time": "2026-11-28T06:10:04.437Z", "host": "db-2", "command": ["rm", "-f", "/x"], "status": 1,'
    ' "seconds": 0.5, "sent": 3, "received": 40}\n'
    '{"time": "2026-11-28T06:10:03.437Z", "host": "db-1", "command": ["take the lock"], "status": 0,'
    ' "seconds": 0.01, "sent": 0, "received": 0}\n'
)


def written(directory: Path, *, code: int | None = 0, ending: str = "") -> RunRecord:
    about = run_metadata(["apply-all", "--host", "db-1", "hunter22"], Path("inventory.yaml"))
    journal = Journal(directory, "apply-all", Redactor([Secret("hunter22")]), about)
    with journal:
        journal.record("db-1", ["read", "date"], status=0, seconds=0.25)
        journal.record("db-2", ["docker", "restart", "x"], status="timeout", seconds=2)
    if code is not None:
        journal.record_exit(code, ending)
    (name,) = journals.list_journal_files(directory)
    return journals.read_journal(directory, name)


def test_run_metadata_and_exit_status_are_read_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SUDO_USER", "alice")
    record = written(tmp_path, code=1, ending="db-2: no answer with hunter22")
    assert record.who is not None
    assert record.who.count("@") == 1
    assert (record.sudo_user, record.kbpg, record.command) == ("alice", kbpg_version(), "apply-all")
    assert record.arguments == ("apply-all", "--host", "db-1", "***")
    assert record.inventory == str(Path.cwd() / "inventory.yaml")
    assert (record.code, record.ending) == (1, "db-2: no answer with ***")
    assert (record.hosts, record.modifying_command_count, record.damaged, record.running) == (
        ("db-2", "db-1"),
        1,
        0,
        False,
    )
    assert [entry.status for entry in record.entries] == ["timeout", 0]


def test_killed_run_has_no_exit_record(tmp_path: Path) -> None:
    record = written(tmp_path, code=None)
    assert (record.code, record.ending, record.running) == (None, None, False)
    assert record.who is not None


def test_running_process_is_detected(tmp_path: Path) -> None:
    with Journal(tmp_path, "apply-all", Redactor(), run_metadata([], Path("i"))) as journal:
        journal.record("db-1", ["true"], status=0, seconds=0)
        (name,) = journals.list_journal_files(tmp_path)
        assert journals.read_journal(tmp_path, name).running
    assert not journals.read_journal(tmp_path, name).running


def test_run_without_commands_writes_no_exit_record(tmp_path: Path) -> None:
    with Journal(tmp_path / "journal", "plan", Redactor()) as journal:
        pass
    journal.record_exit(0, "")
    assert not (tmp_path / "journal").exists()


def test_journal_is_written_even_if_its_file_is_locked(tmp_path: Path) -> None:
    with Journal(tmp_path, "apply-all", Redactor(), run_metadata([], Path("i"))) as journal:
        assert journal.path is not None
        journal.path.touch()
        with journal.path.open() as other:
            fcntl.flock(other, fcntl.LOCK_SH)
            journal.record("db-1", ["true"], status=0, seconds=0)
    assert len(journals.read_journal(tmp_path, journal.path.name).entries) == 1


def test_old_journal_format_is_read() -> None:
    record = parse_journal(NAME, OLD)
    assert (record.id, record.command) == ("20261128T061003Z-apply-all-12345", "apply-all")
    assert (record.who, record.arguments, record.code, record.seconds) == (None, None, None, None)
    assert [entry.host for entry in record.entries] == ["db-1", "db-2"]
    assert record.duration_seconds == pytest.approx(1.937)
    assert (record.entries[1].sent, record.entries[1].received) == (3, 40)


@pytest.mark.parametrize(
    ("command", "looks"),
    [
        (["read", "date"], True),
        (["take the lock"], True),
        (["docker", "inspect", "patroni"], True),
        (["docker", "image", "inspect", "x"], True),
        (["PATCH", "/config", '{"kbpg_wakes_patroni": null}'], True),
        (["PATCH", "/config", '{"ttl": 30}'], False),
        (["docker", "image", "rm", "x"], False),
        (["docker", "exec", "patroni", "psql"], False),
        (["sh", "-c", "cat x"], False),
        (["SQL", "postgres", "ALTER ROLE x"], False),
        (["write", "/opt/x", "0:0", "0600"], False),
        ([], False),
    ],
)
def test_only_known_commands_count_as_read_only(command: list[str], looks: bool) -> None:
    line = {"time": "2026-11-28T06:10:04Z", "host": "a", "command": command, "status": 0, "seconds": 0}
    (entry,) = parse_journal(NAME, json.dumps(line)).entries
    assert entry.is_read_only is looks


def test_entries_can_be_filtered_by_host_and_modification() -> None:
    record = parse_journal(NAME, OLD)
    assert [entry.host for entry in record.filter_entries(["db-1"]).entries] == ["db-1"]
    assert [entry.command for entry in record.filter_entries(acts=True).entries] == [("rm", "-f", "/x")]
    assert record.filter_entries() == record


@pytest.mark.parametrize(
    "line",
    [
        "{",
        "[" * 100_000,
        "9" * 10_000,
        "null",
        "[]",
        '"event"',
        '{"event": "begin"}',
        '{"event": "later"}',
        '{"event": ["begin"]}',
        OLD.splitlines()[0].replace("0.5", "1e999"),
        OLD.splitlines()[0].replace("0.5", "NaN"),
        OLD.splitlines()[0].replace("0.5", "true"),
        OLD.splitlines()[0].replace('"status": 1', '"status": null'),
        OLD.splitlines()[0].replace("2026", "0001"),
        OLD.splitlines()[0].replace("437Z", "437"),
        OLD.splitlines()[0].replace('["rm", "-f", "/x"]', '"rm"'),
    ],
)
def test_a_damaged_line_is_counted(line: str) -> None:
    record = parse_journal(NAME, line + "\n" + OLD)
    assert (record.damaged, len(record.entries)) == (1, 2)


def test_control_characters_are_escaped() -> None:
    line = {
        "time": "2026-11-28T06:10:04Z",
        "host": "a\x1b[31m",
        "command": ["e\u202evil", "\ud800", "two\nlines"],
        "status": "\x07",
        "seconds": 0,
    }
    (entry,) = parse_journal(NAME, json.dumps(line)).entries
    assert entry.host == "a\\x1b[31m"
    assert entry.command == ("e\\u202evil", "\\ud800", "two\nlines")
    assert entry.status == "\\x07"


lines = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(["time", "host", "command", "status", "seconds", "sent", "event", "who", "exit"]),
            inner,
            max_size=9,
        )
    ),
    max_leaves=12,
)


@settings(max_examples=300)
@given(st.lists(lines.map(json.dumps) | st.text(max_size=40), max_size=4), st.integers(0, 60))
def test_any_content_can_be_parsed(content: list[str], cut: int) -> None:
    record = parse_journal(NAME, "\n".join(content) + OLD[:cut])
    assert record.duration_seconds >= 0
    assert record.modifying_command_count >= 0
    assert all(text.isprintable() for text in record.hosts)


def test_non_journal_files_are_skipped_or_reported(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("x")
    (tmp_path / NAME).write_text(OLD)
    (tmp_path / "20261128T061004Z-plan-1.jsonl").mkdir()
    (tmp_path / "20261128T061005Z-plan-1.jsonl").symlink_to(tmp_path / NAME)
    (tmp_path / "99999999T999999Z-plan-1.jsonl").write_text(OLD)
    os.mkfifo(tmp_path / "20261128T061006Z-plan-1.jsonl")
    names = journals.list_journal_files(tmp_path)
    assert "notes.txt" not in names
    assert journals.read_journal(tmp_path, NAME).id == NAME.removesuffix(".jsonl")
    reasons = []
    for name in set(names) - {NAME}:
        with pytest.raises(journals.UnreadableJournal) as failure:
            journals.read_journal(tmp_path, name)
        reasons.append(failure.value.message.rpartition(": ")[2])
    assert sorted(reasons) == [
        "file name has no valid timestamp",
        "is a directory",
        "not a regular file",
        "too many levels of symbolic links",
    ]


def test_missing_directory_has_no_journals(tmp_path: Path) -> None:
    assert journals.list_journal_files(tmp_path / "none") == []
    (tmp_path / "file").touch()
    with pytest.raises(journals.UnreadableJournal, match="not a directory"):
        journals.list_journal_files(tmp_path / "file")


IDS = ["20261128T061003Z-plan-12", "20261128T061003Z-plan-1", "20261127T000000Z-status-7"]


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("last", IDS[:1]),
        ("20261128T061003Z-plan-1", IDS[1:2]),
        ("20261128T061003Z", IDS[:2]),
        ("2026-11-28T06:10:03Z", IDS[:2]),
        ("2026-11-28 06:10:03Z-plan-12", IDS[:1]),
        ("2026-11-27", IDS[2:]),
        ("nothing", []),
        ("", []),
    ],
)
def test_run_is_found_by_id_or_timestamp(name: str, meant: list[str]) -> None:
    assert matching_runs(name, IDS) == meant
