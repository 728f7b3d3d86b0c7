"""Count how often each failover preset fails over where it need not: the leader is disturbed, and not dead.

    script/bench disturbances [--lab .lab] [--presets instant,fast] [--only frozen-4,cut-4] [--times 3]

On a lab, as root of the machine that it runs on: hosts stand still by the cgroup freezer, and disks are slow by
strace, which has to be installed. Clients work all the time, as in `kbpg drill`. Standard output gets a table,
`--json FILE` each run as soon as it is done. The lab has its own inventory's preset again in the end.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.console import Console
from kbpg.cli.trying.drill import run_drill_series
from kbpg.cluster import consensus_members
from kbpg.cluster.switchover import switchover
from kbpg.drills import catalogue, host_faults
from kbpg.drills.host_faults import is_lab_inventory
from kbpg.drills.lab.docker import PREFIX
from kbpg.drills.measurements import client_downtime, primary_timelines
from kbpg.drills.model import Drill, undo_on_target
from kbpg.drills.observer import DrillCluster
from kbpg.drills.run import DrillRequest
from kbpg.drills.undo import UndoKind
from kbpg.drills.workload import AccessPath, ClientMix
from kbpg.engine.options import Options
from kbpg.inventory.load import load
from kbpg.inventory.model import PRESETS
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.services.layout import OWNER, PATRONI

KBPG = str(Path(sys.executable).with_name("kbpg"))
ANSWERS = 30.0
"""Seconds for a host that was disturbed to be reached."""
BUSY = 24
"""Busy loops, on the one core that the host has meanwhile."""
COMPACTED = 330.0
"""Seconds within which a member of Raft compacts its log: it does every 300 s (pysyncobj/config.py)."""

LOSSY = r"""
set -e
chain=$1 share=$2; shift 2
iptables -w -N "$chain"
for peer; do
  iptables -w -A "$chain" -s "$peer" -m statistic --mode random --probability "$share" -j DROP
  iptables -w -A "$chain" -d "$peer" -m statistic --mode random --probability "$share" -j DROP
done
iptables -w -I OUTPUT -j "$chain"
iptables -w -I INPUT -j "$chain"
"""
LOOPS = 'for _ in $(seq "$1"); do timeout "$2" sh -c "while :; do :; done" & done; wait'
LOOPS_IN_CONTAINERS = r"""
image=$(docker inspect --format '{{.Image}}' patroni)
for _ in $(seq "$1"); do
  docker run --rm --network none --no-healthcheck --cpuset-cpus "$3" --entrypoint timeout "$image" \
    "$2" sh -c 'while :; do :; done' &
done
wait
"""
FILL = """
create table if not exists bench_fill as select n, repeat('x', 1000) as text from generate_series(1, 500000) as n
"""
# As Patroni's replicas connect; one backup after the other, kept nowhere
BACKUP = r"""
ends=$(($(date +%s) + $4))
while [ "$(date +%s)" -lt "$ends" ]; do
  PGPASSFILE=/run/postgresql/pgpass pg_basebackup -h "$1" -p "$2" -U "$3" -D - -F tar -X none -c fast >/dev/null
