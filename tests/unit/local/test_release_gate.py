"""The record from which `script/test release --resume` continues."""

import subprocess
from pathlib import Path

import pytest
from script._gate import RECORD, Result, print_pending, record

pytestmark = pytest.mark.external
SHARDS = ("unit", "tls", "queries")


def commit(file):
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    Path(file).write_text("changed")
    subprocess.run(["sh", "-ec", "git add .; git commit -m change"], check=True, capture_output=True)


@pytest.fixture
def pending(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    setup = "git init -b main; git config user.name test; git config user.email test@example.com"
    subprocess.run(["sh", "-ec", setup], check=True, capture_output=True)
    commit(".ci/run")

    def read():
        print_pending(*SHARDS)
        return capsys.readouterr().out.split()

    return read


def head():
    return subprocess.check_output(["git", "rev-parse", "HEAD"], text=True).strip()


def pass_all():
    for shard in SHARDS:
        record(Result(shard, "passed", head(), "60"))


def test_only_the_last_result_counts(pending):
    assert pending() == list(SHARDS)
    pass_all()
    assert pending() == []
    record(Result("tls", "FAILED", head(), "60"))
    assert pending() == ["tls"]


def test_a_change_repeats_the_shards_that_it_selects(pending):
    pass_all()
    commit("templates/host/replace_ca.sh")
    assert pending() == ["unit", "tls"]


def test_uncommitted_code_earns_no_pass(pending, capsys):
    Path("new.py").touch()
    pass_all()
    assert "new.py differs from" in capsys.readouterr().err
    assert not RECORD.exists()


def test_code_committed_during_the_run_earns_no_pass(pending):
    tested = head()
    commit("new.py")
    record(Result("unit", "passed", tested, "60"))
    assert not RECORD.exists()


def test_a_pass_on_a_discarded_commit_does_not_count(pending):
    commit("README.md")
    pass_all()
    subprocess.run(["git", "reset", "--hard", "HEAD~"], check=True, capture_output=True)
    assert pending() == list(SHARDS)
