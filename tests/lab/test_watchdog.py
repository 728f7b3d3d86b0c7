"""templates/patroni/watchdog.py on lab hosts: it kills a primary whose Patroni hangs, and never a healthy node."""

from __future__ import annotations

import re
from contextlib import ExitStack

import pytest
from tests.lab.conftest import DB, REST, Lab, killed_on_exit
from tests.lab.load import writing
from tests.lab.silent import KINDS, silent
from tests.plugins.benchmarks import SpeedLimit

pytestmark = [pytest.mark.lab, pytest.mark.faults]

A_WHILE = 25
"""Seconds; longer than the leader lock lasts without renewal (`ttl` of the presets `instant` and `fast`)."""
FIVE_MINUTES = 300
START = "docker inspect -f '{{.State.StartedAt}}' patroni | xargs -I{} date -d {} +%s.%N"
"""Prints the last start time of Patroni's container, in seconds since 1970."""

# Stops only Patroni's main thread, which renews the lock; the REST API's threads keep running. After PTRACE_SEIZE
# and PTRACE_INTERRUPT it stays stopped until it is killed.
STOP_THE_LOOP = r"""
rm -f /run/stopped
docker exec -i --privileged -u 0 patroni python3 - >/run/stopped 2>&1 <<'END' &
import ctypes, os
from pathlib import Path
process = min(int(f.parent.name) for f in Path("/proc").glob("[0-9]*/comm") if f.read_text() == "patroni\n")
ptrace = ctypes.CDLL(None, use_errno=True).ptrace
ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
for request in (0x4206, 0x4207):
    if ptrace(request, process, None, None):
        raise OSError(ctypes.get_errno(), "ptrace")
os.waitpid(process, 0)
print("stopped", flush=True)
os.waitpid(process, 0)
END
timeout 10 sh -c 'until [ -s /run/stopped ]; do sleep 0.1; done'
cat /run/stopped
grep -qx stopped /run/stopped
"""


def assert_no_disruption(lab: Lab, kinds: tuple[str, ...], counts: tuple[int, ...], seconds: float) -> None:
    """Hold idle connections to every Patroni while clients write. Assert no error, restart or failover."""
    lab.await_streaming(60)
    leader, started = lab.leader(), lab.started()
    timeline = lab.rest(leader)["timeline"]
    addresses = [(lab.addresses[host], REST) for host in DB]
    with writing(lab) as load:
        load.keep_writing_for(1)
        load.reset()
        for count in counts:
            with ExitStack() as stack:
                for kind in kinds:
                    stack.enter_context(silent(addresses, kind, count, seconds))
                load.keep_writing_for(seconds)
        seen = load.stop()
    print(f"{'/'.join(kinds)}, {'/'.join(map(str, counts))} to each node: {seen}")
    assert seen.errors == ()
    assert seen.lost == 0
    assert lab.leader() == leader
    assert lab.rest(leader)["timeline"] == timeline
    assert lab.started() == started


def test_idle_rest_connections_cause_no_failover(converged: Lab) -> None:
    assert_no_disruption(converged, KINDS, (100,), A_WHILE)


@pytest.mark.parametrize("kind", KINDS)
def test_idle_rest_connections_cause_no_failover_in_five_minutes(converged: Lab, kind: str) -> None:
    assert_no_disruption(converged, (kind,), (5, 50, 500), FIVE_MINUTES / 3)


def test_patroni_with_a_hung_main_loop_is_killed_although_rest_responds(
    converged: Lab, speed_limit: SpeedLimit
) -> None:
    """`kbpg status --watch` runs meanwhile. Its requests make every Patroni read the Raft store."""
    lab = converged
    lab.await_streaming(60)
    leader = lab.leader()
    ttl = lab.rest(leader, "/config")["ttl"]
    with writing(lab) as load, killed_on_exit(lab.start("status", "--watch")):
        load.keep_writing_for(3)
        started, before = lab.sh(leader, START), lab.sh(leader, "date +%s.%N")
        lab.sh(leader, STOP_THE_LOOP)
        assert lab.rest(leader)["role"] == "primary"
        lab.until(lambda: lab.sh(leader, START) != started, 60, "the container has ended and started again")
        load.keep_writing_for(1, deadline=60)
        seen = load.stop()
    print(seen)
    took = float(lab.sh(leader, START)) - float(before)
    print(f"the container was started again {took:.1f} s after the loop stood still")
    speed_limit(took, ttl)
    log = lab.sh(leader, "docker logs --since 60s patroni 2>&1")
    told = re.search(r"kbpg watchdog: Patroni has not renewed the leader lock for ([\d.]+) s: killing", log)
    assert told
    assert ttl / 2 <= float(told[1]) < ttl
    assert seen.lost == 0
