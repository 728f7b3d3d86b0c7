"""What happens if a long transaction begins, or kbpg dies, after the work has started."""

import re
import threading
from contextlib import ExitStack

import psycopg
import pytest
from tests.lab.faults import primary_and_replicas
from tests.lab.harness import PROXIES, killed_on_exit
from tests.lab.hints import Terminal
from tests.lab.load import no_client_errors, writing
from tests.lab.planned_work import CUT_COMMAND, long_transaction
from tests.lab.traffic import mixed_traffic

from kbpg.drills.workloads.impact import Impact


def read_until(process, text):
    for line in process.stderr:
        print(line, end="")
        if text in line:
            return
    pytest.fail(f"kbpg has exited without printing {text}")


def refused_halfway(lab, stack, words, first_change):
    """Begin a long transaction once the command has printed `first_change`, and return the rest of its output."""
    with killed_on_exit(lab.start("--yes", *words)) as process:
        read_until(process, first_change)
        stack.enter_context(long_transaction(lab))
        output = process.stderr.read()
        print(output)
        assert process.wait() == 1
    return output


@pytest.mark.layout("raft")
def test_a_refused_rotation_of_raft_leaves_failover_on(cluster):
    with writing(cluster), ExitStack() as stack:
        output = refused_halfway(cluster, stack, ["credentials", "rotate", "raft"], "with the new password")
        assert "failover works" in output
        cluster.lose_primary()
        Terminal(cluster).run(re.search(CUT_COMMAND, output)[0])
    cluster.assert_healthy()


def test_a_refused_config_set_says_what_it_has_changed(cluster):
    with no_client_errors(cluster), ExitStack() as stack:
        words = ["-v", "config", "set", "max_files_per_process=1100"]
        output = refused_halfway(cluster, stack, words, "PATCH")
        assert "has the new settings, but they are not in effect on every host yet" in output
        Terminal(cluster).run(re.search(CUT_COMMAND, output)[0])
    cluster.assert_healthy()


@pytest.mark.keeps_cluster
@pytest.mark.parametrize("failpoint", ["pause.drain", "pause.hold"])
def test_clients_resume_in_time_if_kbpg_is_killed_during_the_longest_pause(cluster, failpoint):
    """At `hold`, the guards wait for a new primary that never comes, until their time limit."""
    with mixed_traffic(cluster, hold=(13.0, 14.0)) as traffic:
        cluster.interrupt(failpoint, "switchover")
        traffic.check(Impact.NONE)
    cluster.json("step", "04")
    cluster.assert_healthy()


@pytest.mark.keeps_cluster
def test_a_report_finishes_while_new_reads_move_and_a_longer_one_is_named(cluster):
    _, replica, other = primary_and_replicas(cluster)
    address = cluster.addresses[replica]

    def connect_to_replica(stack):
        while True:
            connection = stack.enter_context(cluster.connect(PROXIES[0], 5433, application_name="report"))
            if connection.execute("select host(inet_server_addr())").fetchone()[0] == address:
                return connection

    cluster.set("haproxy", balance="roundrobin")
    cluster.json("step", "03")
    with ExitStack() as stack:
        short, endless = connect_to_replica(stack), connect_to_replica(stack)
        finished = threading.Event()
        threading.Thread(target=lambda: (short.execute("select pg_sleep(15)"), finished.set())).start()
        endless.execute("begin")
        with killed_on_exit(cluster.start("restart", "--host", replica)) as process:
            read_until(process, "for reads, such as")
            servers = {cluster.one(proxy, 5433, "select host(inet_server_addr())") for proxy in PROXIES * 3}
            assert servers == {cluster.addresses[other]}
            output = process.stderr.read()
            assert process.wait() == 0, output
        assert finished.is_set()
        assert f"pid {endless.info.backend_pid} " in output.partition("may be cut")[2]
        with pytest.raises(psycopg.OperationalError):
            endless.execute("select 1")
    cluster.assert_healthy()
