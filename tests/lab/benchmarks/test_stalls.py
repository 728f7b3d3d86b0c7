"""How long clients wait for a stalled primary, and the disturbances that must not cause a failover."""

import os
import re
import shlex
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from tests.lab.faults import await_promotion, primary_and_replicas
from tests.lab.load import no_client_errors, writing
from tests.lab.stalls import (
    forget_fencings,
    hung_disk,
    hung_postmaster,
    leaked_connections,
    lock_queue,
    slow_fsync,
)

pytestmark = [pytest.mark.benchmark, pytest.mark.keeps_cluster]

RUNS = 5
STORES = [
    pytest.param("raft", marks=pytest.mark.layout("raft")),
    pytest.param("etcd", marks=pytest.mark.layout("etcd")),
]


@pytest.mark.parametrize("fault", [hung_disk, hung_postmaster])
@pytest.mark.parametrize("store", STORES)
def test_writes_resume_within_35_seconds(cluster, store, fault):
    results = []
    with writing(cluster, clients=4) as load:
        for _ in range(RUNS):
            primary, *replicas = primary_and_replicas(cluster)
            load.reset()
            with fault(cluster, primary):
                started = time.monotonic()
                await_promotion(cluster, replicas)
                load.keep_writing_for(0)
                results.append((time.monotonic() - started, load.seen().worst))
            print(f"{store}: the new primary served all clients after {results[-1][0]:.1f} s; {load.seen()}")
            cluster.await_streaming(120)
            forget_fencings(cluster)
    assert max(map(max, results)) < 35


@pytest.mark.layout("raft")  # the limit needs the optional patches
def test_switchover(cluster):
    waits = []
    with no_client_errors(cluster, clients=4) as load:
        for _ in range(9):
            cluster.await_streaming(60)
            load.keep_writing_for(3)
            assert not load.seen().errors
            load.reset()
            cluster.json("switchover")
            load.keep_writing_for(0)
            waits.append(round(load.seen().worst, 2))
    print(sorted(waits))
    cluster.await_streaming(60)
    assert statistics.median(waits) <= 1.2


@pytest.fixture
def no_failover(cluster):
    def identity():
        status = cluster.rest(cluster.leader())
        return status["timeline"], status["postmaster_start_time"]

    before = identity()
    with writing(cluster, clients=4):
        yield
    assert identity() == before
    cluster.await_streaming(120)


@pytest.mark.usefixtures("no_failover")
@pytest.mark.parametrize(
    "disturbance",
    [
        pytest.param(lambda cluster: slow_fsync(cluster, [cluster.leader()], 2), id="slow fsync"),
        pytest.param(lambda cluster: slow_fsync(cluster, cluster.db, 100), id="all disks hung"),
        pytest.param(lambda cluster: lock_queue(cluster, 70), id="lock queue"),
        pytest.param(
            lambda cluster: leaked_connections(cluster, [cluster.leader()]), id="no free connection"
        ),
    ],
)
def test_no_failover(cluster, disturbance):
    with disturbance(cluster):
        time.sleep(45)


def cpu_ticks():
    ticks = [*map(int, Path("/proc/stat").read_text().split()[1:9])]
    return sum(ticks), ticks[3] + ticks[4]


@pytest.mark.usefixtures("no_failover")
def test_ten_minutes_of_bulk_load(cluster):
    ends, before = time.monotonic() + 600, cpu_ticks()

    def load_rows(number):
        rows = "select n, md5(n::text) from generate_series(1, 300000) n"
        with cluster.connect(cluster.proxies[number % 2], 5432) as connection:
            while time.monotonic() < ends:
                connection.execute(f"create table bulk{number} as {rows}; create index on bulk{number} (md5)")
                connection.execute(f"drop table bulk{number}")

    def burn():
        subprocess.run(["timeout", "600", "sh", "-c", "while :; do :; done"], check=False)

    with ThreadPoolExecutor(10) as pool:
        for each in [pool.submit(burn), pool.submit(burn), *(pool.submit(load_rows, n) for n in range(8))]:
            each.result()
    total, idle = (now - then for now, then in zip(cpu_ticks(), before, strict=True))
    print(f"idle: {idle / total:.1%}")
    assert idle / total < 0.05


ADD_SWITCH = """
import sys, zipfile
with zipfile.ZipFile("/etc/patroni/node.zip") as old, zipfile.ZipFile(sys.stdout.buffer, "w") as new:
    for name in old.namelist():
        text = old.read(name).decode()
        if name == "kbpg/on_host/node/monitor.py":
            assert " check()" in text
            text = text.replace(" check()", " __import__('os').path.exists('/etc/patroni/off') or check()")
        new.writestr(name, text)
"""


def test_the_cost_of_the_probes(cluster):
    """A file turns them off, so that the runs can alternate without a restart."""
    package, switch = "/opt/keybuzz/patroni/node.zip", "/opt/keybuzz/patroni/off"
    edit = f"docker exec patroni python3 -c {shlex.quote(ADD_SWITCH)} > {package}.new"
    for host in reversed(primary_and_replicas(cluster)):
        cluster.sh(host, f"cp -p {package} {package}.kept && {edit} && mv {package}.new {package}")
        cluster.sh(host, f"chmod 644 {package} && docker restart patroni")
        cluster.await_streaming(60)
        cluster.sh(host, f"mv {package}.kept {package}")
    time.sleep(20)  # the background writer logs the running transactions once more
    position = partial(cluster.one, cluster.proxies[0], 5432, "select pg_current_wal_insert_lsn() - '0/0'")
    before = position()
    time.sleep(30)
    print(f"WAL in 30 idle seconds: {position() - before} bytes")

    def pgbench(*words):
        argv = [
            "pgbench",
            "-h",
            cluster.addresses[cluster.proxies[0]],
            "-p6432",
            "-Ukb_app",
            *words,
            "keybuzz",
        ]
        environment = {**os.environ, "PGPASSWORD": cluster.credentials["POSTGRES_APP_PASS"]}
        return subprocess.run(argv, env=environment, capture_output=True, text=True, check=True).stdout

    pgbench("-i", "-s4")
    rates = {"touch": [], "rm -f": []}
    for command in ["rm -f", "touch", "touch", "rm -f"] * 4:
        cluster.everywhere(f"{command} {switch}", cluster.db)
        rates[command].append(int(re.search(r"tps = (\d+)", pgbench("-nN", "-c8", "-T5"))[1]))
    without, probed = (statistics.median(each) for each in rates.values())
    print(f"tps without probes: {without}, with them: {probed}", *map(sorted, rates.values()))
    assert probed > 0.9 * without
