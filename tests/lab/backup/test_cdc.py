"""Change data capture with a real pg_recvlogical. The disaster recovery test checks that a lost slot is reported."""

import re
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from tests.lab.backups import until
from tests.lab.faults import psql
from tests.lab.harness import DB, PROXIES
from tests.lab.load import TABLE, writing

pytestmark = pytest.mark.layout("backup")

ROLE = {"name": "consumer", "replication": True, "grants": [{"on": "keybuzz.public", "access": "read"}]}


def declare(cluster, **publication):
    slots, publications = [{"name": "text", "plugin": "test_decoding"}], [{"name": "orders", **publication}]
    cluster.edit(roles=[ROLE], databases=[{"name": "keybuzz", "publications": publications, "slots": slots}])


def slot(cluster):
    (found,) = cluster.json("slots", "list")["slots"]
    return found


def await_copies_of_the_slot(cluster):
    cluster.await_streaming(90)
    until(lambda: len(slot(cluster)["replicas"]) == 2, 60, "copies of the slot")


def postmasters(cluster):
    return [psql(cluster, host, "select pg_postmaster_start_time()") for host in DB]


@contextmanager
def consuming(cluster, output):
    """Run pg_recvlogical, which reconnects by itself, through HAProxy."""
    uri = cluster.json("uri", "--direct", "--role", "consumer", "--show-password")["uri"]
    where = cluster.directory / "credentials"
    options = ["--rm", "--name=kbpg-consumer", "--network=host", "--user=0", f"--volume={where}:{where}:ro"]
    receive = ["pg_recvlogical", "-d", uri, "--slot", "text", "--start", "-f", "-", "-F", "1", "-s", "1"]
    with output.open("w") as file:
        image = f"patroni-pg{cluster.major}-raft:latest"
        process = subprocess.Popen(["docker", "run", *options, image, *receive], stdout=file)
    try:
        until(lambda: slot(cluster)["state"] == "active", 30, "the consumer")
        yield
    finally:
        subprocess.run(["docker", "rm", "--force", "kbpg-consumer"], check=False, capture_output=True)
        process.wait(30)


@contextmanager
def overlapping_transactions(cluster, seconds):
    """Each write transaction begins just before the last one commits, which delays a new slot the most."""
    begin = "begin; insert into orders default values"
    stop = threading.Event()

    def alternate(current, following):
        current.execute(begin)
        while not stop.is_set():
            following.execute(begin)
            current.execute("commit")
            current, following = following, current
            stop.wait(seconds)

    with (
        cluster.connect(PROXIES[0], 6432) as first,
        cluster.connect(PROXIES[0], 6432) as second,
        ThreadPoolExecutor(1) as pool,
    ):
        running = pool.submit(alternate, first, second)
        try:
            yield
        finally:
            stop.set()
        running.result()


def create_the_slot_without_a_restart(cluster):
    before = postmasters(cluster)
    declare(cluster, tables=["public.orders"])
    cluster.apply()
    await_copies_of_the_slot(cluster)
    assert postmasters(cluster) == before


def assert_a_table_without_a_key_is_not_published(cluster):
    declare(cluster, all_tables=True)
    assert "no replica identity" in cluster.fails("step", "05")
    assert cluster.sql("select array_agg(tablename::text) from pg_publication_tables") == ["orders"]
    cluster.sql("alter table orders replica identity nothing")
    assert cluster.findings()["replica-identity-missing"]["evidence"] == ["public.orders"]


def test_the_consumer_misses_no_change_across_a_switchover_and_a_failover(cluster, tmp_path):
    cluster.sql("set role kb_app; create table orders (id int primary key); create table log (line text)")
    create_the_slot_without_a_restart(cluster)
    output = tmp_path / "changes"
    with consuming(cluster, output):
        assert "in use" in cluster.fails("slots", "drop", "text")
        with writing(cluster):
            cluster.json("switchover")
            await_copies_of_the_slot(cluster)
            cluster.lose_primary()
        cluster.sql("insert into log values ('the end')")
        until(lambda: "the end" in output.read_text(), 60, "the last change")

    received = re.findall(r"INSERT: client\[integer]:(\d+) n\[integer]:(\d+)", output.read_text())
    rows = {
        tuple(row.split("|")) for row in psql(cluster, cluster.leader(), f"table {TABLE}", "keybuzz").split()
    }
    assert rows
    assert rows <= set(received)
    assert_a_table_without_a_key_is_not_published(cluster)


def test_a_slot_is_created_under_transactions_that_are_just_within_the_limit(cluster):
    cluster.sql("set role kb_app; create table orders (id serial primary key)")
    create_the_slot_without_a_restart(cluster)

    with overlapping_transactions(cluster, seconds=14):
        cluster.json("slots", "reset", "text")

    assert len(slot(cluster)["replicas"]) == 2
