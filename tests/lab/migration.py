"""Data and clients for the tests of upgrades and imports."""

import itertools
import subprocess
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace

import psycopg
from tests.lab.harness import DB, PROXIES

from kbpg.drills.lab.docker import NETWORK, docker, inspect
from kbpg.drills.lab.standin import stand_in_name
from kbpg.drills.lab.standin_postgresql import PG16_14, build_pgvector_image, pgvector_tag

SCHEMA = """
create table orders (id bigint generated always as identity primary key, client int, n int, touched int default 0,
                     embedding vector(3), doc jsonb, unique (client, n));
create index on orders using hnsw (embedding vector_l2_ops);
create table events (id serial, client int, n int, primary key (client, n)) partition by hash (client);
create table events_0 partition of events for values with (modulus 2, remainder 0);
create table events_1 partition of events for values with (modulus 2, remainder 1);
create table keyless (client int, counter int);
insert into keyless select generate_series(0, 19), 0;
create schema "Odd ""schema";
create table "Odd ""schema"."a {table} 100%" ("it's" text primary key, twice int generated always as (2) stored);
insert into "Odd ""schema"."a {table} 100%" values ('x');
create sequence unused start 40;
create materialized view fixed as select g from generate_series(1, 5) g;
create materialized view totals as select count(*) from orders;
"""
# One transaction: every table gets the row or none does
WRITE = """
with o as (insert into orders (client, n, embedding, doc) values (%(c)s, %(n)s, %(v)s, '{"a": 1}') returning id),
     e as (insert into events (client, n) values (%(c)s, %(n)s) returning id),
     k as (update keyless set counter = counter + 1 where client = %(c)s)
select o.id, e.id from o, e
"""
TRACES = """
select (select count(*) from pg_publication) + (select count(*) from pg_subscription)
     + (select count(*) from pg_event_trigger)
     + (select count(*) from pg_replication_slots where slot_type = 'logical')
     + (select count(*) from pg_class where relreplident = 'f')
"""
"""Counts what an upgrade adds to a database."""


class Writers:
    """Clients of the tables in `SCHEMA`. `connect(client)` opens a connection; after an error they reconnect."""

    def __init__(self, connect, clients, pause=0.02):
        self._connect, self._pause, self._stop = connect, pause, threading.Event()
        self.acknowledged = {}
        """The ids of the order and the event, by client and number."""
        self.errors, self.longest, self.longest_at = [], 0.0, 0.0
        self._last = dict.fromkeys(clients, time.monotonic())
        self._committing = {each: threading.Lock() for each in clients}
        self._threads = [threading.Thread(target=self._write, args=(each,), daemon=True) for each in clients]
        for thread in self._threads:
            thread.start()

    def _write(self, client):
        numbers = itertools.count(int(time.time() * 100) % 10**9)
        while not self._stop.is_set():
            try:
                with self._connect(client) as connection:
                    while not self._stop.wait(self._pause):
                        n = next(numbers)
                        values = {"c": client, "n": n, "v": f"[{client},{n % 1000},1]"}
                        with self._committing[client]:
                            self.acknowledged[client, n] = connection.execute(WRITE, values).fetchone()
                        if (waited := time.monotonic() - self._last[client]) > self.longest:
                            self.longest, self.longest_at = waited, self._last[client]
                        self._last[client] = time.monotonic()
            except psycopg.Error as error:
                self.errors.append(f"client {client}: {' '.join(str(error).split())}")
                self._stop.wait(0.1)

    @contextmanager
    def between_commits(self):
        """Let the running transactions finish, and start no others in this context."""
        with ExitStack() as stack:
            for lock in self._committing.values():
                stack.enter_context(lock)
            yield

    def await_writes(self, seconds=90):
        since = time.monotonic()
        while min(self._last.values()) < since:
            assert time.monotonic() < since + seconds, f"clients cannot write: {self.errors[-2:]}"
            time.sleep(0.05)

    def reset(self):
        self.await_writes()
        self.errors, self.longest = [], 0.0

    def stop(self):
        self._stop.set()
        for thread in self._threads:
            thread.join(90)

    def verify(self, connection, clients):
        """Assert that the database has every acknowledged row of these clients, with the ids that they were told."""
        told = {key: ids for key, ids in dict(self.acknowledged).items() if key[0] in clients}
        query = "select client, n, o.id, e.id from orders o join events e using (client, n)"
        found = {(client, n): tuple(ids) for client, n, *ids in connection.execute(query)}
        assert told
        assert {key: found.get(key) for key in told} == told
        assert len({ids[1] for ids in found.values()}) == len(found), "a sequence value was used twice"
        query = (
            "select count(*) from keyless k where counter <> (select count(*) from orders where client = "
            "k.client)"
        )
        assert connection.execute(query).fetchone() == (0,)


