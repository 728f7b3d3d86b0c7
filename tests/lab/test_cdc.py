"""Change data capture: a real pg_recvlogical across a switchover and a failover, and slots that are lost."""

import json
import re
import subprocess
import urllib.parse
from contextlib import contextmanager

import pytest
from tests.lab.conftest import DB, PROXIES, killed_on_exit, own_cluster
from tests.lab.faults import psql
from tests.lab.load import TABLE, writing

from kbpg.inventory.load import load
from kbpg.monitoring.services.alerts import alert_rules

pytestmark = [pytest.mark.lab, pytest.mark.ordered, pytest.mark.timeout(900)]

PROXY = PROXIES[0]
ROLE = {"name": "consumer", "replication": True, "grants": [{"on": "keybuzz.public", "access": "read"}]}
SLOTS = [{"name": "text", "plugin": "test_decoding"}, {"name": "orders"}]
PUBLISHED = "select string_agg(tablename, ' ' order by tablename) from pg_publication_tables"


@pytest.fixture(scope="module")
def cluster(lab):
    backup = {"repositories": [{"type": "host"}], "restore_test_every": 0}
    with own_cluster(lab, lab.major, backup=backup, monitoring={"server": PROXY}, roles=[ROLE]) as own:
        on_primary(
            own, "set role kb_app; create table orders (id int primary key); create table log (line text)"
        )
        yield own


def on_primary(lab, query):
    return psql(lab, lab.leader(), query, "keybuzz")


def declare(lab, slots=SLOTS, **publication):
    publications = [{"name": "orders", **(publication or {"tables": ["public.orders"]})}]
    lab.edit(databases=[{"name": "keybuzz", "publications": publications, "slots": slots}])


def run(lab, *words):
    ran = lab.kbpg(*words, "--json", "--yes")
    assert ran.code == 0, ran.output
    return json.loads(ran.out)


def slots(lab):
    return {each["name"]: each for each in run(lab, "slots", "list")["slots"]}


def await_copies(lab):
    lab.until(
        lambda: all(len(each["replicas"]) == 2 for each in slots(lab).values()), 60, "copies of the slots"
    )
    lab.await_streaming(60)


def postmasters(lab):
    return [psql(lab, host, "select pg_postmaster_start_time()") for host in DB]


@contextmanager
def consuming(lab, output):
    """Run pg_recvlogical, which reconnects by itself, through HAProxy."""
    uri = run(lab, "uri", "--direct", "--role", "consumer", "--show-password")["uri"]
    where = lab.directory / "credentials"
    options = [
        "--rm",
        "--name",
        "kbpg-consumer",
        "--network",
        "host",
        "--user",
        "0",
        "-v",
        f"{where}:{where}:ro",
    ]
    receive = ["pg_recvlogical", "-d", uri, "--slot", "text", "--start", "-f", "-", "-F", "1", "-s", "1"]
    with output.open("w") as file:
        image = f"patroni-pg{lab.major}-raft:latest"
        process = subprocess.Popen(["docker", "run", *options, image, *receive], stdout=file)
    try:
        lab.until(lambda: slots(lab)["text"]["state"] == "active", 30, "the consumer has connected")
        yield
    finally:
        subprocess.run(["docker", "rm", "--force", "kbpg-consumer"], check=False, capture_output=True)
        process.wait(30)
        lab.until(lambda: slots(lab)["text"]["state"] != "active", 60, "the consumer has disconnected")


def test_slots_are_created_without_restarting_the_replicas(cluster):
    declare(cluster)
    assert cluster.kbpg("step", "02").code == 0  # wal_level
    before = postmasters(cluster)
    cluster.apply()
    await_copies(cluster)
    assert cluster.kbpg("diagnose").code == 0
    assert cluster.kbpg("plan").code == 0
    assert postmasters(cluster) == before


def test_publications_follow_the_inventory(cluster):
    for scope in ({"all_tables": True}, {"schemas": ["public"]}, {"tables": ["public.orders", "public.log"]}):
        declare(cluster, **scope)
        refused = cluster.kbpg("step", "05")
        assert refused.code == 1
        assert "no replica identity" in refused.output
        assert on_primary(cluster, PUBLISHED) == "orders"
    declare(cluster, tables=["public.Later's"])
    cluster.apply()
    assert "table public.Later's does not exist" in cluster.kbpg("plan").output
    on_primary(cluster, """create table "Later's" (id int primary key)""")
    cluster.apply()
    assert on_primary(cluster, PUBLISHED) == "Later's"
    on_primary(cluster, """alter table "Later's" replica identity nothing""")
    assert cluster.findings()["replica-identity-missing"]["evidence"] == ["""public."Later's\""""]
    declare(cluster)
    cluster.apply()


def test_the_consumer_misses_no_change_across_a_switchover_and_a_failover(cluster, tmp_path):
    output = tmp_path / "changes"
    with consuming(cluster, output), writing(cluster, clients=4) as clients:
        assert "in use" in cluster.kbpg("slots", "drop", "text", "--yes").output
        print(run(cluster, "switchover"))
        cluster.await_streaming(90)
        clients.keep_writing_for(6)
        cluster.lose_primary()
        clients.keep_writing_for(2)
        assert clients.stop().lost == 0
        await_copies(cluster)
        on_primary(cluster, "insert into log values ('the end')")
        cluster.until(lambda: "the end" in output.read_text(), 60, "the last change")
    received = re.findall(r"INSERT: client\[integer]:(\d+) n\[integer]:(\d+)", output.read_text())
    rows = {tuple(line.split("|")) for line in on_primary(cluster, f"table {TABLE}").splitlines()}
    print(
        f"{len(rows)} rows, {len(received) - len(set(received))} repeated, {len(set(received) - rows)} uncommitted"
    )
    assert rows
    assert rows <= set(received)


