"""Switchovers and restarts while twenty clients write through PgBouncer: a short wait, no error, no lost row."""

from __future__ import annotations

import json
import os
import re
import signal
import statistics
import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from tests.lab.conftest import DB, PROXIES, CommandResult, Lab, killed_on_exit
from tests.lab.faults import psql
from tests.lab.faults_patroni import ask
from tests.lab.load import Load, Seen, writing
from tests.plugins.benchmarks import SpeedLimit

from kbpg.cluster.pooler_pause import MAX_PAUSE_SECONDS as LONGEST_PAUSE

pytestmark = pytest.mark.lab

LONGEST = 2.5
"""Seconds that the slowest client may wait, in every run."""
RUNS = 5
NOTE = "/opt/keybuzz/kbpg/pause"


def moved(lab: Lab, load: Load, *args: str, code: int = 0) -> tuple[CommandResult, Seen]:
    """Run a command under load. Return it, and the clients' results from before it until shortly after."""
    lab.await_streaming(60)
    load.reset()
    ran = lab.kbpg(*args)
    assert ran.code == code, ran.output
    load.keep_writing_for(1)
    return ran, load.seen()


def paused(lab: Lab) -> dict[str, str]:
    """Return PgBouncer's last log message about a pause, by proxy."""
    script = "docker logs pgbouncer 2>&1 | grep -E 'PAUSE|RESUME|SIGUSR' | tail -1"
    return lab.everywhere(script, PROXIES)


def test_a_switchover_there_and_back(converged: Lab, load: Load) -> None:
    first = converged.leader()
    second = next(host for host in DB if host != first)
    for to in (second, first):
        ran, seen = moved(converged, load, "switchover", "--to", to)
        assert converged.leader() == to
        assert f"{to} is now the primary" in ran.out
        assert not seen.errors, seen
    assert load.stop().lost == 0
    assert all("RESUME" in line for line in paused(converged).values())
    assert not any(converged.everywhere(f"cat {NOTE} 2>/dev/null || true", PROXIES).values())


@pytest.mark.faults
def test_immediate_switchover_back_to_the_former_primary(converged: Lab, load: Load) -> None:
    """The former primary needs a few HA cycles to stream and become synchronous. kbpg waits for that; clients do
    not.
    """
    converged.await_streaming(60)
    first = converged.leader()
    load.reset()
    away = converged.kbpg("switchover")
    assert away.code == 0, away.output
    back = converged.kbpg("switchover", "--to", first)
    assert back.code == 0, back.output
    assert converged.leader() == first
    load.keep_writing_for(1)
    seen = load.seen()
    assert not seen.errors, seen
    assert load.stop().lost == 0


def test_json_reports_how_long_clients_waited(converged: Lab) -> None:
    converged.await_streaming(60)
    ran = converged.kbpg("switchover", "--json")
    document = json.loads(ran.out)
    assert document["leader"] == converged.leader()
    assert set(document["waited"]) == set(PROXIES)
    assert document["problems"] == {}
    assert document["candidate"] == ""
    for proxy in PROXIES:
        phases = [document["asked"], document["led"], document["written"][proxy], document["waited"][proxy]]
        assert phases == sorted(phases), document


# --- refusals ------------------------------------------------------------------------------------------


def test_invalid_targets_are_refused_with_a_reason(converged: Lab) -> None:
    lab = converged
    lab.await_streaming(60)
    leader = lab.leader()
    for args, code, why in (
        (("switchover", "--to", leader), 2, f"{leader} is already the primary"),
        (("switchover", "--to", "haproxy-01"), 2, "haproxy-01 is not a db host"),
        (("switchover", "--without", "db-9"), 2, "db-9 is not a proxy"),
        (("reinit", leader, "--yes"), 1, f"cannot reinitialize {leader}: it is the primary"),
        (("restart", "--host", "db-9"), 2, "db-9 is not a db host"),
    ):
        ran = lab.kbpg(*args)
        assert ran.code == code, ran.output
        assert why in ran.err
    assert lab.leader() == leader


