"""Inject and undo faults on hosts: crash or freeze processes, fill a disk, cut the network or the power."""

import secrets

from kbpg.common.errors import HostError, KbpgError, NotConverged, UsageError
from kbpg.common.local import load_host_script
from kbpg.common.parallel import parallel_map
from kbpg.common.wait import Poll
from kbpg.drills.lab.docker import PREFIX
from kbpg.drills.observer import DrillCluster
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.operations.patroni_pause import CRASH, FREEZE
from kbpg.services.layout import OWNER, PATRONI, PATRONI_STOP_TIMEOUT, host_paths
from kbpg.services.patroni import ClusterFact
lazy from kbpg.drills.lab.lab import status

# --- Crashed and frozen processes ---


WAL_RECEIVER_MAX_PAUSE = 60
"""Seconds after which a paused WAL receiver resumes by itself."""
# Finds it by its process title; the brackets keep grep from matching itself
_WAL_RECEIVER_PIDS = "$(grep -sl '[w]alreceiver' /proc/[0-9]*/cmdline | cut -d / -f 3)"
_RESUME_RECEIVER_SCRIPT = f'pids={_WAL_RECEIVER_PIDS}; [ -z "$pids" ] || kill -CONT $pids'
_PAUSE_RECEIVER_SCRIPT = f"""
kill -STOP {_WAL_RECEIVER_PIDS} || exit 1
setsid sh -c 'sleep "$1"; kill -CONT '"$(echo {_WAL_RECEIVER_PIDS})" kbpg-drill "$1" >/dev/null 2>&1 </dev/null &
"""
_KILL_POSTMASTER_SCRIPT = 'kill -KILL "$(head -n 1 "$PGDATA/postmaster.pid")"'


def crash_postmaster(host: Writer) -> None:
    """Kill the postmaster on a db host. Raises `HostError`."""
    _run_in_patroni_container(host, _KILL_POSTMASTER_SCRIPT)


def crash_patroni(host: Writer) -> None:
    """Kill Patroni on a db host; its container exits with it. Raises `HostError`."""
    # The shell may die with the container before it can return an exit status
    host.run(["docker", "exec", PATRONI, "sh", "-c", CRASH], check=False)


def freeze_patroni(host: Writer) -> None:
    """Freeze Patroni on a db host with SIGSTOP. Raises `HostError`."""
    _run_in_patroni_container(host, FREEZE)


def pause_wal_receiver(host: Writer) -> None:
    """Pause a replica's WAL receiver, for at most `WAL_RECEIVER_MAX_PAUSE` seconds. Raises `HostError`."""
    _run_in_patroni_container(host, _PAUSE_RECEIVER_SCRIPT, "kbpg-drill", str(WAL_RECEIVER_MAX_PAUSE))


def resume_wal_receiver(host: Writer) -> None:
    """Resume a replica's WAL receiver; no effect if it is not paused. Raises `HostError`."""
    _run_in_patroni_container(host, _RESUME_RECEIVER_SCRIPT)


def crash_container(host: Writer, name: str) -> None:
    """Kill a container's PID 1 from the host, so that Docker treats it as a crash. Raises `HostError`."""
    host.run(
        ["sh", "-c", 'kill -KILL "$(docker inspect --format "{{.State.Pid}}" "$1")"', "kbpg-drill", name]
    )


def _run_in_patroni_container(host: Writer, script: str, *arguments: str) -> None:
    host.run(["docker", "exec", PATRONI, "sh", "-c", script, *arguments])


# --- Replication lag, as during a bulk load or an index build ---


TARGET_LAG_BYTES = 32 << 20
"""Bytes that every replica must lag behind the position that the primary has published in the consensus store."""
LAG_TIMEOUT = 20.0
"""Seconds to wait for that lag; the primary publishes its position once per `loop_wait`."""
POLL_INTERVAL = 0.1

# One transaction of about 44 MB of WAL, which stays open until the server goes down
_BULK_LOAD_SQL = """\
set search_path = pg_catalog;
create table public.kbpg_drill_load as select n, repeat('x', 100) as text from generate_series(1, 320000) as n;
select pg_sleep(120);
"""


def create_replication_lag(drill_cluster: DrillCluster, target: str) -> None:
    """Write 40 MB in one transaction on the primary `target` while the WAL receivers are paused.

    From then on commits block, because no replica acknowledges them. Raises `KbpgError`.
    """
    for name in _voters_except_target(drill_cluster, target):
        drill_cluster.links.call_on_host(name, pause_wal_receiver)
    drill_cluster.links.call_on_host(target, lambda host: _start_bulk_load(drill_cluster, host))
    cluster = ClusterFact(drill_cluster.context.inventory.ports.patroni)
    for _ in Poll(LAG_TIMEOUT, POLL_INTERVAL):
        members = drill_cluster.runtime.read(cluster, target) or ()
        lags = {
            each.name: each.lag or 0
            for each in members
            if each.name in _voters_except_target(drill_cluster, target)
        }
        if lags and min(lags.values()) >= TARGET_LAG_BYTES:
            drill_cluster.report(", ".join(f"{name} is {lag >> 20} MB behind" for name, lag in lags.items()))
            return
    raise NotConverged(
        f"timed out after {LAG_TIMEOUT:g} s waiting for the replicas to lag; lag in bytes: {lags}"
    )


