"""Faults that make a node hang or fill up, and the remedies that `diagnose` prints for them."""

import json
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psycopg
from tests.lab.harness import ENVIRONMENT, KBPG, Diagnosis

from kbpg.common.local import load_host_script

DATA = "/opt/keybuzz/postgres/data"


def processes(cluster, host, names):
    """Return this machine's ids of the threads in the host's Patroni container."""
    container, found = cluster.sh(host, "docker inspect -f '{{.Id}}' patroni").strip(), []
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if container in (path / "cgroup").read_text() and (path / "comm").read_text().strip() in names:
                found.append(path.name)
    return found


@contextmanager
def slow_fsync(cluster, hosts, seconds, names=("postgres", "patroni")):
    calls = "fsync,fdatasync"
    argv = ["strace", "-qf", "-o/dev/null", f"-etrace={calls}", f"-einject={calls}:delay_enter={seconds}s"]
    with ExitStack() as stack:
        for targets in [processes(cluster, host, names) for host in hosts]:
            tracer = subprocess.Popen([*argv, *(f"-p{pid}" for pid in targets)], stderr=subprocess.DEVNULL)
            stack.enter_context(tracer)
            stack.callback(tracer.kill)  # on SIGTERM it would wait for the delayed calls
        yield


def hung_disk(cluster, host):
    return slow_fsync(cluster, [host], 100)


@contextmanager
def hung_postmaster(cluster, host):
    cluster.sh(host, "pkill -STOP -o -x postgres")
    yield


def forget_fencings(cluster):
    cluster.everywhere("docker exec patroni rm -f /run/postgresql/fencings", cluster.db)


def move_to_small_disk(cluster, host, megabytes):
    cluster.sh(host, f"set -- {DATA} {megabytes} patroni 60\n{load_host_script('mount-small-disk.sh')}")
    cluster.await_streaming(60)


def await_first_finding(cluster, expected, deadline=60):
    ends = time.monotonic() + deadline
    while True:
        found = json.loads(cluster.kbpg("diagnose", "--json").out)["findings"]
        if found and found[0]["id"] == expected:
            print(*(f"{each['id']}, {each['host']}: {each['seen']}" for each in found), sep="\n")
            return found[0]
        assert time.monotonic() < ends, [(each["host"], each["id"], each["seen"]) for each in found]


def await_no_findings(cluster):
    cluster.until(lambda: cluster.kbpg("diagnose").code == 0, 90, Diagnosis(cluster))


def run_as_printed(finding, confirmations=1):
    """It runs on a terminal, where the operator confirms it."""
    environment = {**ENVIRONMENT, "TERM": "dumb", "PATH": f"{Path(KBPG[0]).parent}:{ENVIRONMENT['PATH']}"}
    # On a terminal without a size, psql sends even one row to its pager
    argv = ["script", "-qec", f"stty rows 24 columns 80; {finding['remedy']}", "/dev/null"]
    done = subprocess.run(
        argv,
        env=environment,
        input="y\n" * confirmations,
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )
    print(finding["remedy"], done.stdout, done.stderr, sep="\n")
    assert done.returncode == 0


@contextmanager
def leaked_connections(cluster, targets, port=5432):
    """Connect to each target until it refuses, and yield the connections."""
    with ExitStack() as stack:
        held = []
        for target in targets:
            with suppress(psycopg.OperationalError):
                while True:
                    held.append(cluster.connect(target, port, application_name="leaky app"))
                    stack.callback(held[-1].close)
        yield held


@contextmanager
def lock_queue(cluster, readers):
    """An open transaction, an ALTER TABLE behind it, and readers behind that. Yields the first one's pid."""
    with ExitStack() as stack:
        sessions = [
            cluster.connect(cluster.proxies[0], 6432, application_name="shop") for _ in range(readers + 2)
        ]
        for each in sessions:
            stack.callback(each.close)
        holder, altering, *others = sessions
        holder.execute("create table if not exists orders (n int)")
        holder.execute("begin; table orders")
        (pid,) = holder.execute("select pg_backend_pid()").fetchone()
        altering.pgconn.send_query(b"alter table orders add if not exists note text")
        waits = "select exists (select from pg_locks where not granted)"
        cluster.until(lambda: cluster.one(cluster.proxies[0], 5432, waits), 20, "the ALTER TABLE waits")
        for each in others:
            each.pgconn.send_query(b"table orders")
        yield pid