@contextmanager
def overlapping_transactions(connect):
    """Keep write transactions of 3 s open on a new table `busy`. Yield the list of its acknowledged rows."""
    acknowledged = []
    stop = threading.Event()

    def write():
        while not stop.wait(0.1):
            with suppress(psycopg.Error), connect() as connection:
                with connection.transaction():
                    (row,) = connection.execute("insert into busy default values returning id")
                    stop.wait(3)
                acknowledged.append(row)

    with connect() as connection:
        connection.execute("create table busy (id serial primary key, padding char(1000) default '')")
        # Too large to be compared without matching snapshots
        connection.execute("insert into busy select from generate_series(1, 6000)")
    threads = [threading.Timer(delay, write) for delay in range(3)]
    for thread in threads:
        thread.start()
    try:
        yield acknowledged
    finally:
        stop.set()
        for thread in threads:
            thread.join(90)


@contextmanager
def writing(lab, databases=("keybuzz",), clients=4):
    """Write through both PgBouncers. `check()` of the result checks every database."""

    def connect(client):
        database = databases[client // 2 % len(databases)]
        return lab.connect(
            PROXIES[client % 2], 6432, dbname=database, keepalives_idle=5, keepalives_interval=2
        )

    writers = Writers(connect, range(clients))

    def check():
        writers.await_writes()
        for index, database in enumerate(databases):
            with lab.connect(PROXIES[0], 6432, dbname=database) as connection:
                writers.verify(connection, [c for c in range(clients) if c // 2 % len(databases) == index])

    writers.check = check
    try:
        writers.await_writes()
        yield writers
    finally:
        writers.stop()


def version(lab):
    return int(lab.one(PROXIES[0], 6432, "show server_version_num")) // 10000


def writable_hosts(lab):
    """Return the major version of each db host on which the application's database accepts ordinary writes."""
    query = (
        "select current_setting('server_version_num')::int / 10000 from pg_database where datname = "
        "current_database()"
        " and datconnlimit <> 0 and current_setting('transaction_read_only') = 'off'"
    )
    psql = f'docker exec patroni psql -U kb_admin -d keybuzz -Atc "{query}"'
    found = {host: lab.sh(host, psql, check=False).strip() for host in DB}
    return {host: int(major) for host, major in found.items() if major}


SOURCE_PASSWORD = "s0urce-Pa55 w:o\\r'd"


class PlainServer:
    """A PostgreSQL 15 on the lab's network. `shop` owns the database `shop` and may replicate."""

    NAME = "kbpg-import-source"
    IMAGE = stand_in_name(pgvector_tag(15, PG16_14.pgvector))
    START = (
        "initdb -D /tmp/data -U postgres -E UTF8 --locale=C.UTF-8 --auth-local=trust && "
        "echo 'host all all all scram-sha-256' >> /tmp/data/pg_hba.conf && "
        "exec postgres -D /tmp/data -k /tmp -c listen_addresses='*' -c wal_level=logical"
    )

    def __init__(self, lab):
        self._lab = lab
        self.address = lab.addresses[DB[0]].rpartition(".")[0] + ".200"
        self.uri = f"postgresql://shop@{self.address}/shop"

    def __enter__(self):
        if not inspect("image", self.IMAGE):
            build_pgvector_image(self.IMAGE, replace(PG16_14, minor="15.18"))
        self.__exit__()
        place = (
            "--network",
            NETWORK,
            "--ip",
            self.address,
            "--user",
            "999",
            "--env",
            "PGHOST=/tmp",
            "--shm-size=1g",
        )
        docker(
            "run", "--detach", "--name", self.NAME, *place, "--entrypoint", "sh", self.IMAGE, "-c", self.START
        )
        ready = ["docker", "exec", self.NAME, "pg_isready", "--quiet"]
        self._lab.until(lambda: subprocess.run(ready, check=False).returncode == 0, 60, "the source")
        literal = SOURCE_PASSWORD.replace("'", "''")
        self.admin(f"create role shop login replication password '{literal}'", "postgres")
        self.admin("create database shop owner shop", "postgres")
        self.admin("create extension vector")
        return self

    def __exit__(self, *_):
        subprocess.run(["docker", "rm", "--force", "--volumes", self.NAME], capture_output=True, check=False)

    def admin(self, statement, database="shop"):
        psql = ("psql", "-U", "postgres", "-d", database, "-XAtqc", statement)
        return docker(
            "exec", "--env", "PGOPTIONS=-c default_transaction_read_only=off", self.NAME, *psql
        ).strip()

    def connect(self, **more):
        return psycopg.connect(self.uri, password=SOURCE_PASSWORD, autocommit=True, **more)

    def pgbench(self, *options):
        """Start pgbench, and return its process."""
        argv = ["docker", "exec", self.NAME, "pgbench", "-U", "shop", *options, "shop"]
        return subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