def write_wal(lab, segments):
    for _ in range(segments):
        on_primary(lab, "insert into log values (''); select pg_switch_wal()")


def firing_slots(lab):
    (rule,) = (each for each in alert_rules(load(lab.inventory)) if each.name == "SlotLagging")
    query = urllib.parse.quote(rule.to_prometheus_rule("keybuzz")["expr"])
    found = json.loads(lab.sh(PROXY, f"curl -sf 'http://127.0.0.1:9090/api/v1/query?query={query}'"))
    return {each["metric"]["slot_name"] for each in found["data"]["result"]}


def test_a_slot_past_its_wal_limit_is_reported_before_and_after(cluster):
    run(cluster, "slots", "drop", "text")
    declare(cluster, SLOTS[1:])
    run(cluster, "slots", "reset", "orders")
    run(cluster, "config", "set", "max_slot_wal_keep_size=160MB", "wal_keep_size=16MB")
    assert not firing_slots(cluster)
    write_wal(cluster, 7)
    assert cluster.findings()["slot-lagging"]["severity"] == "warning"
    cluster.until(lambda: firing_slots(cluster) == {"orders"}, 60, "the alert's condition")
    write_wal(cluster, 6)
    assert cluster.findings()["slot-lagging"]["severity"] == "critical"
    on_primary(cluster, "checkpoint")
    missing = "select count(*) = 0 from pg_replication_slots where slot_name = 'orders'"
    cluster.until(lambda: on_primary(cluster, missing) == "t", 30, "Patroni has dropped the slot")
    cluster.apply()
    assert cluster.findings()["slot-lost"]["severity"] == "critical"
    assert slots(cluster)["orders"]["state"] == "lost"
    before = postmasters(cluster)
    run(cluster, "slots", "reset", "orders")
    await_copies(cluster)
    assert cluster.kbpg("diagnose").code == 0
    assert postmasters(cluster) == before
    run(cluster, "config", "set", "--unset", "max_slot_wal_keep_size", "--unset", "wal_keep_size")


def test_a_restore_and_its_undo_are_reported(cluster):
    declare(cluster, SLOTS[1:])
    cluster.apply()
    run(cluster, "backup")
    target = on_primary(cluster, "select date_trunc('second', now()) + '2 s'")
    on_primary(cluster, f"select pg_sleep_until('{target}'::timestamptz + '1 s')")
    on_primary(cluster, "insert into orders values (1)")
    run(cluster, "restore", "--to", target)
    assert "no longer exists" in cluster.findings()["slot-lost"]["seen"]
    run(cluster, "slots", "reset", "orders")
    assert "slot-lost" not in cluster.findings()
    run(cluster, "restore", "--undo")
    assert "abandoned" in cluster.findings()["slot-lost"]["seen"]
    run(cluster, "slots", "reset", "orders")
    assert "slot-lost" not in cluster.findings()


def test_disaster_recovery_reports_the_slot_as_lost_even_if_apply_all_finishes_it(cluster):
    run(cluster, "backup")
    cluster.everywhere("docker ps -aq | xargs -r docker rm -f; rm -rf /opt/keybuzz", DB)
    with killed_on_exit(cluster.start("restore", "--from-nothing")) as process:
        assert any(line.startswith("02 patroni") for line in process.stderr)
    assert "slot orders no longer exists" in cluster.apply().output
    assert slots(cluster)["orders"]["state"] == "lost"
    assert "slot-lost" in cluster.findings()
    run(cluster, "slots", "reset", "orders")
    await_copies(cluster)
    assert "slot-lost" not in cluster.findings()


def test_a_permanent_slot_of_patroni_is_taken_over_at_its_position(cluster):
    entry = "-s slots.manual.type=logical -s slots.manual.database=keybuzz -s slots.manual.plugin=pgoutput"
    cluster.sh(cluster.leader(), f"docker exec patroni patronictl edit-config --force {entry}")
    cluster.until(lambda: "manual" in slots(cluster), 30, "the slot")
    await_copies(cluster)
    position = "select confirmed_flush_lsn from pg_replication_slots where slot_name = 'manual'"
    before = on_primary(cluster, position)
    on_primary(cluster, "insert into orders values (2)")
    declare(cluster, [{"name": "manual", "plugin": "test_decoding"}])
    assert "already exists" in cluster.kbpg("step", "05").output
    declare(cluster, [{"name": "manual"}])
    cluster.apply()
    assert on_primary(cluster, position) == before
    assert cluster.rest(cluster.leader(), "/config")["slots"]["manual"]["kbpg_timeline"]
    print(cluster.kbpg("slots", "list").out)
    run(cluster, "slots", "drop", "manual")


def test_a_removed_slot_is_kept_until_it_is_dropped(cluster):
    cluster.edit(databases=[])
    cluster.apply()
    assert on_primary(cluster, "show wal_level") == "logical"
    assert "slot-unmanaged" in cluster.findings()
    run(cluster, "slots", "drop", "orders")
    cluster.apply()
    assert on_primary(cluster, "show wal_level") == "replica"
    assert on_primary(cluster, "show hot_standby_feedback") == "off"
    assert slots(cluster) == {}
