"""A cluster installed by an earlier kbpg goes from 16 to 17, back, and to 18, while clients write."""

import json

import psycopg
import pytest
from tests.lab.conftest import DB, PROXIES, Lab, install_earlier_version, listed
from tests.lab.faults import psql
from tests.lab.migration import SCHEMA, TRACES, run, version, writable_hosts, writing

from kbpg.lab.images import ensure_base_images

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.ordered, pytest.mark.timeout(1200)]

DATABASES = ("keybuzz", "shop")
PROXY = PROXIES[0]
OBSTACLES = """
create table no_key (doc json); create table procedures (id int primary key, p regproc[]);
create unlogged table cache (id int primary key); select lo_create(4242);
create table secret (id int primary key); alter table secret enable row level security, force row level security;
create extension adminpack;
"""
NO_OBSTACLES = (
    "drop table no_key, procedures, cache, secret; select lo_unlink(4242); drop extension adminpack"
)


@pytest.fixture(scope="module")
def cluster(lab, tmp_path_factory):
    def change(settings):
        settings["backup"] = {"repositories": [{"type": "host"}], "prove_every": 0}
        settings["databases"] = [{"name": "shop", "owner": "kb_app", "extensions": ["vector"]}]
        settings["roles"] = [{"name": "reader", "grants": [{"on": "shop.public", "access": "read"}]}]

    for major in (17, 18):
        ensure_base_images(print, major)
    lab.wipe()
    own = Lab(lab.directory, lab.edited(lab.directory / "own.yaml", change))
    install_earlier_version(own.inventory, tmp_path_factory.mktemp("earlier"))
    for database in DATABASES:
        with own.connect(PROXY, 6432, dbname=database) as connection:
            connection.execute(SCHEMA)
    own.apply(timeout=900)
    yield own
    lab.wipe()
    own.inventory.unlink()


@pytest.fixture(scope="module")
def clients(cluster):
    with writing(cluster, DATABASES, 8) as writers:
        yield writers


@pytest.fixture(scope="module")
def copies():
    return {}


def contents(cluster, database, until):
    query = f"select count(*), md5(string_agg(o::text, '' order by id)) from orders o where id <= {until:d}"  # noqa: S608
    with cluster.connect(PROXY, 5432, dbname=database, admin=True) as connection:
        return connection.execute(query).fetchone()


def assert_stage(cluster, clients, major, *, keep_copy=False):
    """The rows are there, `validate` and `diagnose` pass, and a restored database equals the live one."""
    clients.check()
    assert version(cluster) == major
    assert list(writable_hosts(cluster).values()) == [major]
    nearest = "set enable_seqscan = off; select embedding::text from orders order by embedding <-> '[0,0,1]' limit 1"
    assert psql(cluster, *writable_hosts(cluster), nearest, "keybuzz").endswith(",1]")
    assert cluster.one(PROXY, 6432, "select sum(g) from fixed") == 15
    ran = cluster.kbpg("validate")
    assert ran.code == 0, ran.output
    cluster.until(lambda: listed(cluster, cluster.inventory)["backups"], 120, "a backup of this version")
    for command in ("plan", "diagnose"):
        ran = cluster.kbpg(command)
        assert ran.code == 0, ran.output
    last = cluster.one(PROXY, 6432, "select max(id) from orders", dbname="shop")
    clients.await_writes()
    copy = run(cluster, "restore", "--to", "latest", "--database", "shop")["database"]
    assert contents(cluster, copy, last) == contents(cluster, "shop", last)
    if not keep_copy:
        drop(cluster, copy)
    return copy


def drop(cluster, database):
    psql(cluster, *writable_hosts(cluster), f"drop database {database} with (force)")


def upgrade(cluster, clients, *words):
    clients.reset()
    result = run(cluster, "upgrade", *words)
    clients.await_writes()
    print(f"upgrade {' '.join(words)}: paused {result['waited']}, longest wait {clients.longest:.2f} s")
    assert clients.errors == []
    return result


