"""From PostgreSQL 16 to 18 while clients write: one cluster accepts writes, and it has every acknowledged row."""

from contextlib import ExitStack

import psycopg
import pytest
from tests.lab.backups import PROXY, until
from tests.lab.faults import psql
from tests.lab.harness import DB, REST
from tests.lab.hints import Terminal
from tests.lab.migration import SCHEMA, TRACES, version, writable_hosts, writing

from kbpg.drills.lab.images import choose_pgvector, ensure_base_images

pytestmark = [pytest.mark.layout("backup"), pytest.mark.postgresql_16]

UPGRADE = ("upgrade", "--to", "18")


@pytest.fixture(scope="module", autouse=True)
def base_images():
    ensure_base_images(print, 18, choose_pgvector(print, 16))


@pytest.fixture
def clients(cluster):
    with cluster.connect(PROXY, 6432) as connection:
        connection.execute(SCHEMA)
    with writing(cluster, clients=2) as writers:
        yield writers


def assert_serves(cluster, clients, major):
    """Without any help from kbpg, clients write to one cluster, which has all their rows."""
    clients.check()
    assert list(writable_hosts(cluster).values()) == [major]
    assert version(cluster) == major


def assert_different_rows_stop_the_cutover(cluster, follower):
    change = """set default_transaction_read_only = off;
update "Odd ""schema"."a {table} 100%" set "it's" = 'y'"""
    psql(cluster, follower, change, "keybuzz")
    refusal = cluster.fails(*UPGRADE)
    assert 'a {table} 100%" in database keybuzz: 1 rows on the source, 1 on the target' in refusal
    assert refusal.count("rows on the source,") == 1
    assert cluster.json("upgrade", "resync")["rows_compared"]


def assert_changes_that_are_not_replicated_are_refused(cluster):
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="major version upgrade"):
        cluster.sql("create table late ()")
    assert "during a major version upgrade" in cluster.fails("credentials", "rotate", "app")
    cluster.sql("select lo_create(4242)")
    assert "large objects in database keybuzz" in cluster.fails("upgrade", "undo")
    cluster.sql("select lo_unlink(4242)")


def continue_alone(cluster):
    """Only two hosts serve clients during the upgrade, so commits wait after the loss of one."""
    terminal = Terminal(cluster)

    def commits_wait():
        terminal.run("kbpg status", code=None)
        return "commits wait for a replica" in terminal.output

    until(commits_wait, 120, "a failover")
    terminal.follow(r"kbpg failover --to \S+ --accept-loss", code=1)
    terminal.add("--yes")


def fail_over(cluster, clients, major):
    """A commit in progress could reach the other version but no replica, and kbpg would then refuse the cutover."""
    (primary,) = writable_hosts(cluster)
    with ExitStack() as stack:
        with clients.between_commits():
            stack.enter_context(cluster.powered_off(primary))
        continue_alone(cluster)
        assert_serves(cluster, clients, major)
    state = f"curl -s -m 3 {cluster.curl(primary, REST, '/patroni')}; true"
    until(lambda: '"replication_state": "streaming"' in cluster.sh(primary, state), 90, "the node to rejoin")


def assert_a_restore_removes_the_upgrades_objects(cluster, target):
    assert cluster.json("restore", "--to", target)["problems"] == {}
    assert cluster.sql(TRACES) == 0
    cluster.assert_rows_on_every_node(cluster.create_table(1), [1])


