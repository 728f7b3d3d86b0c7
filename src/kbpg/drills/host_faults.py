"""What drills do to hosts: crash and freeze programs, fill a disk, cut the network and the power, and undo it."""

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

# --- Programs that crash or freeze: signals to them, inside their containers or from their host ---


RECEIVING = 60
"""Seconds after which a replica that was stopped from receiving goes on by itself."""
# PostgreSQL's processes say what they are; the brackets keep the search from finding itself
_RECEIVERS = "$(grep -sl '[w]alreceiver' /proc/[0-9]*/cmdline | cut -d / -f 3)"
_RECEIVE = f'pids={_RECEIVERS}; [ -z "$pids" ] || kill -CONT $pids'
_STOP_RECEIVING = f"""
kill -STOP {_RECEIVERS} || exit 1
setsid sh -c 'sleep "$1"; kill -CONT '"$(echo {_RECEIVERS})" kbpg-drill "$1" >/dev/null 2>&1 </dev/null &
"""
_POSTMASTER = 'kill -KILL "$(head -n 1 "$PGDATA/postmaster.pid")"'


def crash_postmaster(host: Writer) -> None:
    """Kill PostgreSQL's first process on a db host. Raises `HostError`."""
    _inside(host, _POSTMASTER)


def crash_patroni(host: Writer) -> None:
    """Kill Patroni on a db host; its container ends with it. Raises `HostError`."""
    # The shell may die with the container before it can say how it ended
    host.run(["docker", "exec", PATRONI, "sh", "-c", CRASH], check=False)


def freeze_patroni(host: Writer) -> None:
    """Stop Patroni on a db host, without ending it: it does nothing and answers nobody. Raises `HostError`."""
    _inside(host, FREEZE)


def stop_receiving(host: Writer) -> None:
    """Stop the process that receives WAL on a replica, for `RECEIVING` seconds at most. Raises `HostError`."""
    host.run(["docker", "exec", PATRONI, "sh", "-c", _STOP_RECEIVING, "kbpg-drill", str(RECEIVING)])


def receive_again(host: Writer) -> None:
    """Let a replica receive WAL again; one that does already goes on. Raises `HostError`."""
    _inside(host, _RECEIVE)


def crash_container(host: Writer, name: str) -> None:
    """Kill a container's first process from the host, so that Docker takes it for a crash. Raises `HostError`."""
    host.run(
        ["sh", "-c", 'kill -KILL "$(docker inspect --format "{{.State.Pid}}" "$1")"', "kbpg-drill", name]
    )


def _inside(host: Writer, script: str) -> None:
    host.run(["docker", "exec", PATRONI, "sh", "-c", script])


# --- Replicas that fall behind while the leader writes much, as in a bulk load or while an index is built ---


BEHIND = 32 << 20
"""Bytes that every replica lacks in the end, by what the leader has told the consensus."""
DEADLINE = 20.0
"""Seconds for that; the leader tells it once per `loop_wait`."""
INTERVAL = 0.1
"""Seconds between two looks."""

# One transaction, about 44 MB of WAL; it is open until its server is gone
_WRITE = """\
create table kbpg_drill_load as select n, repeat('x', 100) as text from generate_series(1, 320000) as n;
select pg_sleep(120);
"""


def fall_behind(ground: Ground, target: str) -> None:
    """Let one transaction write 40 MB on the leader, `target`, that no replica receives. Raises `KbpgError`.

    Commits wait from here on: no replica acknowledges them.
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
    raise NotConverged(f"the replicas are not behind after {DEADLINE:g} s: {lags}")


def go_on_receiving(ground: Ground, target: str) -> None:
    """Let the replicas receive again: nobody sends any more. Raises `HostError`."""
    for name in _replicas(ground, target):
        ground.links.ask(name, receive_again)


def _replicas(ground: Ground, target: str) -> list[str]:
    return [name for name in ground.context.db_names if name != target]


def _write(ground: Ground, host: Writer) -> None:
    """Start the transaction, over the node's socket, and leave it to itself."""
    port, user = ground.context.inventory.ports.postgresql, ground.context.credentials.superuser
    psql = ["psql", "-X", "-h", "/run/postgresql", "-p", str(port), "-U", user]
    psql += ["-d", DRILL_DATABASE, "-c", _WRITE]
    host.run(["docker", "exec", "--detach", "--user", OWNER, PATRONI, *psql])


# --- A disk that is full: a replica's data on a small file system in memory ---
# For a lab only. The data directory itself is not touched: a copy of it is mounted over it, and when that is taken
# away the node goes on from where its own data ended, as after a restore. Nothing is on it alone: the drill begins
# and ends it while a leader and another replica have everything.


