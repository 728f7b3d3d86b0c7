"""Passwords are masked before Docker stores the log, and nothing else is lost or delayed."""

import os
import subprocess
import sys

import pytest
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.on_host.node import log_relay
from kbpg.on_host.node.log_relay import LogRelay
from kbpg.services.node_package import node_zip

PREFIX = "2027-01-09 20:00:00.000 UTC [7] (client backend) psql\t"
DROP = f"{PREFIX}LOG:  statement: drop table orders\n".encode()
ALTER = f"{PREFIX}LOG:  statement: alter role a password 'hunter2'\n".encode()


def relayed(tmp_path, *messages):
    with (tmp_path / "log").open("wb") as output:
        relay = LogRelay(output.fileno())
        relay.start()
        for message in messages:
            os.write(relay.input, message)
        relay.finish()
    return (tmp_path / "log").read_bytes()


@pytest.fixture(autouse=True)
def unhurried(monkeypatch):
    monkeypatch.setattr(log_relay, "EXIT_TIMEOUT", HANG_TIMEOUT)
    monkeypatch.setattr(log_relay, "MASKING_TIMEOUT", HANG_TIMEOUT)


@pytest.mark.parametrize(
    "entry",
    [
        "LOG:  statement: CREATE ROLE a PASSWORD\n\t'hunter2'",
        "LOG:  statement: ALTER USER a PASSWORD 'SCRAM-SHA-256$4096:hunter2$a:b'",
        "LOG:  statement: create user mapping for a server s options (user 'a', password 'hunter2')",
        "LOG:  statement: create subscription s connection 'host=a password=hunter2' publication p",
        "LOG:  statement: alter subscription s connection 'postgresql://a:hunter2@b/c'",
        f'ERROR:  syntax error at or near "hunter2"\n{PREFIX}STATEMENT:  alter role a password hunter2',
        f"ERROR:  unrecognized role option \"pasword\"\n{PREFIX}STATEMENT:  CREATE ROLE a PASWORD 'hunter2'",
        f"ERROR:  syntax error at or near \"'hunter2'\"\n{PREFIX}STATEMENT:  alter user a with\n\t'hunter2'",
        "LOG:  statement: create user mapping for a server s options (user 'a)', pasword 'hunter2')",
    ],
)
def test_only_the_password_is_lost(tmp_path, entry):
    log = relayed(tmp_path, DROP + f"{PREFIX}{entry}\n".encode() + DROP)
    assert b"hunter2" not in log
    assert b"***" in log
    assert log.startswith(DROP)
    assert log.endswith(b"\n" + DROP)


def test_other_entries_keep_every_byte(tmp_path):
    others = [
        f"{PREFIX}LOG:  statement: create table users (\n\tpassword text, caf".encode() + b"\xe9 int)\n",
        f'{PREFIX}FATAL:  password authentication failed for user "a"\n\n'.encode(),
        f"{PREFIX}LOG:  statement: comment on table t is '{'x' * 3_000_000}'\n".encode(),
        b"no line feed",
    ]
    assert relayed(tmp_path, ALTER, *others) == ALTER.replace(b"hunter2", b"***") + b"".join(others)


@pytest.mark.parametrize("fault", [("Entry", None), ("MASKING_TIMEOUT", -1)], ids=["error", "overload"])
def test_an_entry_that_cannot_be_masked_is_omitted(tmp_path, monkeypatch, fault):
    monkeypatch.setattr(log_relay, *fault)
    assert relayed(tmp_path, ALTER + DROP) == f"{log_relay.OMITTED}\n".encode() + DROP


@pytest.mark.external
@pytest.mark.parametrize("is_writable", [True, False])
def test_the_supervisor_relays_until_patroni_exits_even_if_the_log_is_broken(tmp_path, is_writable):
    (tmp_path / "node.zip").write_bytes(node_zip())
    (tmp_path / "entries").write_bytes(DROP * 50_000 + ALTER)
    script = (
        "import pathlib, sys; sys.path.insert(0, 'node.zip'); from kbpg.on_host.node import watchdog as w;"
        "w.DEVICE = pathlib.Path('device'); w.watch = w.follow_disk = w.Postmaster.kill = lambda *_: None;"
        "from kbpg.on_host.node import log_relay as r; r.EXIT_TIMEOUT = r.MASKING_TIMEOUT = 600;"
        "w.POLL_INTERVAL = 0; w.os.getppid = int; w.run(['sh', '-c', 'cat entries >&2 && exit 7'])"
    )
    log = tmp_path / "log"
    log.touch()
    with log.open("wb" if is_writable else "rb") as stderr:
        argv = [sys.executable, "-S", "-c", script]
        environment = {**os.environ, "PGDATA": str(tmp_path)}
        done = subprocess.run(argv, cwd=tmp_path, env=environment, stderr=stderr, timeout=HANG_TIMEOUT)
    assert done.returncode == 7
    if is_writable:
        assert log.read_bytes() == DROP * 50_000 + ALTER.replace(b"hunter2", b"***")