def test_undo_after_a_failover_and_a_killed_cutover_keeps_every_write(cluster, clients):
    cluster.interrupt("upgrade.verify", *UPGRADE)
    (follower,) = (host for host in DB if cluster.rest(host)["server_version"] // 10000 == 18)
    during_upgrade = cluster.now()
    assert_serves(cluster, clients, 16)
    fail_over(cluster, clients, 16)
    assert_different_rows_stop_the_cutover(cluster, follower)

    cluster.interrupt("upgrade.drain", *UPGRADE)

    assert_serves(cluster, clients, 18)
    assert cluster.findings()["upgrade-in-progress"]["severity"] == "critical"
    assert_changes_that_are_not_replicated_are_refused(cluster)
    cluster.sql("create role late login password 'x'; grant kb_app to late")
    verifier = (
        "select rolpassword from pg_authid where rolname = 'late' and pg_has_role(oid, 'kb_app', 'member')"
    )
    on_18 = cluster.sql(verifier)
    clients.reset()

    assert cluster.json("upgrade", "undo")["hosts"].keys() == {"16"}

    assert_serves(cluster, clients, 16)
    assert clients.errors == []
    assert cluster.sql(verifier) == on_18
    assert cluster.sql(TRACES) == 0
    cluster.json("plan")
    clients.stop()
    assert_a_restore_removes_the_upgrades_objects(cluster, during_upgrade)


def assert_an_inventory_from_before_the_upgrade_is_refused(cluster):
    upgraded, started = cluster.inventory.read_text(), cluster.started()
    cluster.set("cluster", namespace=None)
    assert "set cluster.namespace: pg18-" in cluster.fails("apply-all")
    cluster.set("versions", postgresql=16)
    assert "set versions.postgresql: 18" in cluster.fails("apply-all")
    assert cluster.started() == started
    cluster.inventory.write_text(upgraded)


def assert_pooled_clients_keep_their_own_search_path(cluster):
    with cluster.connect(PROXY, 6432) as other, cluster.connect(PROXY, 6432) as custom:
        custom.execute('set search_path = "Odd, name", sales')
        for _ in range(5):
            cluster.one(PROXY, 6432, "select pg_catalog.set_config('search_path', '', false)")  # as in a dump
            assert other.execute("select sum(g) from fixed").fetchone() == (15,)
            assert custom.execute("show search_path").fetchone() == ('"Odd, name", sales',)


def assert_the_old_versions_backups_expire(cluster):
    assert cluster.json("backup", "expire")["expired"] == []
    assert cluster.json("backup", "list")["former"]
    assert cluster.json("backup", "expire", "--keep-full", "1")["expired"]
    assert cluster.json("backup", "list")["former"] == {}


def assert_the_query_history_is_still_recorded(cluster):
    def is_recorded():
        cluster.one(PROXY, 6432, "select count(*) as after_upgrade from fixed where g < 0")
        statements = cluster.json("queries", "--since", "1h", "--last", "1000")["statements"]
        return "after_upgrade" in str(statements)

    cluster.until(is_recorded, 120, "a statement of the new version is in the history", 5)


def test_a_live_upgrade_ends_with_a_working_postgresql_18(cluster, clients):
    cluster.edit(query_history={})
    cluster.apply()
    table = cluster.create_table(1)
    notes = {each["id"]: each for each in cluster.json("upgrade", "check", "--to", "18")["obstacles"]}
    assert notes["partitioned-tables"]["objects"] == ["public.events"]
    cluster.interrupt("upgrade.clone", *UPGRADE)
    assert_serves(cluster, clients, 18)
    assert len(cluster.json(*UPGRADE)["hosts"]["18"]) == 2
    cluster.interrupt("upgrade.finish", "upgrade", "finish")
    assert "is being removed" in cluster.fails("upgrade", "undo")

    assert len(cluster.json("upgrade", "finish")["hosts"]["18"]) == len(DB)

    assert_serves(cluster, clients, 18)
    assert clients.errors == []
    assert cluster.sql("select nextval('unused')") == 40
    assert cluster.sql(TRACES) == 0
    assert cluster.data_directories() == {"pgdata"}
    assert_an_inventory_from_before_the_upgrade_is_refused(cluster)
    cluster.apply()
    cluster.json("validate")
    assert_pooled_clients_keep_their_own_search_path(cluster)
    cluster.insert(table, 2)
    assert_the_old_versions_backups_expire(cluster)
    assert cluster.restored_rows(table, "latest") == [1, 2]
    assert_the_query_history_is_still_recorded(cluster)
    with cluster.powered_off(cluster.leader()):
        clients.await_writes()
        assert_serves(cluster, clients, 18)


def test_a_killed_upgrade_in_place_keeps_unlogged_tables_and_its_undo_keeps_the_new_data(cluster, clients):
    cluster.sql("create unlogged table cache as select 7 as n; select lo_create(1)")
    table, primary = cluster.create_table(1), cluster.leader()

    cluster.interrupt("upgrade.start-primary", *UPGRADE, "--in-place")

    assert_serves(cluster, clients, 18)
    clients.stop()
    assert cluster.rows("cache") == [7]
    assert cluster.sql("select count(*) from pg_largeobject_metadata") == 1
    cluster.insert(table, 2)

    cluster.interrupt("upgrade.abandon", "upgrade", "undo")
    cluster.json("upgrade", "undo")

    assert list(writable_hosts(cluster).values()) == [16]
    cluster.assert_rows_on_every_node(table, [1])
    assert cluster.sh(primary, "cat /opt/keybuzz/postgres/data/pgdata.undone-*/PG_VERSION") == "18\n"
