"""One `apply-all` adapts the cluster to resized hosts, and `status` forecasts their disks."""

import json

import pytest
from tests.lab.commands import run
from tests.lab.faults import psql, replica
from tests.lab.harness import DB, PROXIES
from tests.lab.load import no_client_errors

pytestmark = pytest.mark.layout("backup")

DATA = "/opt/keybuzz/postgres/data"
LIMIT_ADDRESS_SPACE = """
for pid in $(docker top patroni -o pid,comm | awk 'NR > 1 && $2 ~ /python|patroni/ {print $1}'); do
  setpriv --reuid 999 --regid 999 --clear-groups prlimit --pid "$pid" --as=4200000000: || true
done
docker exec patroni sh -c 'kill -INT $(head -1 "$PGDATA/postmaster.pid")'
"""
"""The kernel then refuses 4 GB of shared memory, as it does on a smaller host."""


def resize(cluster, hosts, *, memory, cores, disk):
    """Lab hosts share one kernel and disk, so the programs that kbpg asks report these gigabytes instead."""
    answers = {
        "awk": ("*MemTotal*", memory << 30),
        "nproc": ("*", cores),
        "stat": (f'"-f -c %b %S {DATA}"', f"{disk} {1 << 30}"),
    }
    for name, (arguments, answer) in answers.items():
        script = f'#!/bin/sh\ncase "$*" in {arguments}) echo {answer};; *) exec /usr/bin/{name} "$@";; esac'
        cluster.everywhere(f"cd /usr/local/bin; echo '{script}' > {name}; chmod +x {name}", hosts)


def settings(cluster):
    names = ("shared_buffers", "max_parallel_workers", "max_slot_wal_keep_size", "temp_file_limit")
    query = f"select concat_ws(chr(32), {', '.join(f'current_setting({name!r})' for name in names)})"
    return {psql(cluster, host, query) for host in DB}


def test_growing_and_shrinking(cluster):
    parameters = cluster.settings["postgresql"]["parameters"]
    del parameters["max_slot_wal_keep_size"]
    cluster.set("postgresql", memory=None, parameters=parameters)
    resize(cluster, DB[:1], memory=16, cores=8, disk=640)
    resize(cluster, DB[1:], memory=64, cores=32, disk=2560)
    with no_client_errors(cluster):
        run(cluster, "apply-all", "--yes")
    assert settings(cluster) == {"4GB 8 160GB 64GB"}

    small = replica(cluster)
    resize(cluster, (small,), memory=1, cores=2, disk=40)
    cluster.sh(small, LIMIT_ADDRESS_SPACE)
    cluster.until(
        lambda: "could not map anonymous shared memory" in cluster.sh(small, "docker logs patroni 2>&1"),
        40,
        "a failed start",
    )
    with no_client_errors(cluster):
        print(run(cluster, "apply-all", "--yes").output)
    assert settings(cluster) == {"256MB 2 10GB 4GB"}
    run(cluster, "plan")


def test_status_forecasts_from_the_samples_of_the_agents(cluster):
    def forecasts():
        return cluster.json("status")["backups"]["space"]

    cluster.set("backup", restore_test_every="7d")
    cluster.until(lambda: len(forecasts()) == 4, 90, "a sample of each disk", 2)
    assert [(each["host"], each["growth_bytes_per_day"]) for each in forecasts()] == [
        (host, None) for host in (PROXIES[-1], *DB)
    ]
    state = "/opt/keybuzz/backup/state"
    cluster.until(
        lambda: "space-1.json" in cluster.sh(DB[0], f"ls {state}"), 90, "the repository's sample", 2
    )
    record = json.loads(cluster.sh(DB[0], f"cat {state}/space-1.json"))
    assert record["sample"]["used"] > 1 << 20
    growth = forecasts()[0]["spare_bytes"] * 2 // 11
    record["daily_demand"] = [record["daily_demand"][-1] + day * growth for day in range(-28, 1)]
    cluster.sh(DB[0], f"echo '{json.dumps(record)}' > {state}/space-9.json")  # read last, and never replaced
    assert "is too full for a full backup in about 5 d" in " ".join(run(cluster, "status").out.split())
