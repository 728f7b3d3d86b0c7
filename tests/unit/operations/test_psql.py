"""How psql is started: the user, the server, and no password in any argument or environment variable."""

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import CREDENTIALS, context
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.engine.transport.host import Output
from kbpg.operations import attach

CONTEXT = context()
PASSWORD = CREDENTIALS.app_password.reveal()


def test_superuser_connects_over_the_socket_without_a_password() -> None:
    argv = attach.superuser_psql_command(CONTEXT, ["-c", "select 1"], terminal=None)
    assert argv[-4:] == ["patroni", "psql", "-c", "select 1"]
    assert "PGUSER=kb_admin" in argv
    assert "PGDATABASE=keybuzz" in argv
    assert "--tty" not in argv
    assert not any(word.startswith(("PGHOST", "PGPASS")) for word in argv)


def test_utility_tracking_is_off_unless_psql_may_connect_elsewhere() -> None:
    """PgBouncer rejects an unknown option, and PostgreSQL rejects this one for anyone but a superuser."""
    options = f"PGOPTIONS={attach.SUPERUSER_OPTIONS}"
    assert options in attach.superuser_psql_command(CONTEXT, [], terminal="xterm")
    assert options in attach.superuser_psql_command(
        CONTEXT, ["--command", r"\password kb_app"], terminal="xterm"
    )
    assert options not in attach.superuser_psql_command(
        CONTEXT, ["-h", "haproxy-01", "-p", "6432"], terminal="xterm"
    )
    assert options not in attach.pooled_psql_command(CONTEXT, [], terminal=None, password_file="/run/x")


def test_terminal_allocates_a_tty_and_disables_history() -> None:
    argv = attach.superuser_psql_command(CONTEXT, [], terminal="xterm")
    assert "--tty" in argv
    assert "TERM=xterm" in argv
    assert "PSQL_HISTORY=/dev/null" in argv


def test_application_connects_through_both_proxies() -> None:
    argv = attach.pooled_psql_command(
        CONTEXT, ["-At"], terminal=None, password_file="/run/postgresql/kbpg-pass.x"
    )
    assert "PGUSER=kb_app" in argv
    assert "PGHOST=192.0.2.11,192.0.2.12" in argv
    assert "PGPORT=6432" in argv
    assert PASSWORD not in " ".join(argv)
    assert argv[-3:] == ["/run/postgresql/kbpg-pass.x", "15", "-At"]


def test_password_is_passed_only_on_standard_input() -> None:
    got: list[bytes] = []

    def docker(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        got.append(stdin)
        return Output(0, "/run/postgresql/kbpg-pass.x")

    host = FakeHost("db-1", programs={"docker": docker})
    assert attach.write_password_file(CONTEXT, host) == "/run/postgresql/kbpg-pass.x"
    assert got == [f"*:*:*:*:{PASSWORD}\n".encode()]
    assert not any(PASSWORD in word for argv in host.journal for word in argv)


@pytest.mark.external
def test_password_file_is_private_and_removed(tmp_path: Path) -> None:
    """Runs both scripts in a shell, with a psql that prints its arguments and environment."""
    leave = attach._WRITE_PASSWORD_FILE_SCRIPT.replace("/run/postgresql", str(tmp_path))
    made = subprocess.run(
        ["sh", "-c", leave], input=b"*:*:*:*:x\n", capture_output=True, check=True, timeout=HANG_TIMEOUT
    )
    file = Path(made.stdout.decode())
    assert file.stat().st_mode & 0o777 == 0o600
    client = tmp_path / "psql"
    client.write_text('#!/bin/sh\ncat "$PGPASSFILE"; echo "$#:$2"; read word; echo "$word"\n')
    client.chmod(0o755)
    os.mkfifo(tmp_path / "time-is-up")
    (tmp_path / "sleep").write_text(f"#!/bin/sh\nexec cat {tmp_path}/time-is-up\n")
    (tmp_path / "sleep").chmod(0o755)
    argv = [
        "sh",
        "-c",
        attach._PSQL_WITH_PASSWORD_FILE_SCRIPT,
        "psql",
        str(file),
        "0.2",
        "-c",
        "select 'a b'",
    ]
    path = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    ran = subprocess.run(
        argv, input=b"typed\n", capture_output=True, check=True, timeout=HANG_TIMEOUT, env=path
    )
    assert ran.stdout.decode().splitlines() == ["*:*:*:*:x", "2:select 'a b'", "typed"]
    (tmp_path / "time-is-up").write_text("")
    until(lambda: not file.exists(), "the password file to be removed")
