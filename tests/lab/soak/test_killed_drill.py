"""A drill that is killed loses no row and leaves nothing behind."""

import signal

import pytest
from tests.lab.harness import DB, ENVIRONMENT, PROXIES, killed_on_exit


def assert_cleaned_up(cluster):
    databases = "select count(*) from pg_database where datname = 'kbpg_drill'"
    assert cluster.one(PROXIES[0], 6432, databases, admin=True, dbname="postgres") == 0
    assert not (cluster.directory / ".kbpg" / "drill.json").exists()
    assert "drill" not in str(cluster.everywhere("ls /opt/keybuzz/postgres", DB))
    assert "pgdata.before" not in str(cluster.everywhere("ls /opt/keybuzz/postgres/data", DB))
    cluster.await_streaming(60)


@pytest.mark.layout("monitored")
def test_a_restore_drill_that_is_killed_after_the_cutover_is_undone(cluster, monkeypatch):
    """The next command switches back to the original data, which has the rows written after the recovery target."""
    cluster.one(PROXIES[0], 5432, "select 1; create table later (n int)")
    with monkeypatch.context() as patch:
        patch.setitem(ENVIRONMENT, "KBPG_FAILPOINT", "drill.fault-active")
        process = cluster.start("drill", "restore")
    with killed_on_exit(process):
        assert any("recovery target: " in line for line in process.stderr)
        cluster.one(PROXIES[0], 5432, "insert into later values (1) returning n")
        output = process.stderr.read()
        assert process.wait() == -signal.SIGKILL, output
    assert cluster.one(PROXIES[0], 5432, "select count(*) from later") == 0
    assert "drill restore was interrupted" in cluster.apply().err
    assert cluster.one(PROXIES[0], 5432, "select count(*) from later") == 1
    assert_cleaned_up(cluster)