def test_a_lagging_replica_is_refused(converged: Lab) -> None:
    lab = converged
    lab.await_streaming(60)
    leader = lab.leader()
    slow = next(host for host in DB if host != leader)
    lab.sh(slow, f"iptables -I INPUT -p tcp -s {lab.addresses[leader]} --sport 5432 -j DROP")
    try:
        psql(
            lab, leader, "create table lag as select repeat(i::text, 100) t from generate_series(1, 100000) i"
        )
        ran = lab.kbpg("switchover", "--to", slow)
        assert ran.code == 1, ran.output
        assert f"{slow} cannot take over from {leader}: its replication lag of" in ran.err
    finally:
        lab.sh(slow, "iptables -F INPUT")
        psql(lab, leader, "drop table if exists lag")
    assert lab.leader() == leader


@pytest.mark.faults
def test_a_long_transaction_is_waited_for_and_named(converged: Lab, speed_limit: SpeedLimit) -> None:
    """Clients are not paused while kbpg waits for the transaction."""
    lab = converged
    lab.await_streaming(60)
    leader = lab.leader()
    with writing(lab, 4) as load, lab.connect("haproxy-01", 6432, admin=True) as client:
        client.execute("begin")
        client.execute("select pg_current_xact_id()")
        load.keep_writing_for(1.5)
        ran, seen = moved(lab, load, "switchover", code=1)
        assert f"timed out after 30 s waiting for transactions on {leader}; nothing was changed" in ran.err
        assert "kb_admin on keybuzz through haproxy-01, idle in transaction" in ran.err
        assert seen.worst < 30, "clients were paused while kbpg waited for the transaction"
        speed_limit(seen.worst, 10)
        assert not seen.errors, seen
        client.execute("rollback")
    assert lab.leader() == leader


@pytest.mark.faults
def test_switchover_gives_up_if_transactions_outlast_every_pause(converged: Lab) -> None:
    """Each transaction is too young to count as long when kbpg checks, and still open when PAUSE times out."""
    lab, done = converged, threading.Event()
    lab.await_streaming(60)
    leader = lab.leader()

    def slow_client():
        with lab.connect("haproxy-01", 6432) as client:
            while not done.is_set():
                client.execute("select pg_sleep(6)")

    with writing(lab, 4) as load, ThreadPoolExecutor(1) as pool:
        slow = pool.submit(slow_client)
        try:
            with killed_on_exit(lab.start("switchover")) as process:
                _, err = process.communicate(timeout=60)
        finally:
            done.set()
        slow.result()
        seen = load.stop()
    assert "transactions did not finish within 2.5 s in 3 attempts" in err
    assert (process.returncode, lab.leader(), seen.errors, seen.lost) == (1, leader, (), 0)


def test_restart_is_refused_while_another_node_is_down(converged: Lab) -> None:
    lab = converged
    lab.await_streaming(60)
    leader = lab.leader()
    away = next(host for host in DB if host != leader)
    lab.sh(away, "docker stop -t 60 patroni", timeout=90)
    try:
        ran = lab.kbpg("restart", "--yes")
        assert ran.code == 1, ran.output
        assert "cannot restart: Patroni on" in ran.err
        assert away in ran.err
    finally:
        lab.sh(away, "docker start patroni")
        lab.await_streaming(90)
    assert lab.leader() == leader


# --- failures that must not leave clients paused -------------------------------------------------------


AT_MOST = LONGEST_PAUSE + 2
"""Seconds that clients wait if kbpg dies before requesting the switchover, until the guard resumes PgBouncer. The
guard counts whole seconds, and PgBouncer resumes a little later.
"""


def await_switchover_request(lab: Lab) -> None:
    """Wait until both PgBouncers are paused and the switchover has been requested.

    That state lasts about a second, so the polling runs on the host.
    """
    look = f"until grep -qs 'the switchover was requested' {NOTE}; do sleep 0.02; done"
    lab.sh(PROXIES[0], f'timeout 30 sh -c "{look}"', timeout=60)


def test_kbpg_is_killed_between_pause_and_resume(converged: Lab, load: Load, speed_limit: SpeedLimit) -> None:
    lab = converged
    lab.await_streaming(60)
    load.reset()
    with killed_on_exit(lab.start("switchover")) as process:
        await_switchover_request(lab)
        os.kill(process.pid, signal.SIGKILL)
    load.keep_writing_for(0.5, deadline=25)
    seen = load.seen()
    speed_limit(seen.worst, AT_MOST)
    assert load.stop().lost == 0
    lab.await_streaming(60)
    diagnosis = lab.kbpg("diagnose")
    assert diagnosis.code == 3, diagnosis.output
    assert "the guard let the clients of pgbouncer resume" in diagnosis.out
    told = lab.kbpg("switchover")
    assert told.code == 0, told.output
    assert "an earlier kbpg command paused PgBouncer and did not resume it" in told.err
    assert "killed or lost its connection" in told.err
    lab.until(lambda: lab.kbpg("diagnose").code == 0, 30, "the old leader follows, and all is well")


