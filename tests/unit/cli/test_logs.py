"""`kbpg logs`, with the real script for the hosts and a fake Docker."""

import json
import subprocess
from contextlib import contextmanager
from functools import partial

import pytest
from tests.fakes.docker_logs import append_log, install_docker
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.__main__ import run_command_line
from kbpg.cli.inspecting.log_output import LogPrinter
from kbpg.common.errors import HostError
from kbpg.common.wait import Poll
from kbpg.engine.transport.attached import AttachedCommand
from kbpg.operations.logs import merge, reader, transfer

pytestmark = pytest.mark.external

PATRONI = "2020-11-23 10:00:00,000 INFO:"
SERVER = "2020-11-23 10:00:00.000 UTC [7]"
LOGS = {
    ("db-1", "patroni"): [
        f"10:01 {PATRONI} demoting",
        f"10:04 {SERVER} ERROR:  read-only",
        f"10:04 {SERVER} STATEMENT:  alter role a password",
        "10:04 \t'hunter2' \x1b[2J",
    ],
    ("db-2", "patroni"): [
        f"10:03 {PATRONI} promoted",
        *(f"10:{minute} {PATRONI} no action. I am (db-2)" for minute in range(10, 20)),
    ],
    ("db-3", "patroni"): [],
    ("proxy-1", "haproxy"): ["10:02 [WARNING]  (14) : db-1 is DOWN", "10:05 [WARNING]  (14) : db-2 is UP"],
    ("proxy-1", "pgbouncer"): [],
    ("proxy-2", "haproxy"): [],
    ("proxy-2", "pgbouncer"): [],
}


@pytest.fixture(autouse=True)
def hosts(scenario, tmp_path, monkeypatch):
    environments = {host: install_docker(tmp_path / host) for host in {host for host, _ in LOGS}}
    for (host, container), lines in LOGS.items():
        append_log(tmp_path / host, container, *lines)

    @contextmanager
    def run_locally(host, argv, *, shown):
        pipe = subprocess.PIPE
        with subprocess.Popen(argv, env=environments[host.name], stdin=pipe, stdout=pipe) as process:
            running = AttachedCommand((1, chunk) for chunk in iter(partial(process.stdout.read1, 50), b""))
            yield running
            running.status = process.wait()

    monkeypatch.setattr(transfer, "run_attached", run_locally)


def minutes(output):
    return [int(json.loads(line)["time"][14:16]) for line in output.splitlines()]


def test_all_logs_are_merged(capsys):
    assert run_command_line(["logs"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "2020-11-23 10:01:00.000 db-1    patroni    info    demoting",
        "2020-11-23 10:02:00.000 proxy-1 haproxy    warning db-1 is DOWN",
        "2020-11-23 10:03:00.000 db-2    patroni    info    promoted",
        "2020-11-23 10:04:00.000 db-1    postgresql error   [7] ERROR:  read-only",
        "    STATEMENT:  alter role a password",
        "    \t'***' \\x1b[2J",
        "2020-11-23 10:05:00.000 proxy-1 haproxy    warning db-2 is UP",
    ]


def test_repetitions_are_counted_only_on_a_terminal(tmp_path, capsys, monkeypatch):
    lines = [f"10:00 2020-11-23 10:00:00.000 UTC [{pid}] FATAL:  refused" for pid in range(5)]
    append_log(tmp_path / "db-3", "patroni", *lines)
    assert run_command_line(["logs"]) == 0
    assert capsys.readouterr().out.count("FATAL:  refused") == 5
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert run_command_line(["logs", "--no-color"]) == 0
    assert capsys.readouterr().out.splitlines()[2] == "… 3 more on db-3 until 10:00:00: refused"


def test_one_log_is_printed_as_it_was_written(capsys):
    assert run_command_line(["logs", "--host", "db-2", "patroni", "--level", "info"]) == 0
    assert capsys.readouterr().out == f"{PATRONI} promoted\n"


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--level warning", [2, 4, 5]),
        ("--grep ALTER.role", [4]),
        ("patroni --exclude alter", [1, 3]),
        ("postgresql,haproxy", [2, 4, 5]),
        ("--host db-2,proxy-1", [2, 3, 5]),
        ("--since 2020-11-23T10:02 --until 2020-11-23T10:04", [2, 3, 4]),
        ("--until 2020-11-23T10:03 -n 2", [2, 3]),
        ("--all -n 2", [18, 19]),
        ("-n 3", [3, 4, 5]),
        ("-n 0", []),
    ],
)
def test_selection_looks_beyond_the_tail(arguments, expected, capsys, monkeypatch):
    monkeypatch.setattr(merge, "TAIL_LINES", 2)
    assert run_command_line(["logs", "--json", *arguments.split()]) == 0
    assert minutes(capsys.readouterr().out) == expected


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--grep (", "invalid regular expression"),
        ("--level loud", "unknown level"),
        ("postgres", "unknown service"),
        ("pgbackrest", "the inventory has no `backup:`"),
        ("--host db-9", "no host db-9"),
        ("--since 1h --until 2h", "must be before"),
        ("-f --until 2h", "cannot be combined"),
    ],
)
def test_usage_errors(arguments, message, capsys):
    assert run_command_line(["logs", *arguments.split()]) == 2
    assert message in capsys.readouterr().err


def test_failed_hosts_are_named_and_the_others_shown(scenario, tmp_path, capsys):
    scenario.unreachable["db-1"] = HostError("db-1", "timed out")
    (tmp_path / "proxy-2/containers/haproxy/unreadable").touch()
    (tmp_path / "db-3/hung").touch()
    try:
        assert run_command_line(["logs", "--json"]) == 1
    finally:
        (tmp_path / "db-3/hung").unlink()
    printed = capsys.readouterr()
    assert minutes(printed.out) == [2, 3, 5]
    assert f"db-3: Docker has not responded for {reader.RESPONSE_TIMEOUT:g} s" in printed.err
    assert "skipping haproxy on proxy-2: docker logs failed: configured logging driver" in printed.err
    assert "the logs of db-1, db-3, proxy-2 are missing or incomplete" in printed.err


def test_following_prints_each_entry_once_across_restarts(tmp_path, monkeypatch):
    """The fake `docker logs --follow` ends at once, as it does when the container stops."""
    seen = []

    def log_another_after_each(printer, entries):
        for each in entries:
            seen.append(each.entry.text)
            if len(seen) == 3:
                raise KeyboardInterrupt
            append_log(tmp_path / "proxy-1", "haproxy", f"11:0{len(seen)} new {len(seen)}")

    monkeypatch.setattr(LogPrinter, "print", log_another_after_each)
    monkeypatch.setattr(merge, "periodically", lambda period: Poll(HANG_TIMEOUT, period()))
    assert run_command_line(["logs", "haproxy", "-fn", "1"]) == 0
    assert seen == ["[WARNING]  (14) : db-2 is UP", "new 1", "new 2"]
