"""Incidents in which a failover does not help, or not alone. Each yields what must be reported while it lasts."""

import json
import time
from contextlib import closing, contextmanager
from typing import NamedTuple

import psycopg
import pytest
from tests.lab import stalls
from tests.lab.faults import await_promotion, primary_and_replicas, replica
from tests.lab.faults_patroni import startup_process
from tests.lab.stalls import DATA


class Expected(NamedTuple):
    finding: str
    text: str
    alert: str


def diagnosed(cluster, expected):
    """Return the first finding, which must be the cause."""
    found = stalls.await_first_finding(cluster, expected.finding)
    assert expected.text in " ".join([found["seen"], *found["evidence"]]), found
    return found


def execute(cluster, *statements, **login):
    with cluster.connect(cluster.proxies[0], 5432, **login) as connection:
        for each in statements:
            connection.execute(each)


@contextmanager
def lock_queue(cluster):
    with stalls.lock_queue(cluster, 65) as pid:
        yield Expected("lock-queue", f"pid {pid} (kb_app in keybuzz, shop; idle in transaction", "LockQueue")


@contextmanager
def connection_leak(cluster):
    first = cluster.proxies[0]
    with stalls.leaked_connections(cluster, cluster.proxies) as held:
        assert len(held) == 250
        cluster.sh(first, "docker exec haproxy sh -c 'echo reload | socat -t 15 - /run/haproxy/master.sock'")
        usage = f"curl -s {cluster.curl(first, 8404, '/direct')}"
        cluster.until(
            lambda: '"primary": 125' in cluster.sh(first, usage), 10, "the old worker's clients count"
        )
        with pytest.raises(psycopg.OperationalError, match="too many direct connections"):
            cluster.connect(first, 5432, sslmode="disable")
        assert cluster.json("status")["status"] == "degraded"
        yield Expected(
            "direct-connections-full", "kb_app, application leaky app has 250", "DirectConnectionsRefused"
        )


@contextmanager
def stalled_listener(cluster):
    """There is no alert for it."""
    with closing(cluster.connect(cluster.proxies[0], 5432, application_name="worker")) as listener:
        listener.execute("listen jobs")
        execute(
            cluster, "select count(pg_notify('jobs', rpad(n::text, 7900))) from generate_series(1, 35000) n"
        )
        yield Expected(
            "notify-queue", f"pid {listener.info.backend_pid} (kb_app in keybuzz, worker; idle", ""
        )


def age_a_table(cluster):
    """Each aborted subtransaction uses up a transaction ID."""
    execute(
        cluster,
        "do $$ begin for n in 1..300000 loop begin insert into scratch values (1); raise division_by_zero;"
        " exception when others then end; end loop; end $$",
    )


def create_aging_table(cluster):
    options = "autovacuum_freeze_max_age = 100000, autovacuum_multixact_freeze_max_age = 10000"
    execute(
        cluster,
        "drop table if exists scratch; create unlogged table scratch (n int)",
        f'create table if not exists "Old Rows" with ({options}) as select 1 as n',
    )


@contextmanager
def open_transaction(cluster):
    create_aging_table(cluster)
    with closing(cluster.connect(cluster.proxies[0], 5432)) as session:
        session.execute("""begin; insert into "Old Rows" values (2)""")
        execute(cluster, """insert into "Old Rows" values (3)""")
        age_a_table(cluster)
        yield Expected("freeze-overdue", f"100,000: pid {session.info.backend_pid} (kb_app", "FreezeOverdue")


@contextmanager
def used_sequence(cluster):
    execute(cluster, """create table "it's" (id serial); select setval('"it''s_id_seq"', 2100000000)""")
    yield Expected("sequence-limit", "2,100,000,000 of 2,147,483,647", "SequenceNearLimit")
    execute(cluster, """select setval('"it''s_id_seq"', 2147483647); insert into "it's" default values""")


@contextmanager
def hung_replay(cluster):
    stalled = replica(cluster)
    cluster.sh(stalled, startup_process("STOP"))

    def is_out():
        pages = (cluster.sh(name, f"curl -s {cluster.curl(name, 8404, '/;csv')}") for name in cluster.proxies)
        time.sleep(0.5)
        return all(",DOWN," in page.partition(f"replicas,{stalled},")[2].partition("\n")[0] for page in pages)

    print(f"it left the read-only port after {cluster.until(is_out, 60, 'no reads from it'):.1f} s")
    assert cluster.rest(stalled, "/replica?delay=25")["state"] == "stale", "it was the limit in bytes"
    yield Expected("node-stalled", "startup process", "NodeStalled")


@contextmanager
def stray_file(cluster):
    target, file = replica(cluster), f"{DATA}/old dump.sql"
    stalls.move_to_small_disk(cluster, target, 400)
    cluster.sh(target, "docker restart kbpg-host-metrics")  # a lab host does not propagate new mounts
    cluster.json("switchover", "--to", target)
    cluster.await_streaming(60)
    _, *others = primary_and_replicas(cluster)
    cluster.sh(target, f"fallocate -l $(($(stat -f -c '(%a - %b / 12) * %S' {DATA}))) '{file}'")
    expected = Expected("disk-full", file, "DiskNearlyFull")
    assert diagnosed(cluster, expected)["severity"] == "warning"
    cluster.sh(target, f"cat /dev/zero >> '{file}'", check=False)
    started = time.monotonic()
    await_promotion(cluster, others)
    print(f"failover {time.monotonic() - started:.1f} s after the disk was full")
    yield expected


@contextmanager
def no_inodes(cluster):
    target, directory = replica(cluster), f"{DATA}/small files"
    stalls.move_to_small_disk(cluster, target, 400)
    cluster.sh(target, f"mount -o remount,nr_inodes=$(($(stat -f -c '%c - %d' {DATA}) + 8000)) {DATA}.drill")
    create = f"mkdir -p '{directory}' && cd '{directory}' && seq"
    cluster.sh(target, f"{create} $(($(stat -f -c %d {DATA}) - 300)) | xargs touch")
    expected = Expected("disk-full", f"files in {directory}", "InodesNearlyUsedUp")
    warning = diagnosed(cluster, expected)
    assert (warning["severity"], "inodes free" in warning["seen"]) == ("warning", True)
    cluster.sh(target, f"touch {DATA}/.reserve; {create} 9000 | xargs touch 2> /dev/null", check=False)
    assert diagnosed(cluster, expected)["severity"] == "critical"
    yield expected
    assert int(cluster.sh(target, f"tar -tf {DATA}/files-*.tar | wc -l")) > 7000


def firing_alerts(cluster):
    time.sleep(1)
    found = json.loads(cluster.sh(cluster.proxies[0], "curl -sf http://127.0.0.1:9090/api/v1/alerts"))
    return {each["labels"]["alertname"] for each in found["data"]["alerts"] if each["state"] == "firing"}


def await_alert(cluster, name):
    seconds = cluster.until(lambda: name in firing_alerts(cluster), 200, name)
    print(f"{name} fired after another {seconds:.0f} s")
