"""The steps of a major upgrade with a standby site and replica-only hosts, from PostgreSQL 16 to 18."""

import shlex
from contextlib import contextmanager

import psycopg
from tests.lab.backups import DATA, PROXY, REPOSITORY_HOST, until
from tests.lab.harness import DB
from tests.lab.migration import SCHEMA, TRACES, Writers
from tests.lab.sites import describe_first_site, describe_second_site, open_sites

from kbpg.drills.lab.images import ensure_base_images

UPGRADE = ("upgrade", "--to", "18")
REPLICA = PROXY
"""The replica-only host."""
PORT = 5434
"""PostgreSQL's, because HAProxy is on a db host."""
DELAY = "10min"
GAP = "upgrade-protection-missing"
VERSION = "select current_setting('server_version_num')::int / 10000"


# --- Layouts ---


def _install(bare, voters, replica, standby):
    """The first db host of each site is also its proxy. `replica` has the keys of the replica-only host.

    The limits are high enough for both sites and an upgrade, so that no node has to be restarted.
    """
    ensure_base_images(print, 18, bare.pgvector)
    describe_first_site(bare, voters, voters[0])
    bare.edit(db=[*bare.settings["db"], {"name": PROXY, "address": bare.addresses[PROXY], **replica}])
    bare.set("ports", postgresql=PORT)
    bare.set("haproxy", balance="roundrobin")
    replication = {"wal_level": "logical", "max_wal_senders": 20, "max_replication_slots": 20}
    bare.set(
        "postgresql", max_connections=400, parameters=bare.settings["postgresql"]["parameters"] | replication
    )
    bare.apply()
    describe_second_site(bare, standby, standby[0])
    sites = open_sites(bare.directory)
    for site in sites:
        site.apply()
    with sites[0].connect(sites[0].proxy, 6432) as connection:
        connection.execute(SCHEMA)
    return sites


def install_for_live_upgrade(bare, **replica):
    """Return a source with three voters and `REPLICA`, which has these keys, and a standby of one host."""
    return _install(bare, DB, replica, (REPOSITORY_HOST,))


def delay_the_replica(source):
    *voters, replica = source.settings["db"]
    source.edit(db=[*voters, replica | {"delay": DELAY}])
    source.apply()


# --- Clients and observations ---


@contextmanager
def writing_at_both(sites):
    """Write through each site's PgBouncer. `check()` of the result finds every acknowledged row through both."""
    clients = range(len(sites))
    writers = Writers(lambda client: sites[client].connect(sites[client].proxy, 6432), clients)

    def check():
        writers.await_writes()
        for site in sites:
            with site.connect(site.proxy, 6432) as connection:
                writers.verify(connection, clients)
        print(f"{len(writers.acknowledged)} rows acknowledged; longest wait {writers.longest:.1f} s")

    writers.check = check
    try:
        writers.await_writes()
        yield writers
    finally:
        writers.stop()


def unreachable_by_kbpg(site):
    """Its clients and its replication continue."""
    controller = f"{site.addresses[DB[0]].rpartition('.')[0]}.1"
    rule = f"INPUT -s {controller} -p tcp --dport 22 -j REJECT"
    return site.fault(f"iptables -I {rule}", f"iptables -D {rule}", *dict.fromkeys(site.hosts))


def query_node(site, host, query):
    """Return "" if it fails."""
    psql = f"docker exec -u 999 patroni psql -XAt -p {PORT} -U kb_admin -d keybuzz -c {shlex.quote(query)}"
    return site.sh(host, psql, check=False).strip()


def await_rows(standby, table, expected):
    query = f"select json_agg(n order by n) from {table}"  # noqa: S608
    until(lambda: query_node(standby, standby.leader(), query) == str(expected), 90, f"the rows {expected}")


def data_versions(site):
    return {int(text) for text in site.everywhere(f"cat {DATA}/pgdata/PG_VERSION", site.db).values()}


def assert_serves(sites, clients, major):
    """No client has had an error, and neither writes nor reads reach the other version."""
    clients.check()
    assert clients.errors == []
    assert {site.query(VERSION, port) for site in sites for port in (5432, 5433, 6432)} == {major}


def assert_standby_follows(source, standby):
    """Its own nodes serve its reads again, with a row that is written now."""
    table = source.create_table(1)
    await_rows(standby, table, [1])
    own = {standby.addresses[host] for host in standby.db}

    def reads_locally():
        try:
            return standby.query("select host(inet_server_addr())", 5433) in own
        except psycopg.OperationalError:
            return False

    until(reads_locally, 60, "reads at the standby")
    for site in (source, standby):
        assert site.status()["migration"] is None
        assert site.status()["site"]["streaming"]


