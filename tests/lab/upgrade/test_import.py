"""`kbpg import` from a plain PostgreSQL 15, as a user who is not a superuser."""

import psycopg
import pytest
from tests.lab.backups import PROXY, until
from tests.lab.harness import DB, ENVIRONMENT
from tests.lab.migration import SCHEMA, SOURCE_PASSWORD, PlainServer, Writers, overlapping_transactions

pytestmark = pytest.mark.layout("backup")

TRACES = (
    "select (select count(*) from pg_replication_slots) + (select count(*) from pg_publication) + (select "
    "count(*) from pg_class where relreplident = 'f')"
)
CHECKSUM = "select md5(string_agg(o::text, '' order by id)) from orders o"


@pytest.fixture
def source(cluster, monkeypatch):
    monkeypatch.setitem(ENVIRONMENT, "KBPG_SOURCE_PASSWORD", SOURCE_PASSWORD)
    with PlainServer(cluster) as server:
        with server.connect() as connection:
            connection.execute(SCHEMA)
        yield server


@pytest.fixture
def writers(source):
    writers = Writers(lambda client: source.connect(), range(2))
    yield writers
    writers.stop()


@pytest.fixture
def busy_rows(source):
    with overlapping_transactions(source.connect) as acknowledged:
        yield acknowledged


def assert_a_failed_copy_leaves_nothing_on_the_source(cluster, source):
    with source.connect() as connection:
        connection.execute("create table here (name text primary key check (name = current_database()))")
        connection.execute("insert into here values ('shop')")
    assert "left nothing on the source" in cluster.fails("import", "start", source.uri)
    assert source.admin(TRACES) == "0"
    source.admin("drop table here")


def assert_ddl_stops_the_cutover(cluster, source):
    source.admin("create index late on keyless (client)")
    assert "schema has changed" in cluster.fails("import", "cutover")
    source.admin("drop index late")


def assert_imported(cluster, source, writers):
    with source.connect() as theirs, cluster.connect(PROXY, 6432) as ours:
        writers.verify(ours, range(2))
        assert ours.execute(CHECKSUM).fetchone() == theirs.execute(CHECKSUM).fetchone()
        assert ours.execute("select nextval('events_id_seq') > max(id) from events").fetchone() == (True,)
        assert ours.execute("select nextval('unused'), sum(g) from fixed").fetchone() == (40, 15)
        ours.execute("alter table orders add note text")  # the application owns it
        assert ours.execute(TRACES.replace("pg_replication_slots", "pg_event_trigger")).fetchone() == (0,)
    assert source.admin(TRACES) == "0"


def import_offline_what_cannot_be_replicated(cluster, source):
    source.admin("create role reader login; grant select on keyless to reader")
    with source.connect(options="-c default_transaction_read_only=off") as connection:
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            connection.execute("delete from keyless")
        connection.execute("create unlogged table cache as select 7 as n; select lo_from_bytea(99, 'abc')")
    assert "not empty" in cluster.fails("import", "start", source.uri, "--offline")
    cluster.edit(databases=[{"name": "archive", "owner": "kb_app"}])
    cluster.apply()
    cluster.json("import", "start", source.uri, "--offline", "--database", "archive", "--keep-roles")
    cluster.sql("alter role shop password 'x'")
    assert cluster.sql("select has_table_privilege('reader', 'keyless', 'select')", "archive")
    with psycopg.connect(f"postgresql://shop:x@{cluster.addresses[PROXY]}:6432/archive") as ours:
        assert ours.execute("select n, lo_get(99) from cache").fetchone() == (7, b"abc")


def assert_the_password_is_in_no_log_or_journal(cluster):
    logs = cluster.everywhere(
        "docker logs patroni 2>&1; docker inspect patroni; cat /opt/keybuzz/patroni/import* || :", DB
    )
    journals = [path.read_text() for path in cluster.directory.glob(".kbpg/journal/**/*") if path.is_file()]
    assert any("check_import" in each for each in journals)
    assert not [each for each in (*logs.values(), *journals) if SOURCE_PASSWORD[:12] in each]


def test_an_import_under_load_survives_a_switchover_and_a_killed_cutover(cluster, source, writers, busy_rows):
    cluster.json("import", "check", source.uri)
    assert_a_failed_copy_leaves_nothing_on_the_source(cluster, source)
    assert cluster.json("import", "start", source.uri)["following"]
    assert "is in progress" in cluster.fails("import", "start", source.uri, "--offline")
    assert cluster.findings()["import-in-progress"]["severity"] == "notice"
    assert_ddl_stops_the_cutover(cluster, source)
    cluster.json("switchover")
    writers.reset()

    for phase in ("replace-target", "grant"):
        cluster.interrupt(f"import.{phase}", "import", "cutover")
    assert "cannot be aborted" in cluster.fails("import", "abort")
    cluster.json("import", "cutover")

    until(lambda: "read-only transaction" in str(writers.errors), 30, "the source to reject writes")
    writers.stop()
    assert_imported(cluster, source, writers)
    assert busy_rows
    with cluster.connect(PROXY, 6432) as ours:
        assert set(ours.execute("select id from busy")) >= set(busy_rows)
    import_offline_what_cannot_be_replicated(cluster, source)
    assert_the_password_is_in_no_log_or_journal(cluster)
