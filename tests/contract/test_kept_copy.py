"""A restored copy that was started for a cutover and swapped back, with local PostgreSQL servers."""

import os
import shutil
import subprocess
from types import SimpleNamespace

import pytest
from tests.contract.postgresql import Servers
from tests.fakes.agent_host import SETTINGS, STAMP

from kbpg.capabilities.backup.operations.restore_rollback import _INTACT_SCRIPT
from kbpg.common.secret import Secret
from kbpg.credentials.scram import make_verifier
from kbpg.on_host.backup import datadirs, host, instance, restoring
from kbpg.on_host.backup.messages import LoginRole

# The agent does not wait for the servers that it starts
pytestmark = pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning")

AS_OWNER = """#!/bin/sh
chown -R 65534:65534 {base}
exec setpriv --reuid=65534 --regid=65534 --clear-groups {program} "$@"
"""


@pytest.fixture
def node(servers: Servers, monkeypatch, tmp_path):
    """A stopped replica, and a copy on timeline 2 that has the first of the primary's two rows."""
    base = servers.base / tmp_path.name
    base.mkdir()
    monkeypatch.setenv("PATH", str(servers.programs), prepend=":")
    if os.geteuid() == 0:
        for name in ("postgres", "pg_ctl", "pg_rewind"):
            (tmp_path / name).write_text(AS_OWNER.format(base=base, program=servers.programs / name))
            (tmp_path / name).chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.chdir(base)
    monkeypatch.setattr(instance, "SOCKET", base)
    monkeypatch.setattr(host, "DATA", base / "pgdata")
    monkeypatch.setattr(host, "settings", lambda: SETTINGS)
    live, copy = instance.Instance(host.DATA), restoring.restored_instance()
    servers.ask(servers.living, "drop table if exists t; create table t as select 1 as n", "postgres")
    backup = ["pg_basebackup", "-h", servers.living, "-U", "admin", "-c", "fast", "-N", "-D"]
    subprocess.run([*backup, copy.path], check=True)
    servers.ask(servers.living, "insert into t values (2)", "postgres")
    subprocess.run([*backup, live.path], check=True)
    (copy.path / "recovery.signal").touch()
    try:
        copy.start({"restore_command": "false", "wal_log_hints": "on", "wal_keep_size": "1GB"})
        copy.stop()
        yield SimpleNamespace(live=live, copy=copy)
    finally:
        live.stop("immediate")
        copy.stop("immediate")


def is_intact(directory):
    argv = ["sh", "-c", _INTACT_SCRIPT, "copy-intact", directory]
    return subprocess.run(argv, capture_output=True, text=True, check=True).stdout == "intact\n"


def prepare(password):
    verifier = make_verifier(Secret(password))
    assert restoring.prepare_cutover("restored", {"app": LoginRole(verifier, "login")}) == 2
    return verifier


@pytest.mark.parametrize("mode", ["fast", "immediate"])
def test_a_second_cutover_has_the_same_history_and_the_new_passwords(node, mode):
    history = (node.copy.path / "pg_wal/00000002.history").read_text()
    prepare("first")
    assert is_intact(node.copy.path)
    datadirs.swap_copy_into_pgdata("restored", STAMP)
    node.live.start()
    node.live.execute("create role added_by_the_cutover")
    node.live.stop(mode)
    datadirs.revert_copy_swap("restored", STAMP)
    assert is_intact(node.copy.path)
    assert not list(host.DATA.glob("pg_wal/00000002*"))

    verifier = prepare("second")
    datadirs.swap_copy_into_pgdata("restored", "20261224T130000Z")
    node.live.start()
    assert node.live.query_column("select n from public.t") == [1]
    assert node.live.query_column("select rolpassword from pg_authid where rolname = 'app'") == [verifier]
    assert (host.DATA / host.ARCHIVE_HOLD_FILE).exists()
    assert (host.DATA / "pg_wal/00000002.history").read_text() == history
    assert (host.DATA / "pg_wal/archive_status/00000002.history.ready").exists()


def test_a_rewind_is_recognized_without_its_marker(node):
    """pg_rewind removes files and writes backup_label last, so an interrupted one has done neither."""
    hold = node.copy.path / host.ARCHIVE_HOLD_FILE
    hold.touch()
    saved = shutil.copy2(hold, host.DATA.parent)
    node.live.start()
    source = node.live.conninfo("postgres")
    subprocess.run(["pg_rewind", "-N", "-D", node.copy.path, "--source-server", source], check=True)
    assert not is_intact(node.copy.path)
    (node.copy.path / "backup_label").unlink()
    shutil.copy2(saved, hold)
    assert not is_intact(node.copy.path)