@pytest.mark.faults
def test_a_proxy_is_cut_off_between_pause_and_resume(
    converged: Lab, load: Load, speed_limit: SpeedLimit
) -> None:
    lab, cut = converged, PROXIES[0]
    lab.await_streaming(60)
    load.reset()
    with killed_on_exit(lab.start("switchover")) as process:
        await_switchover_request(lab)
        lab.sh(
            cut, "iptables -I INPUT -p tcp --dport 22 -j DROP; iptables -I OUTPUT -p tcp --sport 22 -j DROP"
        )
        try:
            load.keep_writing_for(0.5, deadline=25)
            out, err = process.communicate(timeout=120)
        finally:
            lab.sh(cut, "iptables -F INPUT; iptables -F OUTPUT")
    seen = load.seen()
    assert process.returncode == 1, out + err
    assert cut in out + err
    speed_limit(seen.worst, AT_MOST)
    assert seen.longest[PROXIES[1]] < seen.longest[cut]
    assert load.stop().lost == 0
    lab.await_streaming(60)
    # As the message explains, sshd on the partitioned host has not noticed, and its session holds the lock
    held = lab.kbpg("apply-all").err
    (pid,) = re.findall(r"kill (\d+)", held) or [""]
    lab.sh(cut, f"kill {pid}")
    lab.apply()
    assert lab.kbpg("plan").code == 0


@pytest.mark.faults
def test_the_candidate_dies_between_pause_and_resume(converged: Lab, load: Load) -> None:
    """Whichever node becomes the primary, clients resume by themselves, and no acknowledged row is lost."""
    lab = converged
    lab.await_streaming(60)
    to = next(host for host in DB if host != lab.leader())
    load.reset()
    with killed_on_exit(lab.start("switchover", "--to", to)) as process:
        await_switchover_request(lab)
        lab.sh(to, "docker kill patroni")
        try:
            load.keep_writing_for(0.5, deadline=60)
            out, err = process.communicate(timeout=120)
            assert "Traceback" not in err
            print(f"\n{load.seen()}; exit code {process.returncode}; {out}{err}")
            assert not any(lab.everywhere(f"cat {NOTE} 2>/dev/null || true", PROXIES).values())
        finally:
            lab.sh(to, "docker start patroni")
            lab.await_streaming(90)
    assert load.stop().lost == 0


def test_leftover_pgbouncer_pause_is_reported_and_repaired(converged: Lab) -> None:
    lab = converged
    lab.sh(PROXIES[0], "docker exec pgbouncer sh -c 'kill -USR1 1'")
    found = lab.kbpg("diagnose")
    assert found.code == 1, found.output
    assert "PgBouncer is paused" in found.out
    mended = lab.kbpg("diagnose", "--repair", "--yes")
    assert mended.code == 0, mended.output
    assert lab.one(PROXIES[0], 6432, "select 1") == 1


@pytest.mark.faults
def test_leftover_pgbouncer_pause_blocks_a_switchover_but_not_a_restart(converged: Lab) -> None:
    """A restart may be part of the fix. Neither command resumes a pause that it did not start."""
    lab, held = converged, PROXIES[0]
    lab.await_streaming(60)
    leader = lab.leader()
    lab.sh(held, "docker exec pgbouncer sh -c 'kill -USR1 1'")
    try:
        stopped = lab.kbpg("switchover")
        assert stopped.code == 1, stopped.output
        assert f"{held}: could not pause PgBouncer" in stopped.err
        assert lab.leader() == leader
        ran = lab.kbpg("restart", "--host", leader, "--json")
        assert ran.code == 1, ran.output
        document = json.loads(ran.out)
        assert document["restarted"] == [leader]
        assert list(document["problems"]) == [held]
        assert "pausing all activity" in paused(lab)[held]
    finally:
        lab.sh(held, "docker exec pgbouncer sh -c 'kill -USR2 1'")
    assert lab.leader() != leader
    assert lab.one(held, 6432, "select 1") == 1


