"""Mistakes on the command lines of `kbpg upgrade` and `kbpg import` are reported before any host is contacted."""

import subprocess
import sys
from unittest.mock import Mock

import pytest
from tests.fakes.local_agent import LocalHost

from kbpg.capabilities.migration.cli.importing import _report_cutover, parse_source
from kbpg.capabilities.migration.services.agent import _program, password_file
from kbpg.common.errors import UsageError
from kbpg.common.secret import Secret
from kbpg.on_host.migration.commands import HANDLERS
from kbpg.on_host.migration.messages import IsOpen, MigrationRequest
from kbpg.services.agent_client import AgentClient, AgentFailed

URI = "postgresql://owner@old.example/shop"


@pytest.mark.external
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["upgrade"], "expected --to VERSION or a subcommand"),
        (["upgrade", "--to", "99"], "--to: expected 17, 18 or 19, got 99"),
        (["upgrade", "finish", "--force"], "no such option: --force"),
        (["import", "--cutover", "postgresql://owner:hunter2@old.example/shop"], "no such option: --cutover"),
        (["import", "start", URI], "KBPG_SOURCE_PASSWORD is not set"),
        (["import", "start", "postgresql://owner:hunter2@old.example/shop"], "contains a password"),
        (["import", "postgresql://owner:hunter2@old.example/shop"], "expected a command before"),
        (["import", "host=old.example password=hunter2"], "expected a command before"),
    ],
)
def test_usage_errors(words, message, tmp_path):
    argv = [sys.executable, "-m", "kbpg", *words]
    done = subprocess.run(
        argv, cwd=tmp_path, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert message in done.stderr
    assert "hunter2" not in done.stderr
    assert list(tmp_path.iterdir()) == []


def test_a_uri_and_a_connection_string_mean_the_same():
    expected = {
        "user": "o wner",
        "host": "old.example",
        "port": "6543",
        "dbname": "shop",
        "sslmode": "require",
    }
    assert parse_source(" postgres://o%20wner@old.example:6543/shop?sslmode=require\r\n") == expected
    assert parse_source("user='o wner' host=old.example port=6543 dbname=shop sslmode=require") == expected


@pytest.mark.parametrize(
    ("uri", "message"),
    [
        ("postgresql://old.example", "lacks: user, dbname"),
        (f"{URI}?password=hunter2", "contains a password"),
        (f"{URI}?sslkey=key.pem", "unsupported parameter in the source's URI: sslkey"),
        ("mysql://owner:hunter2@old.example/shop", "not a valid connection URI"),
    ],
)
def test_a_wrong_uri_is_explained_without_being_repeated(uri, message):
    with pytest.raises(UsageError, match=message) as raised:
        parse_source(uri)
    assert "hunter2" not in " ".join(raised.value.lines())


def test_the_password_file_escapes_its_separators():
    assert password_file(Secret("a:b\\c")) == "*:*:*:*:a\\:b\\\\c\n"


@pytest.mark.external
def test_the_agent_needs_nothing_of_kbpg_but_its_own_archive(tmp_path):
    (tmp_path / "agent.zip").write_bytes(_program())
    client = AgentClient("migration agent", LocalHost(), [sys.executable, str(tmp_path / "agent.zip")])
    with pytest.raises(AgentFailed, match="db-1: connection"):
        client.call(IsOpen({"host": str(tmp_path), "dbname": "postgres"}))


def test_the_agent_answers_every_request():
    assert {handler.request_type for handler in HANDLERS.values()} == set(MigrationRequest.__subclasses__())


@pytest.mark.parametrize(("offline", "source"), [(False, "now read-only"), (True, "still accepts writes")])
def test_only_the_cutover_of_a_live_import_reports_a_read_only_source(offline, source):
    console = Mock()
    _report_cutover(console, Mock(offline=offline, rows_compared=True), 1.0)
    assert source in console.report.call_args.args[1][0].text
