"""Inject and undo faults on hosts: crash or freeze processes, fill a disk, cut the network or the power."""

from __future__ import annotations

import secrets

from kbpg.drills.observer import Ground
from kbpg.engine.context import Context
from kbpg.errors import KbpgError, NotConverged, UsageError
from kbpg.hosts.host import Writer
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.lab.docker import PREFIX
from kbpg.local import at_once, poll
from kbpg.operations.patroni_pause import CRASH, FREEZE
from kbpg.services.layout import OWNER, PATRONI, PATRONI_STOP, layout
from kbpg.services.patroni import ClusterFact

# --- Crashed and frozen processes ---


RECEIVING = 60
"""Seconds after which a paused WAL receiver resumes by itself."""
# Finds it by its process title; the brackets keep grep from matching itself
_RECEIVERS = "$(grep -sl '[w]alreceiver' /proc/[0-9]*/cmdline | cut -d / -f 3)"
_RECEIVE = f'pids={_RECEIVERS}; [ -z "$pids" ] || kill -CONT $pids'
_STOP_RECEIVING = f"""
kill -STOP {_RECEIVERS} || exit 1
setsid sh -c 'sleep "$1"; kill -CONT '"$(echo {_RECEIVERS})" kbpg-drill "$1" >/dev/null 2>&1 </dev/null &
"""
_POSTMASTER = 'kill -KILL "$(head -n 1 "$PGDATA/postmaster.pid")"'


def crash_postmaster(host: Writer) -> None:
    """Kill the postmaster on a db host. Raises `HostError`."""
    _inside(host, _POSTMASTER)


def crash_patroni(host: Writer) -> None:
    """Kill Patroni on a db host; its container exits with it. Raises `HostError`."""
    # The shell may die with the container before it can return an exit status
    host.run(["docker", "exec", PATRONI, "sh", "-c", CRASH], check=False)


def freeze_patroni(host: Writer) -> None:
    """Freeze Patroni on a db host with SIGSTOP. Raises `HostError`."""
    _inside(host, FREEZE)


def stop_receiving(host: Writer) -> None:
    """Pause a replica's WAL receiver, for at most `WAL_RECEIVER_MAX_PAUSE` seconds. Raises `HostError`."""
    host.run(["docker", "exec", PATRONI, "sh", "-c", _STOP_RECEIVING, "kbpg-drill", str(RECEIVING)])


def receive_again(host: Writer) -> None:
    """Resume a replica's WAL receiver; no effect if it is not paused. Raises `HostError`."""
    _inside(host, _RECEIVE)


def crash_container(host: Writer, name: str) -> None:
    """Kill a container's PID 1 from the host, so that Docker treats it as a crash. Raises `HostError`."""
    host.run(
        ["sh", "-c", 'kill -KILL "$(docker inspect --format "{{.State.Pid}}" "$1")"', "kbpg-drill", name]
    )


def _inside(host: Writer, script: str) -> None:
    host.run(["docker", "exec", PATRONI, "sh", "-c", script])


# --- Replication lag, as during a bulk load or an index build ---


BEHIND = 32 << 20
"""Bytes that every replica must lag behind the position that the primary has published through Raft."""
DEADLINE = 20.0
"""Seconds to wait for that lag; the primary publishes its position once per `loop_wait`."""
INTERVAL = 0.1

# One transaction of about 44 MB of WAL, which stays open until the server goes down
_WRITE = """\
create table kbpg_drill_load as select n, repeat('x', 100) as text from generate_series(1, 320000) as n;
select pg_sleep(120);
"""


def fall_behind(ground: Ground, target: str) -> None:
    """Write 40 MB in one transaction on the primary `target` while the WAL receivers are paused.

    From then on commits block, because no replica acknowledges them. Raises `KbpgError`.
    """
    for name in _replicas(ground, target):
        ground.links.ask(name, stop_receiving)
    ground.links.ask(target, lambda host: _write(ground, host))
    cluster = ClusterFact(ground.context.inventory.ports.patroni)
    for _ in poll(DEADLINE, INTERVAL):
        members = ground.site.look({target: (cluster,)}).known(cluster, target) or ()
        lags = {each.name: each.lag or 0 for each in members if each.name != target}
        if lags and min(lags.values()) >= BEHIND:
            ground.say(", ".join(f"{name} is {lag >> 20} MB behind" for name, lag in lags.items()))
            return
    raise NotConverged(
        f"timed out after {DEADLINE:g} s waiting for the replicas to lag; lag in bytes: {lags}"
    )


