"""The archiver queries on a real PostgreSQL, from standby through promotion to a working archive."""

import os
import subprocess
import tempfile
import time
from pathlib import Path

import psycopg
import pytest
from tests.fakes.small_cluster import context
from tests.migration.servers import programs

from kbpg.capabilities.backup.services.archiver import ArchiverFact
from kbpg.capabilities.backup.services.wal_stream import SafeFact


@pytest.fixture(params=[16, 18])
def standby(request):
    """Yield a connection to a standby with an old waiting segment, and its data directory."""
    with tempfile.TemporaryDirectory(prefix="kbpg-") as base:
        data, user = Path(base) / "data", 65534 if os.geteuid() == 0 else None
        os.chown(base, user or -1, -1)

        def run(program, *words):
            argv = [programs(request.param) / program, "-D", data, *words]
            subprocess.run(argv, cwd=base, user=user, check=True)

        run("initdb", "-U", "admin", "-A", "trust", "-E", "UTF8", "--locale=C", "-N")
        (data / "postgresql.auto.conf").write_text(
            f"listen_addresses = ''\nunix_socket_directories = '{base}'\nfsync = off\narchive_mode = always\n"
            "archive_command = 'while [ -e hang ]; do sleep 0.1; done; test -e works'\n"
        )
        ready = data / "pg_wal/archive_status/000000010000000000000001.ready"
        for each in (data / "standby.signal", data / "hang", ready):
            each.touch()
            os.chown(each, user or -1, -1)
        os.utime(ready, (0, 0))
        run("pg_ctl", "-w", "-l", f"{base}/log", "start")
        try:
            with psycopg.connect(host=base, user="admin", dbname="postgres", autocommit=True) as connection:
                yield connection, data
        finally:
            run("pg_ctl", "-w", "-m", "immediate", "stop")


def test_archiver_fact_reports_hanging_failing_and_working_archiving_after_promotion(standby):
    connection, data = standby
    login = context().superuser_login()

    def ask(kind):
        fact = kind(login)
        return fact.parse(connection.execute(fact.query).fetchall())

    def wait_for(condition):
        deadline = time.monotonic() + 120
        while not condition(found := ask(ArchiverFact)):
            assert time.monotonic() < deadline, found
            time.sleep(0.1)

    assert ask(ArchiverFact).standby_stuck_reason(None) == ""
    time.sleep(2)  # separates the start from the promotion: file times have whole seconds
    before = int(time.time() - 0.1)
    connection.execute("select pg_promote()")
    hanging = ask(ArchiverFact)
    assert hanging.failing_for == 0
    assert 0 < hanging.waiting_for <= time.time() - before

    (data / "hang").unlink()
    wait_for(lambda found: found.failing_for > 0)
    assert ask(SafeFact).archived is None

    (data / "works").touch()
    connection.execute("select pg_switch_wal()")
    wait_for(lambda found: found.last_archived and not found.waiting)
    working = ask(ArchiverFact)
    assert (working.waiting_for, working.failing_for) == (0, 0)
    assert ask(SafeFact).archived is not None
