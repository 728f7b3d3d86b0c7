"""`kbpg logs`: selecting the container and time range, masking secrets, and stopping the remote reader."""

from __future__ import annotations

import os
import subprocess
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.engine.journal import Redactor
from kbpg.errors import UsageError
from kbpg.operations.attach import MAX_LINE_BYTES, LogRequest, container_for_component, masked_lines
from kbpg.secret import Secret


@pytest.mark.parametrize(
    ("host", "component"), [("db-2", "patroni"), ("px-1", "haproxy"), ("px-2", "pgbouncer")]
)
def test_a_component_is_the_container_of_that_name(host: str, component: str) -> None:
    assert container_for_component(context(), host, component) == component


@pytest.mark.parametrize(
    ("host", "component", "message", "hint"),
    [
        ("db-1", "haproxy", "db-1 has no haproxy", "haproxy runs on px-1, px-2; db-1 has patroni"),
        ("px-1", "patroni", "px-1 has no patroni", "runs on db-1, db-2, db-3"),
        (
            "db-1",
            "postgresql",
            "unknown component postgresql",
            "PostgreSQL's messages are in the patroni log",
        ),
        ("db-9", "patroni", "no host db-9", "hosts: db-1"),
        ("db-1", "pgbackrest", "db-1 has no pgbackrest", "the inventory has no `backup:`"),
    ],
)
def test_unknown_host_or_component_is_a_usage_error(
    host: str, component: str, message: str, hint: str
) -> None:
    with pytest.raises(UsageError, match=message) as caught:
        container_for_component(context(), host, component)
    assert hint in (caught.value.hint or "")


def test_pgbackrest_log_exists_on_backup_hosts() -> None:
    found = context("backup: {repositories: [{type: host}]}\n")
    assert [container_for_component(found, host, "pgbackrest") for host in ("db-1", "px-2")] == [
        "pgbackrest"
    ] * 2
    with pytest.raises(UsageError, match="px-1 has no pgbackrest") as caught:
        container_for_component(found, "px-1", "pgbackrest")
    assert "pgbackrest runs on db-1, db-2, db-3, px-2; px-1 has" in (caught.value.hint or "")


def words(**how: Any) -> str:
    return " ".join(LogRequest("patroni", **how).command_for_journal())


def test_docker_logs_arguments() -> None:
    assert words() == "docker logs --tail 100 patroni"
    assert words(follow=True, lines=0) == "docker logs --follow --tail 0 patroni"
    assert words(since="1h30m") == "docker logs --since 1h30m patroni"
    since = "2026-11-23T15:00:00Z"
    assert words(since=since, lines=5) == f"docker logs --since {since} --tail 5 patroni"


@pytest.mark.parametrize("since", ["yesterday", "10", "-5m", "10m; reboot", "--help", ""])
def test_invalid_since_is_a_usage_error(since: str) -> None:
    with pytest.raises(UsageError, match="not a duration or time"):
        words(since=since)


SECRET = "a-long-pass'word:1"


@given(st.lists(st.integers(0, 60), max_size=6))
def test_secret_is_masked_across_chunk_boundaries(cuts: list[int]) -> None:
    text = f"start {SECRET} middle\nnext {SECRET}\n{SECRET}".encode()
    edges = sorted({0, *cuts, len(text)})
    pieces = (text[a:b] for a, b in pairwise(edges))
    lines = list(masked_lines(pieces, Redactor([Secret(SECRET)]).mask))
    assert lines == ["start *** middle", "next ***", "***"]


def test_password_on_the_line_after_the_keyword_is_masked() -> None:
    text = b"LOG:  statement: alter role a password\n\t'hunter2';\nLOG:  password\nit's the next\n"
    lines = list(masked_lines(iter([text[:50], text[50:]]), Redactor().mask))
    assert lines == ["LOG:  statement: alter role a password", "\t'***';", "LOG:  password", "it's the next"]


@pytest.mark.parametrize("size", [1 << 10, 1 << 15, 1 << 20])
@pytest.mark.parametrize("ends", [b"\nnext\n", b"\nnext", b""])
def test_overlong_line_reveals_no_part_of_a_secret(size: int, ends: bytes) -> None:
    line = b"x" * (MAX_LINE_BYTES - 5) + SECRET.encode() + b"y" * MAX_LINE_BYTES
    text = b"first\n" + line + ends
    pieces = (text[at : at + size] for at in range(0, len(text), size))
    shown = list(masked_lines(pieces, Redactor([Secret(SECRET)]).mask))
    assert shown == ["first", f"… one line of {len(line)} bytes not shown", *(["next"] if ends else [])]


def test_the_longest_line_that_is_shown() -> None:
    text = b"x" * MAX_LINE_BYTES
    assert list(masked_lines(iter([text, b"\n\n", text]), str)) == [text.decode(), "", text.decode()]


def test_a_password_after_a_line_that_is_too_long_is_masked() -> None:
    text = b"x" * MAX_LINE_BYTES + b" PASSWORD\n'hunter2' and more\n'quoted'\n"
    shown = list(masked_lines(iter([text]), Redactor().mask))
    assert shown[1:] == ["'***' and more", "'quoted'"]


def program(tmp_path: Path, body: str) -> dict[str, str]:
    """Put a `docker` that runs this script on the PATH."""
    file = tmp_path / "docker"
    file.write_text(f"#!/bin/sh\n{body}\n")
    file.chmod(0o755)
    return {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}


def started(argv: list[str], surroundings: dict[str, str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=surroundings)


@pytest.mark.external
def test_remote_reader_exits_when_stdin_closes(tmp_path: Path) -> None:
    """A program that writes nothing would never notice a closed pipe."""
    argv = LogRequest("patroni", follow=True, lines=0).command(str(tmp_path))
    running = started(argv, program(tmp_path, f"echo $$ >{tmp_path}/pid; echo ready; exec sleep 300"))
    assert running.stdin
    assert running.stdout
    assert running.stdout.readline() == b"ready\n"
    running.stdin.close()
    running.wait(HANG_TIMEOUT)
    running.stdout.close()
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), 0)


@pytest.mark.external
def test_remote_reader_passes_on_docker_output_and_exit_code(tmp_path: Path) -> None:
    argv = LogRequest("gone", lines=0).command(str(tmp_path))
    running = started(argv, program(tmp_path, 'echo "$@"; echo no such container >&2; exit 1'))
    assert running.stdout
    assert running.stdout.read() == b"logs --tail 0 gone\nno such container\n"
    assert running.wait(HANG_TIMEOUT) == 1
    assert running.stdin
    running.stdin.close()
    running.stdout.close()
