"""`kbpg import` from a plain PostgreSQL 15, as a user who is not a superuser, under pgbench."""

import json
import subprocess
import time

import pytest
from tests.lab import conftest
from tests.lab.conftest import DB, PROXIES, killed_on_exit
from tests.lab.faults import psql
from tests.lab.migration import SCHEMA, SOURCE_PASSWORD, PlainServer, Writers, run

pytestmark = [pytest.mark.lab, pytest.mark.ordered, pytest.mark.timeout(900)]

PROXY = PROXIES[0]
TRACES = (
    "select (select count(*) from pg_replication_slots) + (select count(*) from pg_publication) + (select "
    "count(*) from pg_class where relreplident = 'f')"
)
BALANCES = """
select (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers),
       (select sum(bbalance) from pgbench_branches), (select sum(delta) from pgbench_history),
       (select md5(string_agg(h::text, '' order by h::text)) from pgbench_history h),
       (select md5(string_agg(o::text, '' order by id)) from orders o)
"""


@pytest.fixture(scope="module")
def cluster(lab):
    with conftest.own_cluster(lab, 16, databases=[{"name": "archive", "owner": "kb_app"}]) as own:
        yield own


@pytest.fixture(scope="module")
def source(lab):
    with PlainServer(lab) as server:
        with server.connect() as connection:
            connection.execute(SCHEMA)
        assert server.pgbench("--initialize", "--scale=3").wait() == 0
        yield server


@pytest.fixture(autouse=True)
def password(monkeypatch):
    monkeypatch.setitem(conftest.ENVIRONMENT, "KBPG_SOURCE_PASSWORD", SOURCE_PASSWORD)


def test_check_lists_the_obstacles(cluster, source):
    source.admin(
        "alter role shop noreplication; create table theirs (id int primary key); create unlogged table cache ()"
    )
    psql(cluster, cluster.leader(), "create table mine ()", "keybuzz")
    ran = cluster.kbpg("import", source.uri, "--check", "--json")
    assert ran.code == 1, ran.output
    found = {each["id"] for each in json.loads(ran.out)["obstacles"] if each["blocking"]}
    assert found == {"not-empty", "no-replication", "not-owner", "not-readable", "unlogged-tables"}
    assert source.admin(TRACES) == "0"
    source.admin("alter role shop replication; drop table theirs, cache")
    psql(cluster, cluster.leader(), "drop table mine", "keybuzz")


def test_a_wrong_password_is_reported(cluster, source, monkeypatch):
    monkeypatch.setitem(conftest.ENVIRONMENT, "KBPG_SOURCE_PASSWORD", "not the password")
    ran = cluster.kbpg("import", source.uri, "--yes")
    assert ran.code == 1
    assert 'password authentication failed for user "shop"' in ran.err


def test_ddl_on_the_source_is_detected_and_an_abort_leaves_nothing(cluster, source):
    assert run(cluster, "import", source.uri)["tables"] == 9
    source.admin("create index late on keyless (client)")
    refused = cluster.kbpg("import", "--cutover", "--yes")
    assert refused.code == 1
    assert "schema has changed" in refused.err
    run(cluster, "import", "--abort")
    assert source.admin(TRACES) == "0"
    assert psql(cluster, cluster.leader(), "select count(*) from pg_database where datname ~ 'import'") == "0"
    assert "import" not in str(cluster.everywhere("ls /opt/keybuzz/patroni /opt/keybuzz/kbpg", DB))


def test_an_import_under_load_survives_a_killed_kbpg_and_a_switchover(cluster, source):
    writers = Writers(lambda client: source.connect(), range(2))
    with killed_on_exit(source.pgbench("--client=2", "--rate=100", "--time=600")) as pgbench:
        try:
            with killed_on_exit(cluster.start("import", source.uri, "--yes")):
                cluster.until(
                    lambda: source.admin("select count(*) from pg_replication_slots") == "1", 60, "the slot"
                )
                assert (
                    SOURCE_PASSWORD
                    not in subprocess.run(
                        ["ps", "-eww", "-o", "args"], capture_output=True, text=True, check=True
                    ).stdout
                )
            cluster.until(lambda: "lock" not in cluster.kbpg("reconnect").err, 120, "the lock's release")
            assert run(cluster, "import", source.uri)["following"]
            assert "following" in cluster.kbpg("status").out
            assert cluster.findings()["import-in-progress"]["severity"] == "notice"
            run(cluster, "switchover")
            writers.await_writes()
            assert pgbench.poll() is None
            ran = cluster.kbpg("import", "--cutover", "--yes")
            print(ran.output)
            assert ran.code == 0, ran.output
            pgbench.wait(30)
            time.sleep(0.5)
        finally:
            writers.stop()
    assert "read-only transaction" in writers.errors[-1]
    with source.connect() as theirs, cluster.connect(PROXY, 6432) as ours:
        writers.verify(ours, range(2))
        assert ours.execute(BALANCES).fetchone() == theirs.execute(BALANCES).fetchone()
        highest = ours.execute("select max(id) from events").fetchone()[0]
        assert (
            ours.execute("insert into events (client, n) values (9, 1) returning id").fetchone()[0] > highest
        )
        assert ours.execute("select nextval('unused'), sum(g) from fixed").fetchone() == (40, 15)
        ours.execute("alter table orders add note text")  # the application owns it
        assert ours.execute(TRACES.replace("pg_replication_slots", "pg_event_trigger")).fetchone() == (0,)
    assert source.admin(TRACES) == "0"
    for command in ("plan", "diagnose"):
        ran = cluster.kbpg(command)
        assert ran.code == 0, ran.output


def test_the_password_is_in_no_log_or_journal(cluster):
    logs = cluster.everywhere(
        "docker logs patroni 2>&1; docker inspect patroni; cat /opt/keybuzz/patroni/import* || :", DB
    )
    journals = [
        path.read_text() for path in (cluster.directory / ".kbpg" / "journal").rglob("*") if path.is_file()
    ]
    assert any("check_import" in each for each in journals)
    assert not [each for each in (*logs.values(), *journals) if SOURCE_PASSWORD[:12] in each]


def test_an_offline_import_includes_what_cannot_be_replicated(cluster, source):
    source.admin("alter role shop noreplication")
    with source.connect(options="-c default_transaction_read_only=off") as connection:
        connection.execute("create unlogged table cache as select 7 as n; select lo_from_bytea(99, 'abc')")
    assert not run(cluster, "import", source.uri, "--offline", "--database", "archive")["following"]
    with source.connect() as theirs, cluster.connect(PROXY, 6432, dbname="archive") as ours:
        assert ours.execute(BALANCES).fetchone() == theirs.execute(BALANCES).fetchone()
        assert ours.execute("select n, lo_get(99), (select count(*) from fixed) from cache").fetchone() == (
            7,
            b"abc",
            5,
        )