def resume_replica_wal_receivers(drill_cluster: DrillCluster, target: str) -> None:
    """Resume the WAL receivers of all nodes but `target`, which is down by now. Raises `HostError`."""
    for name in _voters_except_target(drill_cluster, target):
        drill_cluster.links.call_on_host(name, resume_wal_receiver)


def _voters_except_target(drill_cluster: DrillCluster, target: str) -> list[str]:
    return [name for name in drill_cluster.context.topology.voters if name != target]


def _start_bulk_load(drill_cluster: DrillCluster, host: Writer) -> None:
    """Start the transaction in the background, over the node's Unix socket."""
    port = drill_cluster.context.inventory.ports.postgresql
    user = drill_cluster.context.credentials.superuser
    psql = ["psql", "-X", "-h", "/run/postgresql", "-p", str(port), "-U", user]
    psql += ["-d", DRILL_DATABASE, "-c", _BULK_LOAD_SQL]
    host.run(["docker", "exec", "--detach", "--user", OWNER, PATRONI, *psql])


# --- Full disk ---
# Lab only. The data directory is not modified: a copy on a small tmpfs is mounted over it. After the unmount the node
# catches up from where its original data ended, as after a restore. No data exists only on the tmpfs: the drill
# mounts and unmounts it while a primary and another replica have everything.


SMALL_DISK_FREE_MIB = 256
"""Free MiB on the small file system before it is filled, besides the space for a rewind."""
DISK_TIMEOUT = 300.0
"""Seconds to copy the data directory."""

_MOUNT_SMALL_DISK_SCRIPT = load_host_script("mount-small-disk.sh")
# Writes until the disk is full: fallocate is not enough where blocks are allocated late
_FILL_DISK_SCRIPT = 'dd if=/dev/zero of="$1/filler" bs=1M 2>/dev/null; true'
_FREE_DISK_SCRIPT = r"""
data=$1 patroni=$2
rm -f "$data/filler"
docker start "$patroni" >/dev/null
"""
_UNMOUNT_SMALL_DISK_SCRIPT = load_host_script("unmount-small-disk.sh")


def read_wal_mib(context: Context, host: Writer) -> int:
    """Return the size of a node's pg_wal. Raises `HostError`."""
    # du fails if PostgreSQL renames a file meanwhile, but still prints the total
    output = host.run(["du", "-sm", f"{host_paths(context).pgdata}/pg_wal/"], check=False).stdout
    size = output.partition("\t")[0]
    if not size.isdecimal():
        raise HostError(host.name, "could not read the size of pg_wal")
    return int(size)


def move_data_to_small_disk(context: Context, host: Writer, rewind_mib: int) -> None:
    """Restart a replica on a copy of its data on a small file system. Raises `HostError`."""
    free_mib = SMALL_DISK_FREE_MIB + rewind_mib
    words = (host_paths(context).data_mount, str(free_mib), PATRONI, str(PATRONI_STOP_TIMEOUT))
    host.run(["sh", "-c", _MOUNT_SMALL_DISK_SCRIPT, "kbpg-drill", *words], timeout=DISK_TIMEOUT)


def fill_data_disk(context: Context, host: Writer) -> None:
    """Fill the small file system completely. Raises `HostError`."""
    host.run(
        ["sh", "-c", _FILL_DISK_SCRIPT, "kbpg-drill", host_paths(context).data_mount], timeout=DISK_TIMEOUT
    )


def free_disk_space(context: Context, host: Writer) -> None:
    """Delete the filler file; the node stays on the small file system. Raises `HostError`."""
    host.run(["sh", "-c", _FREE_DISK_SCRIPT, "kbpg-drill", host_paths(context).data_mount, PATRONI])


def return_to_original_disk(context: Context, host: Writer) -> None:
    """Restart a replica on its original data directory, from which it catches up. Raises `HostError`."""
    words = (host_paths(context).data_mount, PATRONI, str(PATRONI_STOP_TIMEOUT))
    host.run(["sh", "-c", _UNMOUNT_SMALL_DISK_SCRIPT, "kbpg-drill", *words], timeout=DISK_TIMEOUT)


# --- Network partition ---
# Packets are dropped silently, as with a cut cable. SSH stays open so that the drill can end the partition. If kbpg
# is killed, a timer on the host ends it.


