"""After a kill, a lost connection or a reboot, the next run or the hosts themselves finish the work."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from tests.lab.conftest import DB, HOSTS, Lab, killed_on_exit
from tests.lab.faults import psql, replica
from tests.lab.faults_patroni import ask, paused
from tests.lab.load import writing
from tests.lab.test_repair import write_row

pytestmark = pytest.mark.lab

CUT_SSH = "pkill -KILL -f '^sshd-session' || pkill -KILL -f '^sshd: root' || true"
"""Kills a host's SSH sessions and nothing else."""


SESSIONS = "pgrep -f '^sshd-session: root@'"
"""Lists the processes of authenticated SSH sessions."""

MORE = [
    pytest.param(moment, marks=pytest.mark.faults) for moment in (0.6, 1.2, 1.9, 2.6, 3.5, 4.2, 5.0, 7.2, 8.0)
]


@pytest.mark.parametrize("moment", [6.5, *MORE])
def test_next_run_converges_after_a_kill_at_any_point(bare: Lab, moment: float) -> None:
    with killed_on_exit(bare.start("apply-all")) as process:
        time.sleep(moment)  # the timing is the test's parameter
        assert process.poll() is None, "it had ended"
        os.kill(process.pid, signal.SIGKILL)
    path = bare.directory / "credentials" / "postgres.env"
    before = path.read_bytes() if path.exists() else None
    bare.apply()
    assert before in (None, path.read_bytes())
    assert bare.one("haproxy-01", 6432, "select '[1,2,3]'::vector <-> '[1,2,4]'::vector") == 1
    assert bare.kbpg("plan").code == 0


@pytest.mark.parametrize(
    ("step", "host", "container"),
    [
        ("02 patroni", "db-slave-01", "patroni"),
        pytest.param("03 haproxy", "haproxy-01", "haproxy", marks=pytest.mark.faults),
    ],
)
def test_ssh_cut_in_the_middle_of_a_step(bare: Lab, step: str, host: str, container: str) -> None:
    with killed_on_exit(bare.start("apply-all")) as process:
        there = f"docker inspect {container} >/dev/null 2>&1 && echo yes || true"
        bare.until(lambda: bare.sh(host, there).strip() == "yes", 60, f"{container} on {host}")
        bare.sh(host, CUT_SSH)
        _, err = process.communicate(timeout=240)
    assert process.returncode == 1, err
    assert host in err
    assert step in err
    assert "Traceback" not in err
    bare.apply()
    assert bare.one("haproxy-02", 6432, "select 1") == 1
    assert bare.kbpg("plan").code == 0


@pytest.mark.faults
@pytest.mark.parametrize("moment", ["connected", "restarting"])
def test_ssh_cut_while_a_cluster_with_data_is_changed(cluster: Lab, moment: str) -> None:
    """An SSH connection is lost during a rolling restart. No data is lost, and the next run resumes."""
    write_row(cluster)
    path = cluster.directory / "interrupted.yaml"
    # If the inventory sets none, a larger value from an earlier test is kept
    wanted = int(psql(cluster, cluster.leader(), "show max_connections")) + 50
    inventory = cluster.edited(path, lambda s: s.setdefault("postgresql", {}).update(max_connections=wanted))
    cut = replica(cluster)
    before = cluster.rest(cut)["postmaster_start_time"]
    with writing(cluster, 4) as load:
        load.keep_writing_for(1)
        with killed_on_exit(cluster.start("apply-all", inventory=inventory)) as process:
            reached = {
                "connected": lambda: bool(cluster.sh(cut, f"{SESSIONS} || true").strip()),
                "restarting": lambda: _restarted(cluster, cut, before),
            }[moment]
            cluster.until(reached, 60, f"kbpg is {moment} at {cut}")
            cluster.sh(cut, CUT_SSH)
            _, err = process.communicate(timeout=60)
        assert process.returncode == 1, err
        assert cut in err
        assert "the SSH connection was lost" in err
        cluster.apply(inventory)
        load.keep_writing_for(1)
        seen = load.stop()
    assert (seen.errors, seen.lost) == ((), 0)
    assert {psql(cluster, host, "show max_connections") for host in DB} == {str(wanted)}
    assert psql(cluster, cluster.leader(), "select n from public.kept", "keybuzz") == "42"
    path.unlink()
    cluster.apply()