def test_check_lists_every_obstacle_and_changes_nothing(cluster):
    psql(cluster, cluster.leader(), OBSTACLES, "shop")
    before = cluster.started()
    ran = cluster.kbpg("upgrade", "--to", "17", "--check", "--json")
    assert ran.code == 1, ran.output
    found = {(each["id"], *each["objects"]) for each in json.loads(ran.out)["obstacles"] if each["blocking"]}
    assert found == {
        ("wal-level", "wal_level=logical"),
        ("no-key", "public.no_key"),
        ("reg-columns", "public.procedures.p"),
        ("unlogged-tables", "public.cache"),
        ("large-objects", "1 large objects"),
        ("forced-row-security", "public.secret"),
        ("extension-missing", "adminpack"),
    }
    assert "nothing was changed: 7 obstacles" in cluster.kbpg("upgrade", "--to", "17", "--yes").err
    assert cluster.started() == before
    assert psql(cluster, cluster.leader(), TRACES, "shop") == "0"
    psql(cluster, cluster.leader(), NO_OBSTACLES, "shop")
    run(cluster, "config", "set", "wal_level=logical")


def test_upgrade_to_17(cluster, clients, copies):
    assert_stage(cluster, clients, 16)
    refused = cluster.kbpg("upgrade", "--to", "17")
    assert refused.code == 1
    assert "acknowledged commits are on that host alone" in refused.err
    result = upgrade(cluster, clients, "--to", "17")
    assert {major: len(hosts) for major, hosts in result["hosts"].items()} == {"16": 1, "17": 2}
    assert "17 serves clients; 16 on" in cluster.kbpg("status").out
    copies[17] = assert_stage(cluster, clients, 17, keep_copy=True)


def test_ddl_and_changes_to_every_node_are_refused_meanwhile(cluster):
    with cluster.connect(PROXY, 5432) as connection:
        for statement in (
            "create table t ()",
            "drop table keyless",
            "create index concurrently i on orders (n)",
        ):
            with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="major version upgrade"):
                connection.execute(statement)
        connection.execute("create temp table t (id serial); drop table t; refresh materialized view totals")
        assert connection.execute("select to_regclass('i')").fetchone() == (None,)
    assert (
        "cannot run during a major version upgrade"
        in cluster.kbpg("credentials", "rotate", "app", "--yes").err
    )


def test_undo_keeps_the_rows_and_roles_that_were_added_on_17(cluster, clients, copies):
    (primary,) = writable_hosts(cluster)
    psql(cluster, primary, "create role late login password 'x'; grant reader to late")
    verifier = psql(cluster, primary, "select rolpassword from pg_authid where rolname = 'late'")
    psql(cluster, primary, "select lo_create(4242)", "shop")
    refused = cluster.kbpg("upgrade", "--undo", "--yes")
    assert refused.code == 1
    assert "large objects in database shop" in refused.err
    psql(cluster, primary, "select lo_unlink(4242)", "shop")
    assert f"only on the cluster that serves clients: database {copies[17]}" in refused.err
    drop(cluster, copies[17])
    assert upgrade(cluster, clients, "--undo")["hosts"].keys() == {"16"}
    member = (
        "select rolpassword from pg_authid where rolname = 'late' and pg_has_role(oid, 'reader', 'member')"
    )
    assert psql(cluster, cluster.leader(), member) == verifier
    psql(cluster, cluster.leader(), "drop role late")
    assert psql(cluster, cluster.leader(), TRACES, "shop") == "0"
    assert_stage(cluster, clients, 16)


def test_upgrade_to_18_and_finish(cluster, clients):
    upgrade(cluster, clients, "--to", "18")
    assert len(upgrade(cluster, clients, "--finish")["hosts"]["18"]) == len(DB)
    assert "postgresql: 18" in cluster.inventory.read_text()
    assert cluster.one(PROXY, 6432, "select nextval('unused')") == 40
    assert psql(cluster, cluster.leader(), TRACES, "shop") == "0"
    assert set(cluster.everywhere("ls /opt/keybuzz/postgres/data", DB).values()) == {"pgdata\n"}
    cluster.apply()
    assert_stage(cluster, clients, 18)
    cluster.lose_primary()
    clients.check()
    clients.stop()