done
"""
COMPACTION = r"""
before=$(stat -c %Y "$1"/*.dump 2>/dev/null || echo none); ends=$(($(date +%s) + $2))
while [ "$(stat -c %Y "$1"/*.dump 2>/dev/null || echo none)" = "$before" ]; do
  [ "$(date +%s)" -lt "$ends" ] || exit 1
  sleep 1
done
"""


def peers(drill_cluster: DrillCluster, target: str) -> list[str]:
    """Return the addresses of all other hosts."""
    return [str(host.address) for host in drill_cluster.context.inventory.hosts if host.name != target]


@contextmanager
def cut_off(drill_cluster: DrillCluster, target: str) -> Iterator[None]:
    """Let the host neither send nor get packets, but for SSH."""
    drill_cluster.links.call_on_host(
        target, lambda host: host_faults.block_peer_traffic(host, peers(drill_cluster, target))
    )
    try:
        yield
    finally:
        drill_cluster.links.call_with_retries(target, ANSWERS, host_faults.unblock_network)


def cut(seconds: float, drill_cluster: DrillCluster, target: str) -> None:
    """The network is away for a while, as when a switch restarts."""
    with cut_off(drill_cluster, target):
        time.sleep(seconds)


def frozen(seconds: float, drill_cluster: DrillCluster, target: str) -> None:
    """The host stands still, as a virtual machine that is moved or snapshotted: no process runs, no packet goes."""
    control, frozen, thawed = freezer(container_id(drill_cluster, target))
    with cut_off(drill_cluster, target):
        try:
            control.write_text(frozen)
            time.sleep(seconds)
        finally:
            control.write_text(thawed)


def container_id(drill_cluster: DrillCluster, host: str) -> str:
    return drill_cluster.controller.run(
        ["docker", "inspect", "--format", "{{.Id}}", PREFIX + host]
    ).stdout.strip()


def processes_in(container: str) -> list[Path]:
    """Return the directories in /proc of a container's processes, including those of nested containers."""
    return [path.parent for path in Path("/proc").glob("[0-9]*/cgroup") if container in read(path)]


def freezer(container: str) -> tuple[Path, str, str]:
    """Return the file that freezes a container and all that runs in it, and what to write there, and to end it.

    `docker pause` is no use: on a busy machine it gives up before every process has stopped.
    """
    old = Path("/sys/fs/cgroup/freezer/docker") / container / "freezer.state"
    if old.exists():
        return old, "FROZEN", "THAWED"
    found = next(Path("/sys/fs/cgroup").glob(f"**/*{container}*/cgroup.freeze"), None)
    if found is None:
        raise SystemExit("this machine has no cgroup that freezes a container")
    return found, "1", "0"


def lossy(share: float, seconds: float, drill_cluster: DrillCluster, target: str) -> None:
    """A share of the packets from and to the host is lost, each way."""
    chain = f"{host_faults.CHAIN_PREFIX}-lossy"
    argv = ["sh", "-c", LOSSY, "kbpg-bench", chain, str(share), *peers(drill_cluster, target)]
    try:
        drill_cluster.links.call_on_host(target, lambda host: host.run(argv))
        time.sleep(seconds)
    finally:
        drill_cluster.links.call_with_retries(target, ANSWERS, host_faults.unblock_network)


def busy(script: str, seconds: float, drill_cluster: DrillCluster, target: str) -> None:
    """Busy loops saturate the host's CPU."""
    with on_its_own_core(drill_cluster, target) as core:
        argv = ["sh", "-c", script, "kbpg-bench", str(BUSY), str(seconds), str(core)]
        drill_cluster.links.call_on_host(target, lambda host: host.run(argv, timeout=seconds + 120))


@contextmanager
def on_its_own_core(drill_cluster: DrillCluster, target: str) -> Iterator[int]:
    """Run the host on one core, and the other hosts and the clients on the rest, as on separate machines."""
    cores = os.sched_getaffinity(0)
    core = max(cores)
    containers = {name: container_id(drill_cluster, name) for name in drill_cluster.context.host_names}

    def assign(target_cores: set[int], other_cores: set[int]) -> None:
        set_affinity([Path("/proc/self")], other_cores)
        for name, container in containers.items():
            set_affinity(processes_in(container), target_cores if name == target else other_cores)

    try:
        assign({core}, cores - {core})
        yield core
    finally:
        assign(cores, cores)


def set_affinity(processes: Sequence[Path], cores: set[int]) -> None:
    for process in processes:
        with suppress(OSError):  # it has exited
            for thread in (process / "task").iterdir():
                os.sched_setaffinity(int(thread.name), cores)


def slow_disk(delay: float, seconds: float, drill_cluster: DrillCluster, target: str) -> None:
    """Whatever PostgreSQL wants to have on disk takes `delay` seconds longer; Patroni's Raft waits for no disk.

    strace delays fsync, fdatasync and msync of PostgreSQL's processes, and makes all their other system calls slower.
    """
    inspect = ["docker", "inspect", "--format", "{{.Id}}", PATRONI]
    container = drill_cluster.links.call_on_host(target, lambda host: host.run(inspect)).stdout.strip()
    of_it = [path.name for path in processes_in(container) if read(path / "comm") == "postgres\n"]
    calls = "fsync,fdatasync,msync"
    argv = ["strace", "-q", "-f", "-o", "/dev/null", "-e", f"trace={calls}"]
    argv += ["-e", f"inject={calls}:delay_enter={round(delay * 1e6)}", *(f"--attach={pid}" for pid in of_it)]
    tracer = subprocess.Popen(argv, stderr=subprocess.DEVNULL)
    try:
        time.sleep(seconds)
        assert tracer.poll() is None, f"strace ended with {tracer.returncode}"
    finally:
        tracer.terminate()
        tracer.wait(ANSWERS)


def read(path: Path) -> str:
    """Return the text of a file; "" where its process has ended."""
    try:
        return path.read_text()
    except OSError:
        return ""


def backup(seconds: float, drill_cluster: DrillCluster, target: str) -> None:
    """pg_basebackup reads half a gigabyte and more from the leader, again and again."""
    inventory = drill_cluster.context.inventory
    psql = ["psql", "-X", "-U", drill_cluster.context.credentials.superuser, "-d", DRILL_DATABASE, "-c", FILL]
    inside = ["docker", "exec", "--user", OWNER, PATRONI]
    drill_cluster.links.call_on_host(target, lambda host: host.run([*inside, *psql], timeout=300))
    words = [str(inventory.host(target).address), str(inventory.ports.postgresql), "replicator", str(seconds)]
    argv = [*inside, "sh", "-ec", BACKUP, "kbpg-bench", *words]
    drill_cluster.links.call_on_host(
        drill_cluster.best_replica(), lambda host: host.run(argv, timeout=seconds + 120)
    )


def compaction(drill_cluster: DrillCluster, target: str) -> None:
    """Raft compacts its log on the leader's host: waited for, since nothing asks for it."""
    argv = [
        "docker",
        "exec",
        PATRONI,
        "sh",
        "-c",
        COMPACTION,
        "kbpg-bench",
        "/var/lib/raft",
        f"{COMPACTED:.0f}",
    ]
    drill_cluster.links.call_on_host(target, lambda host: host.run(argv, timeout=COMPACTED + 30))


def raft_leader(drill_cluster: DrillCluster) -> str:
    """Return the replica that leads Raft; where the leader does, another node leads first."""
    for _ in range(3):
        answering = consensus_members.read_consensus(drill_cluster.runtime).responding_members
        found = next(name for name, status in answering.items() if status.state == "leader")
        if found != drill_cluster.current_primary():
            return found
        switchover(drill_cluster.runtime, leaving=found)
    raise SystemExit("Raft's leader is the cluster's, three times")


def disturbance(name: str, title: str, strike: Callable[[DrillCluster, str], None]) -> Drill:
    """Return a drill that is over when the disturbance is."""
    return Drill(
        name,
        title,
        title,
        DrillCluster.current_primary,
        strike,
        undo_on_target(UndoKind.REJOIN),
        None,
        {},
        planned=True,
    )


DISTURBANCES = (
    *(
        disturbance(f"frozen-{s}", f"host stands still for {s} s", partial(frozen, s))
        for s in (2, 4, 6, 8, 12)
    ),
    *(disturbance(f"cut-{s}", f"network away for {s} s", partial(cut, s)) for s in (2, 4, 6, 10)),
    disturbance("loss-1", "1 % of packets lost, 30 s", partial(lossy, 0.01, 30)),
    disturbance("loss-5", "5 % of packets lost, 30 s", partial(lossy, 0.05, 30)),
    disturbance("loss-20", "20 % of packets lost, 30 s", partial(lossy, 0.2, 30)),
    disturbance("busy", f"{BUSY} busy loops, 60 s", partial(busy, LOOPS, 60)),
    disturbance("busy-containers", f"{BUSY} busy containers, 60 s", partial(busy, LOOPS_IN_CONTAINERS, 60)),
    disturbance("disk-1", "each fsync takes 1 s longer, 30 s", partial(slow_disk, 1, 30)),
    disturbance("disk-3", "each fsync takes 3 s longer, 30 s", partial(slow_disk, 3, 30)),
    disturbance("backup", "pg_basebackup from the leader, 30 s", partial(backup, 30)),
    disturbance("compaction", "Raft compacts its log", compaction),
    Drill(
        "raft-leader",
        "the replica that leads Raft loses power",
        "the host of the replica that leads Raft is switched off for some seconds",
        raft_leader,
        catalogue.inject_power_cut,
        catalogue.undo_steps_for_power_cut,
        None,
        {},
        needs_undo=True,
        power=True,
        hold=8.0,
    ),
)

Run = dict[str, Any]


def main() -> int:
    """Run them, print the table, return an exit code: 1 where a row was lost or the cluster did not recover."""
    names = [each.name for each in DISTURBANCES]
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--lab", type=Path, default=Path(".lab"), help="the lab's directory")
    parser.add_argument("--presets", default=",".join(PRESETS), help="which, separated by commas")
    parser.add_argument("--only", default=",".join(names), help="disturbances, separated by commas")
    parser.add_argument("--times", type=int, default=1, help="how often each")
    parser.add_argument("--json", type=Path, help="a file for what each run gave")
    asked = parser.parse_args()
    chosen = [each for each in DISTURBANCES if each.name in asked.only.split(",")]
    inventory = asked.lab / "inventory.yaml"
    if not is_lab_inventory(load(inventory)):
        raise SystemExit(f"{inventory} is not a lab's")
    runs: list[Run] = []
    copy = asked.lab / "disturbances.yaml"
    try:
        for preset in asked.presets.split(","):
            lines = inventory.read_text().splitlines()
            kept = [line for line in lines if not line.startswith("failover:")]
            copy.write_text("\n".join([f"failover: {preset}", *kept, ""]))
            apply(copy)
            for each in [drill for drill in chosen for _ in range(asked.times)]:
                runs.append(run(copy, preset, each))
                if asked.json:
                    asked.json.write_text(json.dumps(runs, indent=2) + "\n")
    finally:
        copy.unlink(missing_ok=True)
        apply(inventory)
        print("\n".join(table(runs)))
    return int(any(each["problems"] for each in runs))


def apply(inventory: Path) -> None:
    """Make the cluster as an inventory says."""
    subprocess.run([KBPG, "-i", str(inventory), "apply-all"], check=True, stdout=subprocess.DEVNULL)


def run(inventory: Path, preset: str, drill: Drill) -> Run:
    """Run one disturbance, and return how often the leadership changed and how long the slowest client waited."""
    with Console(color=False, mask=lambda text: text) as console:
        found = run_drill_series(
            Options(chosen=inventory, capabilities=CAPABILITIES),
            console,
            DrillRequest((drill.name,)),
            (drill,),
            ClientMix(),
        )
    (done,) = found.done or (None,)
    problems = [*([found.broken_off] if found.broken_off else []), *(done.problems if done else [])]
    return {
        "preset": preset,
        "disturbance": drill.name,
        "title": drill.title,
        "failovers": len(primary_timelines(done)) - 1 if done else None,
        "longest_wait": round(client_downtime(done, AccessPath.POOLED).seconds, 2) if done else None,
        "lost": done.tally.lost if done and done.tally else None,
        "problems": problems,
    }


def table(runs: Sequence[Run]) -> Iterator[str]:
    """Yield a table in Markdown: runs with a failover of all runs, and the median of the longest waits."""
    presets = list(dict.fromkeys(each["preset"] for each in runs))
    yield f"| disturbance of the leader's host | {' | '.join(f'`{preset}`' for preset in presets)} |"
    yield "|---" * (len(presets) + 1) + "|"
    for title in dict.fromkeys(each["title"] for each in runs):
        yield f"| {title} | {' | '.join(cell(runs, title, preset) for preset in presets)} |"


def cell(runs: Sequence[Run], title: str, preset: str) -> str:
    """Return what the runs of one disturbance with one preset gave: `1 of 3, 4.2 s`."""
    found = [each for each in runs if (each["title"], each["preset"]) == (title, preset)]
    counted = [each for each in found if each["failovers"] is not None]
    if not counted:
        return "–"
    failed = sum(each["failovers"] > 0 for each in counted)
    return f"{failed} of {len(counted)}, {statistics.median(each['longest_wait'] for each in counted):.1f} s"


if __name__ == "__main__":
    sys.exit(main())
