"""Planned shutdowns while checkpoints take about 30 s."""

import re
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg
import pytest
from tests.lab.load import no_client_errors
from tests.lab.stalls import processes


@contextmanager
def slow_checkpointer(cluster, host):
    """Each page takes 20 ms to write."""
    for pid in processes(cluster, host, ["postgres"]):
        with suppress(OSError):
            if b"checkpointer" in Path(f"/proc/{pid}/cmdline").read_bytes():
                checkpointer = pid
    argv = ["strace", "-qo/dev/null", "-etrace=pwrite64", "-einject=pwrite64:delay_enter=20000"]
    with subprocess.Popen([*argv, f"-p{checkpointer}"]) as tracer:
        try:
            yield
        finally:
            tracer.kill()


@contextmanager
def dirtying_pages(cluster, pages):
    """Modify this many pages every second. This client bypasses PgBouncer, so a pause does not stop it."""
    over = threading.Event()

    def update(connection):
        with suppress(psycopg.OperationalError):  # the shutdown disconnects it
            while not over.wait(1):
                connection.execute("update pages set n = n + 1")

    with cluster.connect(cluster.proxies[0], 5432) as connection, ThreadPoolExecutor() as pool:
        connection.execute("create table pages (n int, filler char(500)) with (fillfactor = 10)")
        connection.execute("insert into pages select 0, '' from generate_series(1, %s::int)", [pages])
        updating = pool.submit(update, connection)
        try:
            yield
        finally:
            over.set()
        updating.result()


def set_parameters(cluster, **parameters):
    cluster.set("postgresql", parameters=cluster.settings["postgresql"]["parameters"] | parameters)


@pytest.fixture(autouse=True)
def _usual_max_wal_size(cluster):
    """With the layout's 64 MB, PostgreSQL would add checkpoints of its own at random."""
    set_parameters(cluster, max_wal_size="1GB")
    cluster.apply()


@pytest.mark.layout("backup")
def test_a_long_wait_is_refused_and_causes_no_error_once_accepted(cluster):
    former = cluster.leader()
    with (
        no_client_errors(cluster, clients=4),
        dirtying_pages(cluster, 1500),
        slow_checkpointer(cluster, former),
    ):
        refused = cluster.kbpg("switchover", "--yes", timeout=600)
        print(refused.output)
        message = " ".join(refused.output.split())
        assert refused.code != 0
        assert re.search(r"clients would wait about \d+ s", message)
        assert "fence" not in message
        assert cluster.leader() == former

        timeout, command = re.search(r"query_wait_timeout to (\d+) .* run kbpg (.+) first", message).groups()
        cluster.set("pgbouncer", query_wait_timeout=int(timeout))
        applied = cluster.kbpg(*command.split(), "--yes")
        assert applied.code == 0, applied.output

        switched = cluster.kbpg("switchover", "--yes", timeout=600)
        print(switched.output)
        assert switched.code == 0
        assert re.search(rf"last checkpoint on {former}: .* written .* remaining", switched.output)
        assert cluster.leader() != former
    cluster.await_streaming(60)
    assert "running pg_rewind" not in cluster.sh(former, "docker logs patroni 2>&1")


@pytest.mark.layout("backup")
def test_a_rolling_restart_is_not_rolled_back_for_an_announced_wait(cluster):
    """Two checkpoints of 12 s outlast the usual limits of both the pause and the write canary."""
    former = cluster.leader()
    set_parameters(cluster, max_files_per_process=999)
    cluster.set("pgbouncer", query_wait_timeout=120)
    with (
        no_client_errors(cluster, clients=4),
        dirtying_pages(cluster, 550),
        slow_checkpointer(cluster, former),
    ):
        print(cluster.apply().output)
        assert cluster.leader() != former