# --- rolling -------------------------------------------------------------------------------------------


@pytest.mark.faults
def test_a_rolling_restart(converged: Lab, load: Load) -> None:
    lab = converged
    lab.await_streaming(60)
    leader = lab.leader()
    before = {host: lab.rest(host)["postmaster_start_time"] for host in DB}
    ran, seen = moved(lab, load, "restart", "--json")
    restarted = json.loads(ran.out)["restarted"]
    assert sorted(restarted) == sorted(DB)
    assert restarted[-1] == leader
    after = {host: lab.rest(host)["postmaster_start_time"] for host in DB}
    assert all(before[host] != after[host] for host in DB)
    assert not seen.errors, seen
    assert load.stop().lost == 0


def started(lab: Lab) -> dict[str, str]:
    """Return PostgreSQL's start time, by node."""
    return {host: str(lab.rest(host)["postmaster_start_time"]) for host in DB}


def test_the_restart_of_one_node(converged: Lab, load: Load) -> None:
    lab = converged
    lab.await_streaming(60)
    one, before = next(host for host in DB if host != lab.leader()), started(lab)
    ran, seen = moved(lab, load, "restart", "--host", one, "--json")
    assert json.loads(ran.out)["restarted"] == [one]
    assert {host for host, when in started(lab).items() if when != before[host]} == {one}
    assert not seen.errors, seen
    assert load.stop().lost == 0


@pytest.mark.faults
def test_restart_pending_applies_a_changed_parameter(converged: Lab, load: Load) -> None:
    """The parameter was changed on all nodes without kbpg."""
    lab = converged
    lab.await_streaming(60)
    before = started(lab)

    def set_to(value: int | None) -> None:
        ask(
            lab,
            lab.leader(),
            "PATCH",
            "/config",
            {"postgresql": {"parameters": {"max_files_per_process": value}}},
        )

    def waiting() -> list[str]:
        return [host for host in DB if lab.rest(host).get("pending_restart")]

    set_to(1500)
    try:
        lab.until(lambda: len(waiting()) == len(DB), 30, "all nodes wait for a restart")
        ran, seen = moved(lab, load, "restart", "--pending", "--json")
        # The primary is not listed if its switchover also restarted it
        assert set(json.loads(ran.out)["restarted"]) <= set(DB)
        assert all(when != before[host] for host, when in started(lab).items())
        lab.until(lambda: not waiting(), 10, "no node waits for a restart")
        shown = {psql(lab, host, "show max_files_per_process") for host in DB}
        assert shown == {"1500"}
        assert not seen.errors, seen
    finally:
        set_to(None)
    assert load.stop().lost == 0
    lab.until(lambda: len(waiting()) == len(DB), 30, "all nodes wait for the restart back")
    lab.apply()
    assert not waiting()


def test_reinit_of_a_streaming_replica_under_load(converged: Lab, load: Load) -> None:
    lab = converged
    lab.await_streaming(60)
    one, made = (
        next(host for host in DB if host != lab.leader()),
        "stat -c '%i %W' /opt/keybuzz/postgres/data/pgdata",
    )
    before, inode = started(lab), lab.sh(one, made)
    ran, seen = moved(lab, load, "reinit", one, "--yes")
    assert f"{one} " in ran.out
    # Check both at once: kbpg reports completion, not the start
    after = started(lab)
    assert {host for host, when in after.items() if when != before[host]} == {one}
    assert lab.sh(one, made) != inode
    assert not seen.errors, seen
    assert load.stop().lost == 0
    lab.await_streaming(30)


def test_restart_pending_reports_when_no_restart_is_pending(converged: Lab) -> None:
    converged.await_streaming(60)
    ran = converged.kbpg("restart", "--pending")
    assert ran.code == 0, ran.output
    assert "no restart is pending" in ran.out


# --- benchmarks ------------------------------------------------------------------------------------------


def report(what: str, runs: list[Seen]) -> None:
    waits = sorted(seen.worst for seen in runs)
    errors = sum(len(seen.errors) for seen in runs)
    print(
        f"\n{what}: {len(runs)} runs, {errors} errors, "
        f"longest wait median {statistics.median(waits):.2f} s, worst {waits[-1]:.2f} s"
    )
    assert errors == 0, [seen.errors[:3] for seen in runs if seen.errors]


