"""Work that plain PostgreSQL finishes also finishes through the proxies, with the URIs that kbpg prints."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psycopg
import pytest
from tests.lab.commands import ask, run
from tests.lab.faults import cut, primary_and_replicas, undone
from tests.lab.faults_patroni import make_lag, startup_process
from tests.lab.harness import DB, PROXIES
from tests.lab.load import no_client_errors

pytestmark = pytest.mark.keeps_cluster

LONG_WAIT = 35
"""Seconds; longer than the keepalives of a client allow for a dead proxy."""
SERIALIZATION_FAILURE = "40001"
SERVER = "select host(inet_server_addr())"


def printed_uri(cluster, *options):
    return run(cluster, "uri", "--show-password", *options).out.strip()


def connect(uri):
    return psycopg.connect(uri, autocommit=True)


@pytest.fixture
def write_uris(cluster):
    return [printed_uri(cluster, "--pooled"), printed_uri(cluster, "--direct")]


def copy_behind_a_conflicting_row(uri, table):
    with connect(uri) as holder, connect(uri) as loader, ThreadPoolExecutor() as pool:
        holder.execute(f"create table {table} (id int primary key, payload text)")

        def load():
            with loader.cursor().copy(f"copy {table} from stdin") as copy:
                for number in range(40_000):
                    copy.write_row((number, "x" * 1000))

        with holder.transaction(force_rollback=True):
            holder.execute(f"insert into {table} values (0)")  # noqa: S608
            loading = pool.submit(load)
            time.sleep(LONG_WAIT)
            assert not loading.done(), loading.exception()
        loading.result()
        return ask(loader, f"select count(*) from {table}")  # noqa: S608


def read_with_a_pause(uri):
    with connect(uri) as connection:
        rows = connection.cursor().stream("select repeat('x', 1000) from generate_series(1, 40000)")
        next(rows)
        time.sleep(LONG_WAIT)
        return 1 + sum(1 for _ in rows)


def test_a_copy_that_waits_and_a_reader_that_pauses_finish(write_uris):
    with ThreadPoolExecutor(4) as pool:
        copies = pool.map(copy_behind_a_conflicting_row, write_uris, ("pooled_copy", "direct_copy"))
        reads = pool.map(read_with_a_pause, write_uris)
        assert [*copies, *reads] == [40_000] * 4


def test_a_query_survives_three_seconds_of_packet_loss(cluster, write_uris):
    client = cluster.addresses[PROXIES[0]].rpartition(".")[0] + ".1"
    loss = cut(f"INPUT -s {client} -p tcp -m multiport --dports 5432,6432")
    with ExitStack() as stack, ThreadPoolExecutor(4) as pool:
        waiting = [stack.enter_context(connect(uri)) for uri in write_uris]
        sending = [stack.enter_context(connect(uri)) for uri in write_uris]
        results = [pool.submit(ask, each, "select 1 from pg_sleep(5)") for each in waiting]
        with undone(cluster, PROXIES[0], loss, "iptables -F"):
            results += [pool.submit(ask, each, "select 1") for each in sending]
            time.sleep(3)
            assert not any(each.done() for each in results)
        assert [each.result() for each in results] == [1] * 4


def test_queries_on_replicas_finish_during_a_bulk_write(cluster, write_uris):
    uri = printed_uri(cluster, "--read-only")
    with ExitStack() as stack, ThreadPoolExecutor(4) as pool:
        readers = [stack.enter_context(connect(uri)) for _ in range(4)]
        results = [pool.submit(ask, each, "select pg_is_in_recovery() from pg_sleep(15)") for each in readers]
        with connect(write_uris[1]) as writer:
            writer.execute("create table bulk as select n, md5(n::text) from generate_series(1, 2000000) n")
            assert [each.result() for each in results] == [True] * 4
            writer.execute("drop table bulk")


def test_a_lagging_replica_takes_no_new_reads_and_finishes_its_queries(cluster):
    _, lagging, current = primary_and_replicas(cluster)
    proxy = PROXIES[0]
    address = cluster.one(proxy, 5433, SERVER)  # `balance: source` keeps this machine on one replica
    if address != cluster.addresses[lagging]:
        lagging, current = current, lagging

    def pooled_servers():
        """Hold several server connections at once, so that the pool has some on each replica."""
        with ExitStack() as stack:
            clients = [
                stack.enter_context(cluster.connect(proxy, 6432, dbname="keybuzz_ro")) for _ in range(6)
            ]
            for client in clients:
                stack.enter_context(client.transaction())
            return {ask(client, SERVER) for client in clients}

    cluster.until(lambda: address in pooled_servers(), 70, "the pool reads from both replicas")
    with ExitStack() as stack:
        session = stack.enter_context(cluster.connect(proxy, 5433))
        stack.callback(cluster.sh, lagging, startup_process("CONT"))
        make_lag(cluster, lagging)
        cluster.until(lambda: pooled_servers() == {cluster.addresses[current]}, 15, "pooled reads leave it")
        assert {cluster.one(proxy, 5433, SERVER) for _ in range(4)} == {cluster.addresses[current]}
        assert ask(session, SERVER) == address


def test_a_recovery_conflict_cancels_only_the_report(cluster, write_uris):
    uri = printed_uri(cluster, "--read-only")
    with connect(write_uris[1]) as writer, ExitStack() as stack, ThreadPoolExecutor() as pool:
        writer.execute("create table reported as select generate_series(1, 1000) as n")
        report, *others = [stack.enter_context(connect(uri)) for _ in range(5)]
        cluster.until(
            lambda: ask(report, "select count(*) from reported") == 1000, 20, "the table is replayed"
        )
        assert ask(report, SERVER) in {ask(each, SERVER) for each in others}
        result = pool.submit(ask, report, "select pg_sleep(45), (select count(*) from reported)")
        time.sleep(1)
        writer.execute("delete from reported")
        writer.execute("vacuum (truncate off) reported")
        assert result.result() == SERIALIZATION_FAILURE
        assert [ask(each, "select 1") for each in (report, *others)] == [1] * 5


def test_writers_continue_while_pg_authid_is_locked(cluster, write_uris):
    primary = cluster.leader()
    with (
        no_client_errors(cluster) as load,
        connect(write_uris[1]) as direct,
        cluster.connect(PROXIES[0], 5432, admin=True) as reader,
        cluster.connect(PROXIES[0], 5432, admin=True) as maintenance,
        ThreadPoolExecutor() as pool,
    ):
        direct.execute("create table written (n int); insert into written values (0)")
        load.keep_writing_for(2)
        with reader.transaction():
            reader.execute("select count(*) from pg_roles")
            vacuum = pool.submit(maintenance.execute, "vacuum full pg_authid")
            for _ in range(15):
                load.keep_writing_for(1, deadline=10)
                direct.execute("insert into written values (1)")
            assert not vacuum.done()
        vacuum.result()
    assert cluster.leader() == primary


def test_a_large_statement_waits_in_pgbouncer_during_a_switchover(cluster, write_uris):
    statement = f"insert into large values (length('{'x' * 20_000_000}'))".encode()  # noqa: S608
    primary = cluster.leader()
    with connect(write_uris[0]) as client, ThreadPoolExecutor() as pool:
        client.execute("create table large (n int)")
        switchover = pool.submit(run, cluster, "switchover")
        sent = 0
        while not switchover.done():
            client.execute(statement)
            sent += 1
        switchover.result()
        assert ask(client, "select count(*) from large where n = 20000000") == sent
    assert cluster.leader() in set(DB) - {primary}
    cluster.await_streaming(60)
