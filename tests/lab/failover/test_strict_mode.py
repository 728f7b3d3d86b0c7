"""With `synchronous: strict`, only a node that can be promoted confirms a commit."""

from contextlib import closing

from tests.lab.faults import primary_and_replicas, psql, undone

RECEIVE_WAL = """
docker exec -i patroni python3 - <<'END'
import os, subprocess, tempfile, yaml
login = yaml.safe_load(open("/etc/patroni/secrets.yml"))["postgresql"]["authentication"]["replication"]
directory = tempfile.mkdtemp(dir="/var/lib/postgresql/data", prefix="received")
subprocess.Popen(
    ["pg_receivewal", "--synchronous", "--no-loop", "-D", directory, "-h", "{address}", "-U", login["username"]],
    env=os.environ | {{"PGPASSWORD": login["password"]}},
    stdout=subprocess.DEVNULL,
    stderr=subprocess.DEVNULL,
)
END
"""
RECEIVERS = "select string_agg(application_name || ' ' || sync_state, ',') from pg_stat_replication"
WAITING = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'"


def test_a_wal_receiver_does_not_confirm_a_commit(cluster):
    primary, *replicas = primary_and_replicas(cluster)
    sources = ",".join(cluster.addresses[host] for host in replicas)
    rule = f"INPUT -s {sources} -p tcp --dport 5432 -j REJECT --reject-with tcp-reset"
    with closing(cluster.connect(primary, 5432)) as connection:
        with undone(cluster, primary, f"iptables -I {rule}", f"iptables -D {rule}"):
            psql(cluster, primary, "select pg_terminate_backend(pid) from pg_stat_replication")
            cluster.until(
                lambda: "Commits will be delayed" in cluster.sh(primary, "docker logs patroni 2>&1"),
                30,
                "Patroni has no synchronous standby",
            )
            cluster.sh(primary, RECEIVE_WAL.format(address=cluster.addresses[primary]))
            cluster.until(lambda: psql(cluster, primary, RECEIVERS), 20, "pg_receivewal streams")
            connection.pgconn.send_query(b"create table confirmed ()")
            flushed = "select count(*) from pg_stat_replication where flush_lsn = pg_current_wal_flush_lsn()"
            cluster.until(lambda: psql(cluster, primary, WAITING) == "1", 10, "the commit waits")
            cluster.until(lambda: psql(cluster, primary, flushed) == "1", 20, "pg_receivewal has the commit")
            assert psql(cluster, primary, RECEIVERS) == "pg_receivewal async"
            assert psql(cluster, primary, WAITING) == "1"
        cluster.until(lambda: psql(cluster, primary, WAITING) == "0", 60, "a replica confirms the commit")
        assert connection.pgconn.get_result().command_status == b"CREATE TABLE"
    cluster.await_streaming(60)