def _restarted(lab: Lab, host: str, before: str) -> bool:
    """Return whether that node's PostgreSQL is down or was started after `before`, according to Patroni."""
    try:
        return bool(lab.rest(host).get("postmaster_start_time") != before)
    except OSError:  # Patroni itself is briefly unreachable during a reload; that is not a PostgreSQL restart
        return False


def restart(lab: Lab, *hosts: str) -> None:
    """Restart lab hosts simultaneously. `docker restart` with several names would restart them in sequence."""
    with ThreadPoolExecutor(len(hosts)) as pool:
        restarts = [pool.submit(_docker, "restart", f"kbpg-{host}") for host in hosts]
    for each in restarts:
        each.result()


def _docker(*argv: str) -> None:
    subprocess.run(["docker", *argv], check=True, capture_output=True, timeout=180)


@pytest.mark.faults
def test_reboots_one_by_one_and_all_at_once(cluster: Lab) -> None:
    write_row(cluster)
    for hosts in (*((host,) for host in HOSTS), HOSTS):
        restart(cluster, *hosts)
        cluster.await_streaming(deadline=120)
        _await_row(cluster, f"the row after a reboot of {', '.join(hosts)}")
    # the replicas' views converge within a few HA cycles
    cluster.until(lambda: cluster.kbpg("diagnose").code == 0, 30, "diagnose healthy")
    assert cluster.kbpg("plan").code == 0


@pytest.mark.faults
def test_replica_on_a_diverged_timeline_with_the_same_number_is_reported_and_recloned(cluster: Lab) -> None:
    """Reproduces a state that hosts can be left in when they restart in quick succession.

    A replica is promoted but no node follows it, and another node takes over on a timeline with the same number.
    """
    write_row(cluster)
    host, leader = replica(cluster), cluster.leader()
    (third,) = {*DB} - {host, leader}
    paused(cluster)
    psql(cluster, host, "select pg_promote()")
    psql(
        cluster, host, "select pg_logical_emit_message(false, 'astray', repeat('x', 999)) is null; checkpoint"
    )
    cluster.sh(host, "docker stop -t 30 patroni")
    ask(cluster, leader, "PATCH", "/config", {"pause": None})
    cluster.until(lambda: not cluster.rest(third).get("pause"), 15, "the pause is over")
    ask(cluster, leader, "POST", "/switchover", {"leader": leader, "candidate": third})
    cluster.until(lambda: cluster.rest(third)["role"] in ("primary", "master"), 30, f"{third} leads")
    cluster.sh(host, "docker start patroni")

    def named() -> bool:
        found = json.loads(cluster.kbpg("diagnose", "--json").out)["findings"]
        return any((each["id"], each["host"]) == ("replica-diverged", host) for each in found)

    cluster.until(named, 60, f"diagnose names the timeline of {host}")
    mended = cluster.kbpg("diagnose", "--repair", "--yes")
    assert mended.code == 0, mended.output
    cluster.await_streaming(deadline=30)
    assert psql(cluster, host, "select n from public.kept", "keybuzz") == "42"


def _await_row(lab: Lab, what: str) -> None:
    """Wait for the row through PgBouncer. On a timeout, report the last error and the running containers."""
    met: list[str] = []

    def there() -> bool:
        try:
            return bool(lab.one("haproxy-01", 6432, "select n from kept") == 42)
        except psycopg.Error as error:
            met.append(str(error).strip())
            return False

    try:
        lab.until(there, 60, what)
    except AssertionError as failure:
        logs = "docker ps -a; for c in pgbouncer haproxy; do docker logs --tail 30 $c 2>&1; done"
        shown = [
            *met[-1:],
            lab.sh("haproxy-01", logs, check=False),
            lab.sh("haproxy-01", "ip -4 addr; ss -tln"),
        ]
        raise AssertionError("\n".join([str(failure), *shown])) from failure
