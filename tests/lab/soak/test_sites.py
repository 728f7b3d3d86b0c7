"""A source and its standby site. Each test but the last leaves both healthy, with either as the source."""

import statistics

import pytest
from tests.lab import snapshots, stalls
from tests.lab.backups import DATA, REPOSITORY_HOST, until
from tests.lab.every_node import writing_directly
from tests.lab.faults import psql
from tests.lab.faults_patroni import startup_process
from tests.lab.incidents import await_alert, firing_alerts
from tests.lab.latency import delayed
from tests.lab.layouts import power
from tests.lab.load import no_client_errors, writing
from tests.lab.site_loss import cut_off, lose_the_source, read_and_discard_the_kept_data, return_and_rejoin
from tests.lab.sites import (
    assert_replicates,
    install_first_site,
    open_sites,
    remove_second_site,
    source_and_standby,
    start_second_site,
)

from kbpg.capabilities.sites.switchover import SiteSwitchoverPhase

ROUND_TRIPS = 5


def pair(first, second):
    assert "can only become the standby" in second.fails("apply-all")
    with no_client_errors(first):
        first.apply()
    second.apply()


@pytest.fixture(scope="module")
def installed_sites(lab):
    try:
        install_first_site(first := snapshots.empty_hosts(lab.directory, "default-16"))
        start_second_site(first)
        pair(*(both := open_sites(lab.directory)))
        yield both
    finally:
        remove_second_site()


@pytest.fixture
def sites(installed_sites):
    installed_sites[0].allow_connections()  # each test starts with only the first site's addresses
    return installed_sites


def test_the_standby_serves_reads_and_forwards_writes(sites):
    source, standby = source_and_standby(sites)
    server = "select host(inet_server_addr())"
    assert standby.query(server, 6432) == source.addresses[source.leader()]
    assert standby.query(server, 5433) in {standby.addresses[host] for host in standby.db}
    assert "sslmode=verify-full" in psql(
        standby, standby.leader(), "select conninfo from pg_stat_wal_receiver"
    )
    for site, role in ((source, "source"), (standby, "standby")):
        print(site.kbpg("status").output)
        site.assert_healthy()
        found = site.status()["site"]
        assert (found["role"], found["streaming"], found["lag_seconds"] < 10) == (role, True, True)
    assert "accepts writes" in standby.fails("site", "promote", "--force")
    assert "never replaced" in source.fails("site", "rejoin")
    assert "is the standby" in standby.fails("backup")
    assert "second site" in source.fails("upgrade", "--to", "18")


def test_switch_there_and_back_with_30_ms_between_the_sites(sites):
    source, standby = source_and_standby(sites)
    inodes, waits = f"stat -c %i {DATA}/pgdata/PG_VERSION", []
    before = source.everywhere(inodes, source.db + standby.db)
    with (
        delayed(standby, standby.hosts, source.hosts, 0.03),
        no_client_errors(source, source.proxies + standby.proxies, 4) as load,
    ):
        for target in (standby, source) * ROUND_TRIPS:
            load.reset()
            print(source.json("site", "switchover", "--to", target.name))
            load.keep_writing_for(1)
            print(seen := load.seen())
            assert not seen.errors
            assert source_and_standby(sites)[0] is target
            waits.append(seen.worst)
    print(f"longest waits: median {statistics.median(waits):.2f} s, worst {max(waits):.2f} s")
    assert source.everywhere(inodes, source.db + standby.db) == before
    for site in sites:
        site.assert_healthy()


def test_a_killed_switchover_resumes(sites):
    first, second = sites
    with (
        delayed(second, second.hosts, first.hosts, 0.03),
        writing(first),
        writing_directly(first, first.db + second.db) as await_writes,
    ):
        for phase in SiteSwitchoverPhase:
            command = ("site", "switchover", "--to", (target := source_and_standby(sites)[1]).name)
            first.interrupt(phase.failpoint, *command)
            await_writes()
            first.json(*command)
            assert source_and_standby(sites)[0] is target


