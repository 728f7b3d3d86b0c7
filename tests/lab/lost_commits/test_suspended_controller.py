"""kbpg is suspended during a switchover for longer than the pause guards wait, and then continues."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest
from tests.lab.faults import pooler_console
from tests.lab.harness import ENVIRONMENT, PROXIES, killed_on_exit
from tests.lab.load import no_client_errors

pytestmark = pytest.mark.keeps_cluster

# Runs kbpg, which suspends itself before one method of the pause. It is killed after that, if it is told to be.
SUSPENDING_KBPG = """
import os, signal, sys, time
from kbpg.__main__ import main
from kbpg.cluster.pooler_pause import PoolerPause

name, ending = sys.argv.pop(1), sys.argv.pop(1)
method = getattr(PoolerPause, name)

def suspended(clients):
    os.kill(os.getpid(), signal.SIGSTOP)
    try:
        method(clients)
    finally:
        if ending == "killed":
            time.sleep(1)  # other threads send PAUSE
            os.kill(os.getpid(), signal.SIGKILL)

setattr(PoolerPause, name, suspended)
main()
"""


def guards_have_acted(cluster):
    found = cluster.everywhere("cat /opt/keybuzz/kbpg/pause", PROXIES)
    return all("the guard let" in text for text in found.values())


@contextmanager
def switchover_after_suspension(cluster, method, ending):
    words = [method, ending, "-i", str(cluster.inventory), "--yes", "switchover"]
    argv = [sys.executable, "-c", SUSPENDING_KBPG, *words]
    started = subprocess.Popen(
        argv, env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    with killed_on_exit(started) as process:
        change = os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        assert change.si_code == os.CLD_STOPPED, process.communicate()
        cluster.until(lambda: guards_have_acted(cluster), 30, "the guards to time out")
        process.send_signal(signal.SIGCONT)
        yield process


def show(cluster, proxy, what):
    with pooler_console(cluster, proxy) as console:
        return {row[0]: row[1] for row in console.execute(f"SHOW {what}".encode())}


def pool_settings(cluster):
    """Return the settings that kbpg changes to freeze the pools."""
    found = [show(cluster, proxy, "CONFIG") for proxy in PROXIES]
    return [(each["default_pool_size"], each["reserve_pool_timeout"]) for each in found]


def paused_proxies(cluster):
    return [proxy for proxy in PROXIES if show(cluster, proxy, "STATE")["paused"] == "yes"]


def test_no_pgbouncer_stays_paused_if_kbpg_is_suspended_before_pause_and_killed_after_it(cluster):
    settings = pool_settings(cluster)
    with switchover_after_suspension(cluster, "pause", "killed") as process:
        assert process.wait(60) == -signal.SIGKILL
    cluster.until(lambda: not paused_proxies(cluster), 10, "both PgBouncers to resume")
    assert pool_settings(cluster) == settings
    with no_client_errors(cluster):
        cluster.json("switchover")
    cluster.assert_healthy()


@pytest.mark.parametrize("method", ["pause", "hold"])
def test_kbpg_does_not_switch_over_once_the_guards_have_resumed_the_clients(cluster, method):
    primary = cluster.leader()
    with no_client_errors(cluster), switchover_after_suspension(cluster, method, "continues") as process:
        _, errors = process.communicate(timeout=60)
    assert process.returncode == 1, errors
    assert "lost contact with the PgBouncer pause guard" in errors
    assert cluster.leader() == primary
    assert not paused_proxies(cluster)
    cluster.json("step", "04")
    cluster.assert_healthy()