def course(ran: CommandResult) -> str:
    """Return the candidate that was requested from Patroni, and when each phase finished."""
    return "; ".join(
        line for line in ran.err.splitlines() if "switchover from" in line or "seconds after PAUSE" in line
    )


@pytest.mark.faults
@pytest.mark.parametrize("named", [False, True])
def test_client_wait_during_switchovers(
    converged: Lab, load: Load, named: bool, speed_limit: SpeedLimit
) -> None:
    runs = []
    for _ in range(RUNS):
        converged.await_streaming(60)
        to = next(host for host in DB if host != converged.leader())
        ran, seen = moved(converged, load, "switchover", *(("--to", to) if named else ()))
        print(f"\n{seen.worst:.2f} s; {course(ran)}")
        runs.append(seen)
    report(f"switchover{' --to' * named}", runs)
    assert load.stop().lost == 0
    speed_limit(max(seen.worst for seen in runs), LONGEST)


@pytest.mark.faults
def test_client_wait_during_rolling_restarts(converged: Lab, load: Load, speed_limit: SpeedLimit) -> None:
    runs = [moved(converged, load, "restart")[1] for _ in range(RUNS)]
    report("rolling restart", runs)
    assert load.stop().lost == 0
    speed_limit(max(seen.worst for seen in runs), LONGEST)


@pytest.mark.faults
@pytest.mark.timeout(900)
def test_client_wait_during_max_connections_changes(converged: Lab, load: Load) -> None:
    lab, runs = converged, []
    for number, wanted in enumerate((800, 790) * 2):
        path = lab.directory / f"switchover-{number % 2}.yaml"
        inventory = lab.edited(
            path, lambda s, wanted=wanted: s.setdefault("postgresql", {}).update(max_connections=wanted)
        )
        lab.await_streaming(60)
        load.reset()
        lab.apply(inventory)
        load.keep_writing_for(1)
        runs.append(load.seen())
        path.unlink()
    report("max_connections up and down", runs)
    assert load.stop().lost == 0


# --- HAProxy is reloaded ---------------------------------------------------------------------------------


def workers(lab: Lab, proxy: str) -> list[str]:
    """Return the process IDs of all HAProxy workers, including old ones."""
    script = "docker exec haproxy sh -c 'echo show proc | socat - /run/haproxy/master.sock'"
    lines = lab.sh(proxy, script).splitlines()
    return [line.split()[0] for line in lines if line[:1].isdigit() and "worker" in line]


def sessions(lab: Lab, proxy: str) -> str:
    """Return the connections of each HAProxy worker."""
    script = "docker exec haproxy sh -c 'echo \"@!{} show sess all\" | socat - /run/haproxy/master.sock'"
    return "\n\n".join(f"worker {pid}:\n{lab.sh(proxy, script.format(pid))}" for pid in workers(lab, proxy))


@pytest.mark.faults
def test_haproxy_is_reloaded_under_load(converged: Lab, load: Load) -> None:
    """Long transactions stay on the old worker until they finish. No connection remains on it afterwards."""
    lab = converged
    path = lab.directory / "switchover-reload.yaml"
    inventory = lab.edited(path, lambda s: s.setdefault("haproxy", {}).update(check_rise=3))
    load.reset()
    open_ones: list[psycopg.Connection[object]] = []
    try:
        for proxy in PROXIES:
            client = lab.connect(proxy, 6432)
            client.execute("begin")
            client.execute("create temporary table mine (n int) on commit drop")
            open_ones.append(client)
        lab.apply(inventory)
        load.keep_writing_for(3)
        for client in open_ones:
            client.execute("insert into mine values (1)")
            client.execute("commit")
        load.keep_writing_for(1)
        seen = load.seen()
        assert not seen.errors, seen
        for proxy in PROXIES:
            try:
                lab.until(lambda p=proxy: len(workers(lab, p)) == 1, 70, f"one worker on {proxy}")
            except AssertionError as error:
                error.add_note(sessions(lab, proxy))
                raise
    finally:
        path.unlink()
        for client in open_ones:
            client.close()
    assert load.stop().lost == 0
