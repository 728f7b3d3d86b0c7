"""Under load: the first finding is the cause, its alert fires in Prometheus, and the printed remedy works."""

from contextlib import closing, contextmanager

import psycopg
import pytest
from tests.lab import incidents, stalls
from tests.lab.faults import replica
from tests.lab.faults_patroni import ask
from tests.lab.incidents import Expected, age_a_table, await_alert, create_aging_table, execute, firing_alerts
from tests.lab.load import writing
from tests.lab.stalls import DATA

pytestmark = pytest.mark.layout("monitored")


def resolve(cluster, incident):
    with writing(cluster), incident(cluster) as expected:
        found = incidents.diagnosed(cluster, expected)
        assert cluster.kbpg("monitoring", "watch", "--once").code == 0
        await_alert(cluster, expected.alert)
        stalls.run_as_printed(found)
        stalls.await_no_findings(cluster)
        assert cluster.kbpg("monitoring", "watch", "--once").code == 0
        cluster.until(lambda: expected.alert not in firing_alerts(cluster), 60, "the alert ends")


@contextmanager
def hung_receiver(cluster):
    cluster.sh(replica(cluster), "pkill -STOP -f '[p]ostgres: keybuzz: walreceiver'")
    yield Expected("node-stalled", "WAL receiver", "NodeStalled")


@contextmanager
def unstartable_replica(cluster):
    broken = replica(cluster)
    cluster.sh(broken, f"echo nonsense >> {DATA}/pgdata/postgresql.auto.conf; pkill -INT -o -x postgres")
    log = "docker logs --tail 200 patroni 2>&1"
    cluster.until(lambda: "contains errors" in cluster.sh(broken, log), 30, "Patroni's attempt to start it")
    yield Expected("postgres-down", "postgresql.auto.conf", "ReplicaMissing")


@contextmanager
def old_multixacts(cluster):
    create_aging_table(cluster)
    with closing(cluster.connect(cluster.proxies[0], 5432)) as session:
        session.execute("""begin; table "Old Rows" for share""")
        locks = """for n in 1..25000 loop perform from "Old Rows" for share; rollback; end loop"""
        execute(cluster, f"do $$ begin {locks}; end $$")
        yield Expected(
            "freeze-overdue",
            f"multixact_freeze_max_age 10,000: pid {session.info.backend_pid} ",
            "FreezeOverdue",
        )


@pytest.mark.keeps_cluster
@pytest.mark.parametrize(
    "incident",
    [
        incidents.lock_queue,
        incidents.connection_leak,
        incidents.open_transaction,
        old_multixacts,
        incidents.used_sequence,
        incidents.hung_replay,
        hung_receiver,
        unstartable_replica,
    ],
)
def test_incident(cluster, incident):
    resolve(cluster, incident)


def test_a_stray_file_fills_the_primarys_disk(cluster):
    resolve(cluster, incidents.stray_file)


@contextmanager
def prepared_transaction(cluster):
    execute(cluster, """begin; insert into "Old Rows" values (4); prepare transaction 'it''s $HOME'""")
    age_a_table(cluster)
    yield Expected("freeze-overdue", "prepared transaction", "FreezeOverdue")


@contextmanager
def standby_query(cluster):
    with closing(cluster.connect(cluster.proxies[0], 5433)) as session:
        session.execute("begin isolation level repeatable read; select 1")
        age_a_table(cluster)
        yield Expected("freeze-overdue", f"for pid {session.info.backend_pid} ", "FreezeOverdue")


@contextmanager
def abandoned_slot(cluster):
    """It holds only the catalogs back, which follow the server's setting."""
    execute(cluster, "select pg_create_logical_replication_slot('forgotten', 'pgoutput')", admin=True)
    age_a_table(cluster)
    age_a_table(cluster)
    yield Expected("freeze-overdue", "replication slot forgotten", "FreezeOverdue")


@pytest.mark.layout("default")
def test_other_holders_of_the_horizon(bare):
    settings = {"wal_level": "logical", "max_prepared_transactions": 2, "hot_standby_feedback": "on"}
    bare.set(
        "postgresql", parameters={**settings, "autovacuum_freeze_max_age": 250000, "autovacuum_naptime": "3s"}
    )
    bare.edit(monitoring={"server": bare.proxies[0]})
    bare.apply()
    ask(bare, bare.leader(), "PATCH", "/config", {"ignore_slots": [{"name": "forgotten"}]})
    create_aging_table(bare)
    for incident in (prepared_transaction, standby_query, abandoned_slot):
        resolve(bare, incident)


@pytest.mark.layout("single")
def test_the_reserve_recovers_a_disk_that_a_table_has_filled(cluster):
    (host,) = cluster.db
    stalls.move_to_small_disk(cluster, host, 600)
    cluster.until(lambda: ".reserve" in cluster.sh(host, f"ls -A {DATA}"), 30, "the reserve")
    execute(cluster, "create table big (t text)")
    with pytest.raises(psycopg.OperationalError):
        execute(cluster, *["insert into big select repeat('x', 1000) from generate_series(1, 10000)"] * 100)
    stalls.run_as_printed(incidents.diagnosed(cluster, Expected("disk-full", "pgdata/base", "")))
    cluster.until(
        lambda: cluster.kbpg("psql", "-c", "drop table big").code == 0, 90, "PostgreSQL accepts writes"
    )
    stalls.await_no_findings(cluster)
    cluster.until(lambda: ".reserve" in cluster.sh(host, f"ls -A {DATA}"), 30, "a new reserve")
