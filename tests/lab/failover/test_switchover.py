"""Switchovers that go wrong never leave clients paused, and never lose an acknowledged row."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psycopg
import pytest
from tests.lab.faults import await_findings, primary_and_replicas
from tests.lab.harness import PROXIES, killed_on_exit
from tests.lab.load import no_client_errors, writing

pytestmark = pytest.mark.keeps_cluster

PAUSE_FILE = "/opt/keybuzz/kbpg/pause"


def test_clients_resume_if_kbpg_is_killed_during_the_pause(cluster):
    first = cluster.leader()
    with writing(cluster, PROXIES, 4) as load:
        cluster.interrupt("switchover.resume-clients", "switchover")
        load.keep_writing_for(1, deadline=30)
        await_findings(cluster, {(proxy, "pause-unfinished") for proxy in PROXIES})
        load.reset()
        ran = cluster.kbpg("switchover", "--to", first)
        assert ran.code == 0, ran.output
        assert "an earlier kbpg command paused PgBouncer and did not resume it" in ran.err
    cluster.await_streaming(60)
    assert (load.seen().errors, cluster.leader()) == ((), first)
    cluster.everywhere(f"test ! -e {PAUSE_FILE}", PROXIES)


def test_no_direct_login_fails_in_ten_switchovers(cluster):
    stop = threading.Event()
    logins, failures = [], []

    def connect_for_each_transaction(proxy):
        while not stop.is_set():
            try:
                connection = cluster.connect(proxy, 5432, connect_timeout=30)
            except psycopg.OperationalError as error:
                failures.append(str(error))
                continue
            # A transaction that is open when the primary stops is cut
            with suppress(psycopg.OperationalError), connection:
                logins.append(connection.execute("select inet_server_addr(), pg_is_in_recovery()").fetchone())

    with ThreadPoolExecutor() as threads:
        clients = [threads.submit(connect_for_each_transaction, proxy) for proxy in PROXIES]
        try:
            for _ in range(10):
                cluster.json("switchover")
                cluster.await_streaming(60)
        finally:
            stop.set()
    for client in clients:
        client.result()
    assert failures == []
    assert len({address for address, _ in logins}) > 1
    assert not any(is_replica for _, is_replica in logins)


def test_clients_resume_if_the_candidate_dies_during_the_pause(cluster):
    _, candidate, _ = primary_and_replicas(cluster)
    requested = f"until grep -qs 'the switchover was requested' {PAUSE_FILE}; do sleep 0.02; done"
    with writing(cluster, PROXIES, 4) as load:
        with killed_on_exit(cluster.start("switchover", "--to", candidate)) as process:
            cluster.sh(PROXIES[0], f'timeout 30 sh -c "{requested}"')
            cluster.sh(candidate, "docker kill patroni")
            load.keep_writing_for(0.5)
            assert "Traceback" not in process.communicate(timeout=120)[1]
        cluster.sh(candidate, "docker start patroni")
        cluster.await_streaming(90)
    cluster.everywhere(f"test ! -e {PAUSE_FILE}", PROXIES)


def test_the_primary_is_switched_over_for_its_restart(cluster):
    primary = cluster.leader()
    started = cluster.rest(primary)["postmaster_start_time"]
    with writing(cluster, PROXIES, 4) as load:
        assert cluster.json("restart", "--host", primary)["restarted"] == [primary]
    assert load.seen().errors == ()
    assert cluster.leader() != primary
    assert cluster.rest(primary)["postmaster_start_time"] != started


def test_a_switchover_warns_of_unlogged_tables_and_waits_for_a_long_transaction(cluster):
    primary, table = cluster.leader(), "table public.cache in keybuzz"
    with cluster.connect(PROXIES[0], 6432) as client:
        client.execute("create unlogged table public.cache as select 1 as id")
        client.execute("create unlogged table public.unused (id serial)")
        client.execute("begin; lock table public.cache")
        assert cluster.findings()["unlogged-tables"]["evidence"] == [table]
        with killed_on_exit(cluster.start("switchover")) as process:
            assert any(table in line for line in process.stderr)
            assert any(f"through PgBouncer on {PROXIES[0]}" in line for line in process.stderr)
            assert (
                cluster.one(PROXIES[1], 6432, "select host(inet_server_addr())") == cluster.addresses[primary]
            )
            client.execute("commit")
            assert process.wait(60) == 0, process.stderr.read()
        assert client.execute("select count(*) from public.cache").fetchone() == (0,)
        client.execute("drop table public.cache, public.unused")
    cluster.await_streaming(60)


def test_a_switchover_waits_for_a_jobs_advisory_lock_and_lists_one_that_is_never_released(cluster):
    primary = cluster.leader()
    with (
        cluster.connect(PROXIES[0], 5432, application_name="job") as job,
        cluster.connect(PROXIES[1], 5432, application_name="scheduler") as scheduler,
        no_client_errors(cluster),
    ):
        job.execute("select pg_advisory_lock(1)")
        scheduler.execute("select pg_advisory_lock(2)")
        with killed_on_exit(cluster.start("switchover")) as process:
            assert any("for advisory locks" in line for line in process.stderr)
            pooled_server = cluster.one(PROXIES[1], 6432, "select host(inet_server_addr())")
            assert pooled_server == cluster.addresses[primary]
            assert job.execute("select pg_advisory_unlock(1)").fetchone() == (True,)
            rest = process.stderr.read()
            assert process.wait(60) == 0, rest
    listed = rest.partition("these sessions may lose their advisory locks:")[2]
    assert (", scheduler; idle)" in listed, ", job; " in listed) == (True, False), rest
    assert cluster.leader() != primary
    cluster.await_streaming(60)


def test_the_primary_is_switched_over_for_a_reboot(cluster):
    primary = cluster.leader()
    with no_client_errors(cluster):
        assert cluster.json("reboot", "--host", primary)["rebooted"] == [primary]
    assert cluster.leader() != primary