ROOM = 256
"""MiB that are free on the small file system before it is filled."""
DISK_TIMEOUT = 300.0
"""Seconds to copy a drill's data."""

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
# One that cannot be written any more: fallocate is not enough where blocks are counted late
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
    """Let a replica run on a copy of its data on a small file system. Raises `HostError`."""
    words = (layout(context).data, str(ROOM), PATRONI, str(PATRONI_STOP))
    host.run(["sh", "-c", _SMALL, "kbpg-drill", *words], timeout=DISK_TIMEOUT)


def fill(context: Context, host: Writer) -> None:
    """Fill it to the last byte. Raises `HostError`."""
    host.run(["sh", "-c", _FILL, "kbpg-drill", layout(context).data], timeout=DISK_TIMEOUT)


def make_room(context: Context, host: Writer) -> None:
    """Give the space back; the node runs on the small file system still. Raises `HostError`."""
    host.run(["sh", "-c", _ROOM, "kbpg-drill", layout(context).data, PATRONI])


def make_large(context: Context, host: Writer) -> None:
    """Let the node run on its own data again; it is a replica, and what it lacks it gets. Raises `HostError`."""
    words = (layout(context).data, PATRONI, str(PATRONI_STOP))
    host.run(["sh", "-c", _LARGE, "kbpg-drill", *words], timeout=DISK_TIMEOUT)


# --- A host is cut off from all others of the cluster: their packets are dropped, in silence, as by a cut cable ---
# SSH stays, so that the drill can end it. Should kbpg be killed, a timer on the host ends it.


CHAIN = "KBPG-DRILL"
"""Chains of a drill begin with this; iptables takes 28 characters."""
LONGEST = 180
"""Seconds after which the host itself ends the cut."""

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
# Where there is no ip6tables, or the kernel has no IPv6, nothing goes that way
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
    """Drop what comes from and goes to `peers` (addresses). Raises `HostError`."""
    chain = f"{CHAIN}-{secrets.token_hex(3)}"
    host.run(["sh", "-c", _CUT, "kbpg-drill", chain, str(LONGEST), *peers])


def cut_ports(host: Writer, ports: list[int], seconds: float) -> None:
    """Drop what PostgreSQL and pgBackRest send to these TCP ports, wherever, for some `seconds`. Raises `HostError`.

    The host itself ends it `LONGEST` seconds later.
    """
    chain, user = f"{CHAIN}-{secrets.token_hex(3)}", OWNER.partition(":")[0]
    words = [chain, str(int(seconds) + LONGEST), user, *map(str, ports)]
    host.run(["sh", "-c", _CUT_PORTS, "kbpg-drill", *words])


def rejoin(host: Writer) -> None:
    """Take every cut of a drill back. Raises `HostError`."""
    host.run(["sh", "-c", _REJOIN, "kbpg-drill", CHAIN])


# --- A host loses its power, and gets it back: a lab host's container, or commands that the inventory names ---


POWER_TIMEOUT = 120.0
"""Seconds for the command that switches a host off or on."""
_SILENT_OFF = 'docker exec "$0" ip link set eth0 down; docker kill "$0"'
"""The network first: a host without power does not close its connections, and programs that are killed would."""


def of_a_lab(inventory: Inventory) -> bool:
    """Return whether these hosts are those of the lab beside the inventory: containers of this machine.

    The local Docker daemon is asked, no host. Without a daemon it is no lab.
    """
    from kbpg.lab.lab import status

    try:
        lab = status(inventory.directory)
    except KbpgError:
        return False
    there = {(host.name, host.address) for host in lab.hosts if host.state != "absent"}
    return all((host.name, str(host.address)) in there for host in inventory.hosts)


def commands(inventory: Inventory, name: str, *, lab: bool) -> tuple[list[str], list[str]]:
    """Return what switches host `name` off and on. Raises `UsageError` where the inventory does not say."""
    if lab:
        return ["sh", "-c", _SILENT_OFF, PREFIX + name], ["docker", "start", PREFIX + name]
    drills, host = inventory.drills, inventory.host(name)
    if not (drills.power_off and drills.power_on):
        raise UsageError(
            "this drill switches a host off, and the inventory does not say how",
            hint="name commands of the controller under drills: power_off, power_on",
        )
    off, on = (
        [word.replace("{host}", name).replace("{address}", str(host.address)) for word in command]
        for command in (drills.power_off, drills.power_on)
    )
    return off, on


def off(context: Context, controller: Writer, *names: str) -> None:
    """Cut the power of these hosts, all at once. Raises `HostError`, `UsageError`."""
    _each(context, controller, names, 0)


def on(context: Context, controller: Writer, *names: str) -> None:
    """Switch these hosts on, all at once; one that is on stays so. Raises `HostError`, `UsageError`."""
    _each(context, controller, names, 1)


def _each(context: Context, controller: Writer, names: tuple[str, ...], which: int) -> None:
    lab = of_a_lab(context.inventory)
    argvs = [commands(context.inventory, name, lab=lab)[which] for name in names]
    at_once(lambda argv: controller.run(argv, timeout=POWER_TIMEOUT), argvs)