CHAIN_PREFIX = "KBPG-DRILL"
"""Prefix of a drill's iptables chains, whose names are limited to 28 characters."""
BLOCK_EXPIRY = 180
"""Seconds after which the host removes the rules by itself."""

_BLOCK_PACKETS_SCRIPT = load_host_script("block-packets.sh")
_BLOCK_PORTS_SCRIPT = load_host_script("block-ports.sh")
_UNBLOCK_SCRIPT = load_host_script("unblock.sh")


def block_peer_traffic(host: Writer, peers: list[str]) -> None:
    """Drop all packets from and to the addresses `peers`. Raises `HostError`."""
    _block_packets(host, *(f"{direction} {peer}" for peer in peers for direction in ("-s", "-d")))


def block_connection(host: Writer, server: str, server_port: int, client_port: int) -> None:
    """Drop the packets of one TCP connection from this host to the address `server`. Raises `HostError`."""
    _block_packets(
        host,
        f"-p tcp -s {server} --sport {server_port} --dport {client_port}",
        f"-p tcp -d {server} --dport {server_port} --sport {client_port}",
    )


def _block_packets(host: Writer, *matches: str) -> None:
    chain = f"{CHAIN_PREFIX}-{secrets.token_hex(3)}"
    host.run(["sh", "-c", _BLOCK_PACKETS_SCRIPT, "kbpg-drill", chain, str(BLOCK_EXPIRY), *matches])


def block_outgoing_ports(host: Writer, ports: list[int], seconds: float) -> None:
    """Drop the packets that PostgreSQL and pgBackRest send to these TCP ports on any host. Raises `HostError`.

    `seconds` is the planned duration; the host removes the rules by itself `BLOCK_EXPIRY` seconds after that.
    """
    chain = f"{CHAIN_PREFIX}-{secrets.token_hex(3)}"
    user = OWNER.partition(":")[0]
    words = [chain, str(int(seconds) + BLOCK_EXPIRY), user, *map(str, ports)]
    host.run(["sh", "-c", _BLOCK_PORTS_SCRIPT, "kbpg-drill", *words])


def unblock_network(host: Writer) -> None:
    """Remove all packet filter rules that drills have added. Raises `HostError`."""
    host.run(["sh", "-c", _UNBLOCK_SCRIPT, "kbpg-drill", CHAIN_PREFIX])


# --- Power control, through Docker in a lab or through the commands in the inventory ---


POWER_TIMEOUT = 120.0
"""Seconds for the command that powers a host off or on."""
_LAB_POWER_OFF_SCRIPT = 'docker exec "$0" ip link set eth0 down; docker kill "$0"'
"""Takes the network down first: killed processes would close their connections, which a power cut does not."""


def is_lab_inventory(inventory: Inventory) -> bool:
    """Return whether all hosts are containers of the lab in the inventory's directory.

    Queries only the local Docker daemon, not the hosts. Without a daemon, it is not a lab.
    """
    try:
        lab = status(inventory.directory)
    except KbpgError:
        return False
    there = {(host.name, host.address) for host in lab.hosts if host.state != "absent"}
    return all((host.name, str(host.address)) in there for host in inventory.hosts)


def power_control_commands(inventory: Inventory, name: str, *, lab: bool) -> tuple[list[str], list[str]]:
    """Return the commands that power host `name` off and on. Raises `UsageError` if the inventory has none."""
    if lab:
        return ["sh", "-c", _LAB_POWER_OFF_SCRIPT, PREFIX + name], ["docker", "start", PREFIX + name]
    drills = inventory.drills
    host = inventory.host(name)
    if not (drills.power_off and drills.power_on):
        raise UsageError(
            "this drill powers a host off, but the inventory has no power control commands",
            hint="set drills.power_off and drills.power_on to commands that run on the controller",
        )
    off, on = (
        [word.replace("{host}", name).replace("{address}", str(host.address)) for word in command]
        for command in (drills.power_off, drills.power_on)
    )
    return off, on


def power_off_hosts(context: Context, controller: Writer, *names: str) -> None:
    """Power these hosts off at the same time. Raises `HostError`, `UsageError`."""
    _run_power_commands(context, controller, names, 0)


def power_on_hosts(context: Context, controller: Writer, *names: str) -> None:
    """Power these hosts on at the same time; no effect on one that is on. Raises `HostError`, `UsageError`."""
    _run_power_commands(context, controller, names, 1)


def _run_power_commands(context: Context, controller: Writer, names: tuple[str, ...], which: int) -> None:
    lab = is_lab_inventory(context.inventory)
    argvs = [power_control_commands(context.inventory, name, lab=lab)[which] for name in names]
    parallel_map(lambda argv: controller.run(argv, timeout=POWER_TIMEOUT), argvs)
