"""Which replica is promoted, and how soon it performs as the former primary did."""

import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from tests.lab import stalls
from tests.lab.faults import await_log, await_promotion, cut, primary_and_replicas, psql, role, undone
from tests.lab.load import no_client_errors, writing

pytestmark = pytest.mark.layout("backup")


def await_replay(cluster, primary, replica):
    replayed = f"select pg_last_wal_replay_lsn() >= '{psql(cluster, primary, 'select pg_current_wal_lsn()')}'"
    cluster.until(lambda: psql(cluster, replica, replayed) == "t", 60, f"{replica} is current", interval=0.5)


def startup_process(cluster, host):
    for pid in stalls.processes(cluster, host, ["postgres"]):
        with suppress(OSError):
            if "startup" in Path(f"/proc/{pid}/cmdline").read_text():
                return pid
    raise AssertionError(f"{host} is not in recovery")


@contextmanager
def slow_replay(cluster, host):
    """Each page of WAL takes half a second."""
    pid = startup_process(cluster, host)
    argv = ["strace", "-qo/dev/null", "-etrace=pread64", "-einject=pread64:delay_enter=500ms", f"-p{pid}"]
    with subprocess.Popen(argv) as tracer:
        try:
            cluster.until(
                lambda: "TracerPid:\t0" not in Path(f"/proc/{pid}/status").read_text(), 20, "strace"
            )
            yield
        finally:
            tracer.kill()


def test_a_switchover_warms_the_cache_of_its_candidate(cluster):
    primary, candidate, _ = primary_and_replicas(cluster)
    psql(cluster, primary, "create table hot (n int) with (autovacuum_enabled = off)")
    psql(cluster, primary, "insert into hot select generate_series(1, 200000)")
    psql(cluster, primary, "checkpoint")
    await_replay(cluster, primary, candidate)
    psql(cluster, candidate, "checkpoint")
    file = f"{stalls.DATA}/pgdata/" + psql(cluster, primary, "select pg_relation_filepath('hot')")
    size = int(psql(cluster, primary, "select pg_relation_size('hot')"))
    cluster.sh(candidate, f"sync {file}; dd if={file} iflag=nocache count=0")
    resident = ["fincore", "-bno", "RES", f"/proc/{host_process(candidate)}/root{file}"]
    assert int(subprocess.check_output(resident)) < size / 10

    with no_client_errors(cluster):
        ran = cluster.kbpg("switchover", "--to", candidate, "--yes")
    assert ran.code == 0, ran.output
    assert int(subprocess.check_output(resident)) > 0.9 * size, ran.output


def host_process(host):
    return int(subprocess.check_output(["docker", "inspect", "-f", "{{.State.Pid}}", f"kbpg-{host}"]))


def test_a_current_replica_wins_with_the_last_commit_of_a_slow_one_and_vacuums(cluster):
    primary, slow, current = primary_and_replicas(cluster)
    from_primary = cut(f"INPUT -s {cluster.addresses[primary]} -p tcp --sport 5432")
    launcher = psql(
        cluster, primary, "select pid from pg_stat_activity where backend_type = 'autovacuum launcher'"
    )
    cluster.sh(primary, f"docker exec patroni sh -c 'kill -STOP {launcher}'")
    with writing(cluster), slow_replay(cluster, slow):
        psql(cluster, primary, "create table bloated as select 0 n")
        psql(cluster, primary, "insert into bloated select generate_series(1, 160000)")
        psql(cluster, primary, "delete from bloated where n > 0")
        await_replay(cluster, primary, current)
        with undone(cluster, current, from_primary, "iptables -F"):
            psql(cluster, primary, "update bloated set n = 42")
            cluster.sh(primary, "docker kill patroni")
            await_promotion(cluster, [slow, current])
        assert role(cluster, current) == "primary"
        await_log(cluster, current, f"streaming the last WAL from {slow}")
        cluster.sh(primary, "docker start patroni")
    cluster.await_streaming(120)

    vacuumed = "select pg_stat_get_autovacuum_count('bloated'::regclass)"
    cluster.until(lambda: psql(cluster, current, vacuumed) != "0", 180, "autovacuum", interval=1)
    assert psql(cluster, current, "select n from bloated") == "42"
