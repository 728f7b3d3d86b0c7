"""With `synchronous: strict`, only a node that can be promoted confirms a commit, unless kbpg leaves one node."""

from contextlib import closing

import pytest
from tests.lab.faults import cut, primary_and_replicas, psql, undone
from tests.lab.faults_patroni import await_synchronous_standbys, suspending_strict_mode
from tests.lab.hints import Terminal
from tests.lab.load import writing
from tests.lab.stalls import forget_fencings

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


@pytest.mark.keeps_cluster
def test_a_fencing_and_a_reinit_that_leave_one_node_suspend_it(cluster):
    fenced, successor, stopped = primary_and_replicas(cluster)
    no_replication = cut("OUTPUT ! -o lo -p tcp --dport 5432")
    warning = f"acknowledged commits will be only on {successor}"
    terminal = Terminal(cluster)
    with writing(cluster) as load, undone(cluster, stopped, "docker stop patroni", "docker start patroni"):
        await_synchronous_standbys(cluster, fenced, successor)
        with suspending_strict_mode(cluster), undone(cluster, fenced, no_replication, "iptables -F"):
            terminal.run("kbpg failover fence --yes")
            assert warning in terminal.output
            load.keep_writing_for(1)
            assert not cluster.rest(successor, "/config")["synchronous_mode_strict"]

        await_synchronous_standbys(cluster, successor, fenced)
        with suspending_strict_mode(cluster):
            terminal.run(f"kbpg reinit --host {fenced} --yes")
            assert warning in terminal.output
    cluster.await_streaming(120)
    forget_fencings(cluster)
