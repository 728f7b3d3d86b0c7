"""A target that stops reading: a copy waits for it, and a cutover gives up."""

import os
import signal
from contextlib import ExitStack
from unittest.mock import patch

from tests.migration.servers import on_target, refusal

from kbpg.on_host.migration import fence
from kbpg.on_host.migration.catalog import list_relations
from kbpg.on_host.migration.resync import copy_differences
from kbpg.on_host.migration.server import SEND_TIMEOUT_MS, Server

ADDRESS = "127.0.57.1"
TABLE = "create table t (id int primary key, payload text)"
PAUSE_AT_THE_FIRST_ROW = f"""
create function public.pause() returns bool language sql as 'select true from pg_sleep({SEND_TIMEOUT_MS / 1000 + 3})';
create temporary table kbpg_lines (line text check (case when line like '(1,%' then public.pause() else true end));
"""


def test_copy_outlasts_the_send_timeout(node):
    source, target = node(16), node(16, options=f"-c listen_addresses={ADDRESS}")
    source.sql(f"{TABLE}; insert into t select n, repeat('x', 1000) from generate_series(1, 40000) n")
    target.sql(TABLE)
    reading = Server(source.parameters).open("app")
    writing = Server(target.parameters | {"host": ADDRESS}).open("app")
    with reading.connection, writing.connection:
        writing.run(PAUSE_AT_THE_FIRST_ROW)
        [table] = list_relations(reading)
        assert copy_differences(reading, writing, table)
    assert target.sql("select count(*) from t") == [(40000,)]


def test_the_source_is_reopened_if_the_target_hangs_during_the_cutover(migration):
    migration.old.sql("create table late (n int primary key)")
    migration.prepare()
    disconnect_clients = fence.disconnect_clients

    def freeze_the_target(*arguments):
        for (pid,) in on_target(migration, "select pid from pg_stat_subscription"):
            os.kill(pid, signal.SIGSTOP)
            frozen.callback(os.kill, pid, signal.SIGCONT)
        return disconnect_clients(*arguments)

    with ExitStack() as frozen, patch.object(fence, "disconnect_clients", freeze_the_target):
        assert "the source serves clients again" in refusal(migration.cut_over)

    migration.old.sql("insert into late values (1)")
    migration.cut_over()
    assert migration.new.sql("table late") == [(1,)]
