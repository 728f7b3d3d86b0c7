"""Copying rows over TCP waits for a target that reads nothing for a while."""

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