def test_a_switchover_is_rolled_back_if_the_standby_does_not_replay(sites):
    source, standby = source_and_standby(sites)
    leader = standby.leader()
    with writing(source), source.connect(source.proxies[0], 6432) as session:
        with session.transaction():  # the switchover waits for it
            process = source.start("--yes", "site", "switchover", "--to", standby.name)
            source.until(lambda: "expects" in standby.rest(leader, "/site"), 60, "the announcement")
            standby.sh(leader, startup_process("STOP"))
        output = "".join(process.communicate(timeout=200))
        assert f"site {source.name} is the source, and accepts writes" in output, output
    standby.sh(leader, startup_process("CONT"))
    assert_replicates(source, standby)


def test_a_failover_inside_each_site(sites):
    source, standby = source_and_standby(sites)
    with writing(source) as load:
        for site in (source, standby):
            power("kill", lost := site.leader())
            try:
                load.keep_writing_for(1)
                table = source.create_table(1)
                for host in set(standby.db) - {lost}:
                    standby.await_rows_on(host, table, [1])
                until(lambda: standby.status()["site"]["streaming"], 60, "streaming while the host is down")
            finally:
                power("start", lost)
            site.await_streaming(120)
    assert_replicates(source, standby)


def test_a_standby_that_is_cut_off_reads_the_archive_and_does_not_fill_the_source(sites):
    source, standby = source_and_standby(sites)
    slot = "select restart_lsn from pg_replication_slots where slot_name = 'kbpg_site'"
    with cut_off(standby, source.hosts):
        until(lambda: not source.query(slot.replace("restart_lsn", "active")), 60, "the stream to end")
        table, held = source.create_table(1), source.query(slot)
        for _ in range(14):
            source.switch_wal()
        source.sql("checkpoint")
        assert source.query(slot) != held
        standby.await_rows_on(standby.leader(), table, [1])
        assert standby.query("select pg_is_in_recovery()", 5433)
        assert "lag " in stalls.await_first_finding(source, "site-not-streaming")["seen"]
        stalls.await_first_finding(standby, "site-source-lost")
        assert "accepts writes" in standby.fails("site", "promote", "--force")
    assert_replicates(source, standby)


def restore_across_the_promotion(old, new, before):
    new.insert("orders", 100)
    after = new.now()
    new.insert("orders", 101)
    assert new.restored_rows("orders", after) == [*range(21), 100]
    new.json("restore", "--to", before)
    assert new.query("select array_agg(n) from orders") == [0]
    old.json("site", "rejoin")
    assert_replicates(new, old)
    new.json("restore", "discard")


def test_the_loss_of_a_site(sites):
    old, new = source_and_standby(sites)
    before = lose_the_source(old, new)
    return_and_rejoin(old, new)
    read_and_discard_the_kept_data(old)
    restore_across_the_promotion(old, new, before)
    for site in sites:
        site.assert_healthy()


def test_password_rotation_and_a_rolling_restart_of_the_standby(sites):
    source, standby = source_and_standby(sites)
    source.json("credentials", "rotate", "app", "superuser", "replication", "pgbouncer")
    standby.apply()
    with no_client_errors(standby):
        standby.json("restart")
    assert_replicates(source, standby)


def test_alerts_at_both_sites(sites):
    source, standby = source_and_standby(sites)
    for site in sites:
        site.edit(monitoring={"server": site.proxies[0]})
    for site in (source, standby):
        site.apply()
    with cut_off(standby, (*source.hosts, REPOSITORY_HOST)):
        for site in sites:
            await_alert(site, "SiteNotStreaming")
            await_alert(site, "SiteLag")
    for site in sites:
        until(lambda site=site: not firing_alerts(site), 90, "the alerts to end")


def test_the_standby_is_replaced_by_a_single_host_and_then_removed(sites):
    source, standby = source_and_standby(sites)
    destroy = ("destroy", "--with-data", "--confirm", "keybuzz", "--keep-images")
    standby.json(*destroy)
    standby.edit(db=standby.settings["db"][:1])
    for site in (source, standby):
        site.apply()
    with no_client_errors(source):
        for site in (standby, source):
            site.json("site", "switchover", "--to", site.name)
    until(lambda: standby.query("select pg_is_in_recovery()", 5433), 20, "reads from the standby")
    standby.json(*destroy)
    source.edited(source.inventory, lambda settings: settings.pop("site"))
    source.apply()
    assert source.query("select count(*) from pg_replication_slots where slot_name = 'kbpg_site'") == 0
    source.assert_healthy()