def go_on_receiving(ground: Ground, target: str) -> None:
    """Resume the WAL receivers of all nodes but `target`, which is down by now. Raises `HostError`."""
    for name in _replicas(ground, target):
        ground.links.ask(name, receive_again)


def _replicas(ground: Ground, target: str) -> list[str]:
    return [name for name in ground.context.db_names if name != target]


def _write(ground: Ground, host: Writer) -> None:
    """Start the transaction in the background, over the node's Unix socket."""
    port, user = ground.context.inventory.ports.postgresql, ground.context.credentials.superuser
    psql = ["psql", "-X", "-h", "/run/postgresql", "-p", str(port), "-U", user]
    psql += ["-d", DRILL_DATABASE, "-c", _WRITE]
    host.run(["docker", "exec", "--detach", "--user", OWNER, PATRONI, *psql])


# --- Full disk ---
# Lab only. The data directory is not modified: a copy on a small tmpfs is mounted over it. After the unmount the node
# catches up from where its original data ended, as after a restore. No data exists only on the tmpfs: the drill
# mounts and unmounts it while a primary and another replica have everything.


ROOM = 256
"""Free MiB on the small file system before it is filled."""
DISK_TIMEOUT = 300.0
"""Seconds to copy the data directory."""

_SMALL = r"""
set -e
data=$1 room=$2 patroni=$3 stop=$4
docker stop --time "$stop" "$patroni" >/dev/null
mkdir -p "$data.drill"
size=$(($(du -sm "$data" | cut -f1) + room))
mount -t tmpfs -o size="${size}m",mode=0700 tmpfs "$data.drill"
cp -a "$data/." "$data.drill/"
chown --reference="$data" "$data.drill"
chmod --reference="$data" "$data.drill"
mount --bind "$data.drill" "$data"
docker start "$patroni" >/dev/null
"""
# Writes until the disk is full: fallocate is not enough where blocks are allocated late
_FILL = 'dd if=/dev/zero of="$1/filler" bs=1M 2>/dev/null; true'
_ROOM = r"""
data=$1 patroni=$2
rm -f "$data/filler"
docker start "$patroni" >/dev/null
"""
_LARGE = r"""
set -e
data=$1 patroni=$2 stop=$3
mountpoint -q "$data" || { rmdir "$data.drill" 2>/dev/null || true; exit 0; }
docker stop --time "$stop" "$patroni" >/dev/null
umount "$data"
umount "$data.drill"
rmdir "$data.drill"
docker start "$patroni" >/dev/null
"""


def make_small(context: Context, host: Writer) -> None:
    """Restart a replica on a copy of its data on a small file system. Raises `HostError`."""
    words = (layout(context).data, str(ROOM), PATRONI, str(PATRONI_STOP))
    host.run(["sh", "-c", _SMALL, "kbpg-drill", *words], timeout=DISK_TIMEOUT)


def fill(context: Context, host: Writer) -> None:
    """Fill the small file system completely. Raises `HostError`."""
    host.run(["sh", "-c", _FILL, "kbpg-drill", layout(context).data], timeout=DISK_TIMEOUT)


def make_room(context: Context, host: Writer) -> None:
    """Delete the filler file; the node stays on the small file system. Raises `HostError`."""
    host.run(["sh", "-c", _ROOM, "kbpg-drill", layout(context).data, PATRONI])


def make_large(context: Context, host: Writer) -> None:
    """Restart a replica on its original data directory, from which it catches up. Raises `HostError`."""
    words = (layout(context).data, PATRONI, str(PATRONI_STOP))
    host.run(["sh", "-c", _LARGE, "kbpg-drill", *words], timeout=DISK_TIMEOUT)


# --- Network partition ---
# Packets are dropped silently, as with a cut cable. SSH stays open so that the drill can end the partition. If kbpg
# is killed, a timer on the host ends it.


CHAIN = "KBPG-DRILL"
"""Prefix of a drill's iptables chains, whose names are limited to 28 characters."""
LONGEST = 180
"""Seconds after which the host removes the rules by itself."""