# --- Steps ---


def check_announces_the_gaps(site, *names):
    """The note has a line with an estimate for each of these hosts or sites."""
    (note,) = (
        each
        for each in site.json("upgrade", "check", "--to", "18")["obstacles"]
        if each["id"] == "protection-missing"
    )
    print(note)
    assert len(note["objects"]) == len(names)
    for line, name in zip(note["objects"], names, strict=True):
        assert line.startswith(name)
        assert " min" in line


def assert_standby_is_known_to_be_outdated(source, standby):
    for site in (source, standby):
        findings = site.findings()
        print({name: each["seen"] for name, each in findings.items()})
        assert f"site {standby.name} cannot be promoted" in findings[GAP]["seen"]
        assert not findings.keys() & {
            "port-taken",
            "site-source-lost",
            "haproxy-route-wrong",
            "haproxy-replica-down",
        }
        assert not site.status()["site"]["streaming"]
    assert "may lack the commits of 18" in standby.fails("site", "promote", "--force")
    assert "during a major version upgrade" in source.fails("site", "switchover", "--to", standby.name)


def kill_the_cutover(source, standby, clients):
    """It completes at both sites without kbpg."""
    source.interrupt("upgrade.drain", *UPGRADE)
    clients.reset()  # without kbpg, PgBouncer may resume before the new version is open
    assert_serves((source, standby), clients, 18)
    findings = source.findings()
    print({name: each["seen"] for name, each in findings.items()})
    assert "18 serves clients" in findings["upgrade-in-progress"]["seen"]
    assert "haproxy-route-wrong" not in findings
    assert "may lack the commits of 18" in standby.fails("site", "promote", "--force")


def cut_over(source, standby, clients):
    print(source.json(*UPGRADE))
    assert_serves((source, standby), clients, 18)
    assert data_versions(standby) == {16}
    assert_standby_is_known_to_be_outdated(source, standby)


def undo(source, standby, clients):
    """With the standby's inventory. The standby needs no new clone."""
    started = {key: value for key, value in standby.started().items() if key[0] in standby.db}
    assert standby.json("upgrade", "undo")["hosts"].keys() == {"16"}
    assert_serves((source, standby), clients, 16)
    assert data_versions(source) == {16}
    assert source.sql(TRACES) == 0
    assert_standby_follows(source, standby)
    assert started.items() <= standby.started().items()


def finish_without_the_standby(source, standby, clients):
    with unreachable_by_kbpg(standby):
        assert f"pending at site {standby.name}" in source.fails("upgrade", "finish")
        assert "upgrade finish" in source.findings()[GAP]["remedy"]
    assert_serves((source, standby), clients, 18)
    assert (data_versions(source), data_versions(standby)) == ({18}, {16})
    assert "may lack the commits of 18" in standby.fails("site", "promote", "--force")


def finish(source, standby, clients):
    """Afterwards both sites match their inventories."""
    source.json("upgrade", "finish")
    assert_serves((source, standby), clients, 18)
    assert data_versions(source) == data_versions(standby) == {18}
    assert_standby_follows(source, standby)
    with clients.between_commits():  # PgBouncer restarts for 18, and each site has only one
        for site in (source, standby):
            site.apply()
    clients.reset()


def assert_replica_serves_reads(source, major):
    def reaches_it():
        with source.connect(source.proxy, 5433) as connection:
            return connection.execute("select host(inet_server_addr())").fetchone() == (
                source.addresses[REPLICA],
            )

    assert query_node(source, REPLICA, VERSION) == str(major)
    until(reaches_it, 60, "reads on the read replica")


def assert_delayed_replica_is_behind(source):
    table = source.create_table(1)
    assert query_node(source, REPLICA, VERSION) == "18"
    assert query_node(source, REPLICA, "select count(*) > 0 from orders") == "t"
    assert query_node(source, REPLICA, f"select to_regclass('{table}') is null") == "t"


def switch_sites_and_back_up(source, standby, clients):
    """The former standby archives and backs up the new version."""
    source.json("site", "switchover", "--to", standby.name)
    assert_serves((source, standby), clients, 18)
    assert standby.rest(standby.leader())["role"] == "primary"
    assert standby.back_up() in standby.backups()
