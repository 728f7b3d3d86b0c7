"""Mistakes of everyday work. Each finding goes away when its remedy is run as printed."""

from contextlib import ExitStack, closing

import psycopg
import pytest
from tests.lab.faults import await_findings, psql
from tests.lab.stalls import await_first_finding, await_no_findings, lock_queue, run_as_printed

from kbpg.inventory.services import Pgbouncer


@pytest.mark.keeps_cluster
def test_an_index_build_that_timed_out_in_a_database_outside_the_inventory(cluster):
    primary = cluster.leader()
    build = 'create index concurrently if not exists "By N" on items (n)'
    psql(cluster, primary, "create database unlisted")
    psql(cluster, primary, "create table items as select 1 as n", "unlisted")
    with cluster.connect(cluster.proxies[0], 5432, admin=True, dbname="unlisted") as writer:
        writer.execute("begin; insert into items values (2)")
        with pytest.raises(AssertionError, match="statement timeout"):
            psql(cluster, primary, f"set statement_timeout = '2s'; {build}", "unlisted")
    psql(cluster, primary, build, "unlisted")
    found = await_first_finding(cluster, "index-invalid", 20)
    assert found["seen"] == 'public."By N" on public.items in unlisted is invalid'
    run_as_printed(found)
    assert "index-invalid" not in cluster.findings()
    valid = "select indisvalid from pg_index where indrelid = 'items'::regclass"
    assert psql(cluster, primary, valid, "unlisted") == "t"
    psql(cluster, primary, "drop database unlisted")


@pytest.mark.keeps_cluster
def test_a_lock_queue_degrades_the_status_but_does_not_fail_apply_all(cluster):
    with lock_queue(cluster, 3):
        found = await_first_finding(cluster, "lock-queue")
        assert "queued behind locks" in cluster.kbpg("status").out
        cluster.apply()
        run_as_printed(found)
        await_no_findings(cluster)


@pytest.mark.keeps_cluster
def test_advisory_locks_that_fill_a_pool_degrade_the_status(cluster):
    proxy = cluster.proxies[0]
    with ExitStack() as stack:
        holder = stack.enter_context(closing(cluster.connect(proxy, 5432)))
        holder.execute("select pg_advisory_lock(1)")
        for _ in range(Pgbouncer().pool_size):
            waiter = stack.enter_context(closing(cluster.connect(proxy, 6432)))
            waiter.pgconn.send_query(b"select pg_advisory_xact_lock(1)")
        cluster.until(lambda: "queued behind locks" in cluster.kbpg("status").out, 30, "status reports it")
        run_as_printed(await_first_finding(cluster, "lock-queue", 30))
        await_no_findings(cluster)


def test_a_setting_from_alter_system_is_kept(cluster):
    former = cluster.leader()
    psql(cluster, former, "alter system set log_min_duration_statement = '750ms'")
    found = await_first_finding(cluster, "setting-overridden", 20)
    assert found["remedy"] in cluster.kbpg("config", "show").out
    switched = cluster.kbpg("switchover", "--yes")
    assert switched.code == 0, switched.output
    assert found["remedy"] in switched.err
    cluster.await_streaming(60)
    run_as_printed(found)
    await_no_findings(cluster)
    assert {psql(cluster, host, "show log_min_duration_statement") for host in cluster.db} == {"750ms"}


def test_temporary_files_are_limited_and_their_session_is_named(cluster):
    (initial,) = {psql(cluster, host, "show temp_file_limit") for host in cluster.db}
    assert initial != "-1"
    shown = {each["key"]: each["cluster"] for each in cluster.json("config", "show")["settings"]}
    assert shown["temp_file_limit"] == initial
    cluster.json("config", "set", "temp_file_limit=128MB")
    hold = "declare rows cursor with hold for select repeat('x', 1000) from generate_series(1, {})"
    with closing(cluster.connect(cluster.proxies[0], 5432, application_name="report")) as session:
        with pytest.raises(psycopg.errors.ConfigurationLimitExceeded):
            session.execute(hold.format(200_000))
        session.execute(hold.format(100_000))
        key = (cluster.leader(), "temp-files")
        found = await_findings(cluster, {key})[key]
        assert f"pid {session.info.backend_pid} (kb_app in keybuzz, report" in found["seen"]
        run_as_printed(found)
        assert "temp-files" not in cluster.findings()