_CUT = r"""
set -e
chain=$1 longest=$2; shift 2
iptables -w -N "$chain"
for port in $(sshd -T 2>/dev/null | awk '$1 == "port" { print $2 }' || true) 22; do
  iptables -w -A "$chain" -p tcp --dport "$port" -j RETURN
  iptables -w -A "$chain" -p tcp --sport "$port" -j RETURN
done
for peer; do
  iptables -w -A "$chain" -s "$peer" -j DROP
  iptables -w -A "$chain" -d "$peer" -j DROP
done
setsid sh -c '
  sleep "$1"
  for hook in INPUT OUTPUT; do iptables -w -D $hook -j "$0" 2>/dev/null; done
  iptables -w -F "$0" 2>/dev/null && iptables -w -X "$0"
' "$chain" "$longest" >/dev/null 2>&1 </dev/null &
iptables -w -I OUTPUT -j "$chain"
iptables -w -I INPUT -j "$chain"
"""
# Without ip6tables or IPv6 in the kernel, there is no IPv6 traffic to block
_CUT_PORTS = r"""
set -e
chain=$1 longest=$2 user=$3; shift 3
for program in iptables ip6tables; do
  if ! "$program" -w -N "$chain"; then [ "$program" = ip6tables ] && continue; exit 1; fi
  for port; do "$program" -w -A "$chain" -p tcp --dport "$port" -m owner --uid-owner "$user" -j DROP; done
  setsid sh -c '
    sleep "$2"
    "$0" -w -D OUTPUT -j "$1" 2>/dev/null
    "$0" -w -F "$1" 2>/dev/null && "$0" -w -X "$1"
  ' "$program" "$chain" "$longest" >/dev/null 2>&1 </dev/null &
  "$program" -w -I OUTPUT -j "$chain"
done
"""
_REJOIN = r"""
for program in iptables ip6tables; do
  "$program" -w -S 2>/dev/null | awk -v prefix="$1" '$1 == "-N" && index($2, prefix) == 1 { print $2 }' |
  while read -r chain; do
    for hook in INPUT OUTPUT; do
      while "$program" -w -D $hook -j "$chain" 2>/dev/null; do :; done
    done
    "$program" -w -F "$chain" && "$program" -w -X "$chain" || exit 1
  done || exit 1
done
"""


def cut(host: Writer, peers: list[str]) -> None:
    """Drop all packets from and to the addresses `peers`. Raises `HostError`."""
    chain = f"{CHAIN}-{secrets.token_hex(3)}"
    host.run(["sh", "-c", _CUT, "kbpg-drill", chain, str(LONGEST), *peers])


def cut_ports(host: Writer, ports: list[int], seconds: float) -> None:
    """Drop the packets that PostgreSQL and pgBackRest send to these TCP ports on any host. Raises `HostError`.

    `seconds` is the planned duration; the host removes the rules by itself `BLOCK_EXPIRY` seconds after that.
    """
    chain, user = f"{CHAIN}-{secrets.token_hex(3)}", OWNER.partition(":")[0]
    words = [chain, str(int(seconds) + LONGEST), user, *map(str, ports)]
    host.run(["sh", "-c", _CUT_PORTS, "kbpg-drill", *words])


def rejoin(host: Writer) -> None:
    """Remove all packet filter rules that drills have added. Raises `HostError`."""
    host.run(["sh", "-c", _REJOIN, "kbpg-drill", CHAIN])


# --- Power control, through Docker in a lab or through the commands in the inventory ---


POWER_TIMEOUT = 120.0
"""Seconds for the command that powers a host off or on."""
_SILENT_OFF = 'docker exec "$0" ip link set eth0 down; docker kill "$0"'
"""Takes the network down first: killed processes would close their connections, which a power cut does not."""


def of_a_lab(inventory: Inventory) -> bool:
    """Return whether all hosts are containers of the lab in the inventory's directory.

    Queries only the local Docker daemon, not the hosts. Without a daemon, it is not a lab.
    """
    from kbpg.lab.lab import status

    try:
        lab = status(inventory.directory)
    except KbpgError:
        return False
    there = {(host.name, host.address) for host in lab.hosts if host.state != "absent"}
    return all((host.name, str(host.address)) in there for host in inventory.hosts)


def commands(inventory: Inventory, name: str, *, lab: bool) -> tuple[list[str], list[str]]:
    """Return the commands that power host `name` off and on. Raises `UsageError` if the inventory has none."""
    if lab:
        return ["sh", "-c", _SILENT_OFF, PREFIX + name], ["docker", "start", PREFIX + name]
    drills, host = inventory.drills, inventory.host(name)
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


def off(context: Context, controller: Writer, *names: str) -> None:
    """Power these hosts off at the same time. Raises `HostError`, `UsageError`."""
    _each(context, controller, names, 0)


def on(context: Context, controller: Writer, *names: str) -> None:
    """Power these hosts on at the same time; no effect on one that is on. Raises `HostError`, `UsageError`."""
    _each(context, controller, names, 1)


def _each(context: Context, controller: Writer, names: tuple[str, ...], which: int) -> None:
    lab = of_a_lab(context.inventory)
    argvs = [commands(context.inventory, name, lab=lab)[which] for name in names]
    at_once(lambda argv: controller.run(argv, timeout=POWER_TIMEOUT), argvs)
