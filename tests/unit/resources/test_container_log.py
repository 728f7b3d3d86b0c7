"""Log tails: connection messages are filtered out, and all other lines are kept."""

import os
import subprocess
from pathlib import Path

import pytest

from kbpg.engine.transport.host import Output
from kbpg.health.queries import LogsFact
from kbpg.steps.resources.container import (
    LOG_SCAN_LINES,
    docker_logs_command,
    filter_log_tail,
    log_tail_script,
)

AT = "2026-11-29 16:51:44.539 UTC [29037] "
CONNECTIONS = (
    f"{AT}[unknown]@[unknown] [unknown] LOG:  connection received: host=127.0.0.1 port=50740",
    f'{AT}kb_app@keybuzz [unknown] LOG:  connection authenticated: identity="kb_app" method=scram-sha-256 (a:1)',
    f"{AT}kb_app@keybuzz [unknown] LOG:  connection authorized: user=kb_app database=keybuzz SSL enabled",
    f"{AT}replicator@[unknown] [unknown] LOG:  replication connection authorized: user=replicator",
    f"{AT}kb_app@keybuzz kbpg LOG:  disconnection: session time: 0:00:00.015 user=kb_app database=keybuzz",
)
"""As PostgreSQL 15 and 16 write them, with kbpg's log_line_prefix."""
OTHERS = (
    f"{AT}PANIC:  could not locate a valid checkpoint record",
    f'{AT}kb_app@keybuzz [unknown] FATAL:  password authentication failed for user "kb_app"',
    f"{AT}kb_app@keybuzz [unknown] LOG:  statement: create table t (n int)",
    f'{AT}FATAL:  could not connect to the primary server: connection to server at "10.0.0.120" failed',
    f"{AT}kb_app@keybuzz a LOG:  could not receive data from client: Connection reset by peer",
    "2026-11-29 16:51:44,228 INFO: no action. I am (db-1), the leader with the lock",
    "caf\u00e9 in another encoding",
)


def noisy() -> list[str]:
    """Return a log that ends with far more connection messages than a tail has lines."""
    return [line for other in OTHERS for line in (*CONNECTIONS, other, *CONNECTIONS)] + [*CONNECTIONS] * 50


def test_tail_omits_connection_messages() -> None:
    text = "\n".join(noisy())
    assert filter_log_tail(text, 3) == list(OTHERS[-3:])
    assert filter_log_tail(text, 100) == list(OTHERS)
    assert filter_log_tail("", 8) == []


@pytest.mark.parametrize("line", CONNECTIONS)
def test_each_connection_message_is_omitted(line: str) -> None:
    assert filter_log_tail(line, 8) == []


@pytest.mark.external
@pytest.mark.parametrize("end", ["", "\n"])
def test_shell_filter_matches_python_filter(tmp_path: Path, end: str) -> None:
    """Uses the real grep and tail. The log comes from both streams, in Latin-1."""
    (tmp_path / "said").write_bytes(("\n".join(noisy()) + end).encode("latin-1"))
    docker = tmp_path / "docker"
    docker.write_text(f'#!/bin/sh\necho "$@" >"{tmp_path}/asked"\ncat "{tmp_path}/said" >&2\n')
    docker.chmod(0o755)
    path = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    ran = subprocess.run(
        ["sh", "-c", log_tail_script("patroni", 4)], env=path, capture_output=True, check=True
    )
    assert ran.stdout.decode("latin-1").splitlines() == list(OTHERS[-4:])
    assert ran.stdout.endswith(b"\n")
    assert (tmp_path / "asked").read_text() == f"logs --tail {LOG_SCAN_LINES} patroni\n"
    fact = LogsFact(("patroni", "none"))
    ran = subprocess.run(["sh", "-c", fact.script], env=path, capture_output=True, check=True)
    found = fact.parse(Output(ran.returncode, ran.stdout.decode("latin-1"), ""))
    own = tuple(line for line in OTHERS if "kb_app@" not in line)
    assert found == {"patroni": own, "none": own}


def test_docker_logs_command_reads_2000_lines() -> None:
    assert docker_logs_command("patroni")[-3:] == ["--tail", "2000", "patroni"]
