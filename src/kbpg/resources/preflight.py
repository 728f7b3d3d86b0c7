"""What a host must be before kbpg changes anything on it."""

from __future__ import annotations

import re
import shlex
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, Knowledge, NotKnown, ShellFact
from kbpg.engine.model import Change, Resource, Site, Want
from kbpg.errors import PreflightFailed
from kbpg.hosts.host import Output
from kbpg.inventory.document import human_size
from kbpg.inventory.model import Host, Inventory, Role
from kbpg.inventory.types import EVERYWHERE
from kbpg.resources.adoption import Proof, covers, sources
from kbpg.resources.files import DirectoryFact
from kbpg.resources.firewall import RulesFact, guarded
from kbpg.resources.firewall import wanted as wanted_rules
from kbpg.resources.identity import adopting, fixed_ports
from kbpg.services.connectivity import ConnectivityFact, FirewallNameFact, blocked
from kbpg.services.data_directory import (
    DataFact,
    Ownership,
    judge,
    odd_one_out,
    read_record,
    record_path,
    ways_to_look,
)
from kbpg.services.docker import (
    BACKUP_CONTAINER,
    DB_EXPORTERS,
    LABEL_SPEC,
    PROMETHEUS_CONTAINERS,
    PROXY_EXPORTERS,
    ContainersFact,
)
from kbpg.services.files import FileFact
from kbpg.services.layout import DATA_INSIDE, OWNER, PATRONI, Layout
from kbpg.services.machine import (
    ARCHITECTURES,
    ClockFact,
    DiskFact,
    HardwareFact,
    Offset,
    SystemFact,
    version,
)
from kbpg.services.patroni import NodeFact
from kbpg.services.volumes import MissingVolumesFact

# --- Who listens on the ports that kbpg's programs need ---


ANY = frozenset({"0.0.0.0", "*", "::"})  # noqa: S104 (recognised, not bound)
"""Addresses of listeners that take every address. `ss` writes `*` for IPv6 and IPv4 in one, `[::]` for IPv6 alone."""

_CONTAINER = re.compile(r"[0-9a-f]{64}")
_USER = re.compile(r'\("((?:[^"\\]|\\.)*)",pid=(\d+)')


@dataclass(frozen=True)
class Needed:
    """A port that `container` will listen on, at each of `addresses`; `what` names it for a message."""

    port: int
    what: str
    container: str
    addresses: tuple[str, ...]


@dataclass(frozen=True)
class ListeningSocket:
    """One listening socket; `pid` 0 and no `process` where the kernel does not tell, or who held it is gone;
    `containers` are the ids in the control groups of all who hold it, without the host's own."""

    address: str
    port: int
    process: str = ""
    pid: int = 0
    containers: tuple[str, ...] = ()


@dataclass(frozen=True)
class PortsInUse:
    """The listeners on the ports asked for, and the host's own IPv4 addresses (empty: not known)."""

    listeners: tuple[ListeningSocket, ...] = ()
    addresses: frozenset[str] = field(default_factory=frozenset)


@dataclass(frozen=True)
class PortsFact(ShellFact[PortsInUse]):
    """The listeners on `ports`, by `ss`, or without it by /proc, which does not name the process."""

    ports: tuple[int, ...]

    @property
    def script(self) -> str:
        """Return the fragment."""
        wanted = " or ".join(f"sport = :{port}" for port in self.ports)
        return (
            "if command -v ss >/dev/null; then "
            f'found=$(ss -Hltnp "( {wanted} )") || exit; printf "%s\\n" "$found"; '
            'for pid in $(printf %s "$found" | grep -o "pid=[0-9]*" | sort -u); do pid=${pid#pid=}; '
            'while read -r line; do echo "cgroup $pid $line"; done 2>/dev/null </proc/$pid/cgroup; done; '
            # Where the host is a container itself, that one is not the listener's
            '[ "$found" ] && while read -r line; do echo "cgroup 0 $line"; done </proc/self/cgroup; '
            "else for f in tcp tcp6; do while read -r _ at _ state _; do "
            '[ "$state" = 0A ] && echo "proc $at"; done 2>/dev/null </proc/net/$f; done; fi; '
            'ip -o -4 addr show 2>/dev/null | while read -r _ _ _ at _; do echo "address ${at%/*}"; done; true'
        )

    def parse(self, output: Output) -> PortsInUse:
        """Read the answer."""
        if not output.ok:
            raise NotKnown(f"`ss` fails: {output.stderr.strip() or output.status}")
        lines = [line.split() for line in output.stdout.splitlines() if line.strip()]
        groups: dict[int, list[str]] = {}
        for words in lines:
            if words[0] == "cgroup" and len(words) > 2:
                groups.setdefault(int(words[1]), []).extend(_CONTAINER.findall(" ".join(words[2:])))
        own = set(groups.get(0, ()))
        groups = {pid: [each for each in ids if each not in own] for pid, ids in groups.items()}
        found = [each for words in lines for each in _listeners(words, groups)]
        addresses = frozenset(words[1] for words in lines if words[0] == "address")
        return PortsInUse(tuple(each for each in found if each.port in self.ports), addresses)


def _listeners(words: Sequence[str], groups: Mapping[int, Sequence[str]]) -> Iterable[ListeningSocket]:
    if words[0] == "proc":
        yield _from_proc(words[1])
    elif words[0] == "LISTEN":
        host, _, port = words[3].rpartition(":")
        # `%lo` names the device that a socket is bound to
        address = host.split("%")[0]
        users = [(process, int(pid)) for process, pid in _USER.findall(" ".join(words[5:]))]
        # A child shares its parent's socket for a moment after a fork, and may be gone when its groups are read
        there = [user for user in users if user[1] in groups or not groups]
        process, pid = there[0] if there else ("", 0)
        containers = tuple(dict.fromkeys(each for _, holder in there for each in groups.get(holder, ())))
        yield ListeningSocket(address, int(port), process, pid, containers)


def _from_proc(text: str) -> ListeningSocket:
    """Read `0100007F:1538`: 32-bit words, each in the machine's (little-endian) byte order, and the port."""
    host, port = text.split(":")
    raw = b"".join(bytes.fromhex(host[i : i + 8])[::-1] for i in range(0, len(host), 8))
    if len(raw) == 4 or raw.startswith(b"\0" * 10 + b"\xff\xff"):
        address = ".".join(map(str, raw[-4:]))
    else:
        address = "::" if not any(raw) else "IPv6"
    return ListeningSocket(address, int(port, 16))


def collisions(
    needed: Sequence[Needed], ports: PortsInUse, containers: Mapping[str, Mapping[str, Any]]
) -> list[str]:
    """Return one line for each port that somebody else holds.

    `containers`: kbpg's own, by name, as `docker inspect` shows them; theirs are the only ones that may listen.
    """
    lines = []
    for need in needed:
        ours = containers.get(need.container)
        for each in ports.listeners:
            if each.port == need.port and _collides(each, need) and not _is(each, ours):
                lines.append(f"{need.port} ({need.what}) is held on {each.address} by {_holder(each)}")
    return list(dict.fromkeys(lines))


def _collides(listener: ListeningSocket, need: Needed) -> bool:
    if listener.address in ANY or listener.address in need.addresses:
        return True
    return (
        EVERYWHERE in need.addresses and listener.address.count(".") == 3
    )  # which no IPv6 address has alone


def _is(listener: ListeningSocket, container: Mapping[str, Any] | None) -> bool:
    if container is None:
        return False
    if not listener.pid:
        # Who it is cannot be known: our container, if it runs.
        return bool(container.get("State", {}).get("Status") == "running")
    return str(container["Id"]) in listener.containers


def _holder(listener: ListeningSocket) -> str:
    if not listener.pid:
        return "a process that cannot be named"
    inside = f" in container {listener.containers[-1][:12]}" if listener.containers else ""
    return f"{listener.process} (pid {listener.pid}){inside}"


# --- What a check judges, and what it finds ---


T = TypeVar("T")


@dataclass(frozen=True)
class PreflightProblem:
    """What is wrong, what was wanted, and what a person can do about it; `detail` are lines of their own."""

    text: str
    hint: str
    detail: tuple[str, ...] = ()


@dataclass(frozen=True)
class Needs:
    """What a role asks of its host: ports, open files per program, directories that need room, others to mount."""

    containers: ContainersFact
    ports: tuple[Needed, ...]
    open_files: Mapping[str, int]
    directories: tuple[str, ...]
    mounts: tuple[str, ...] = ()

    @property
    def paths(self) -> tuple[str, ...]:
        """Return all directories that may be on a volume."""
        return (*self.directories, *self.mounts)

    @property
    def containers_facts(self) -> tuple[ContainersFact, ...]:
        """Return the questions for all containers of kbpg's that may hold the ports."""
        holders = {need.container for need in self.ports}
        others = (BACKUP_CONTAINER, DB_EXPORTERS, PROXY_EXPORTERS, PROMETHEUS_CONTAINERS)
        return (self.containers, *(fact for fact in others if holders.issuperset(fact.names)))


@dataclass(frozen=True)
class PreflightSubject:
    """A host, what it is needed for, and what is known; `context` is there where the check is of a whole cluster."""

    inventory: Inventory
    host: Host
    needs: Needs
    facts: Facts
    context: Context | None = None

    def see(self, fact: Fact[T]) -> T:
        """Return the host's answer; raises `NotKnown`."""
        return self.facts.get(fact, self.host.name)

    def all(self, fact: Fact[T], *, db: bool = False) -> dict[str, T]:
        """Return the answers of all (db) hosts that gave one, by name."""
        hosts = self.inventory.db if db else self.inventory.hosts
        found = {host.name: self.facts.known(fact, host.name) for host in hosts}
        return {name: answer for name, answer in found.items() if answer is not None}


# --- The preflight's checks of PostgreSQL data: whose it is, and that all db hosts hold the same cluster ---


ADOPT = "kbpg apply-all --adopt"
"""The command that says yes to taking over a cluster that kbpg did not start."""


def data_fact(inventory: Inventory) -> DataFact:
    """Return the question for a db host's PostgreSQL data."""
    return DataFact(Layout(inventory.cluster.base_dir).data)


def record_fact(inventory: Inventory) -> FileFact:
    """Return the question for a db host's record of whose it is."""
    return FileFact(record_path(inventory.cluster.base_dir))


def born(subject: PreflightSubject) -> bool:
    """Return whether this host belongs to a cluster that is born: its record has a system identifier.

    A proxy has no record, so that of any db host counts for it; a db host that is new still has to be installed.
    """
    records = subject.all(record_fact(subject.inventory), db=True)
    if subject.host.role == "db":
        records = {name: record for name, record in records.items() if name == subject.host.name}
    return any(record and Ownership.of(record.text).system_identifier for record in records.values())


def data(subject: PreflightSubject) -> PreflightProblem | None:
    """What lies in the data directory is this cluster's, or nothing."""
    inventory = subject.inventory
    seen, found = subject.see(data_fact(inventory)), subject.see(record_fact(inventory))
    record = Ownership.of(found.text if found else None)
    why = judge(seen, record, inventory.cluster.name, inventory.versions.postgresql)
    if why is None:
        half = half_adopted(subject) and subject.context is not None and not subject.context.adopting
        return (
            PreflightProblem("its cluster is only taken over in part", f"{ADOPT} finishes it")
            if half
            else None
        )
    looks = ways_to_look(seen, inventory.images.pgvector)
    detail = (
        ("look at it on the host, nothing is changed by:", *(f"  {line}" for line in looks)) if looks else ()
    )
    leave = "kbpg does not touch it: move it away, or choose another cluster.base_dir"
    proof = Proof(subject.context, subject.facts) if subject.context and unrecorded(subject) else None
    if proof is None or not (proof.led or proof.context.adopting):
        return PreflightProblem(why, leave, detail)
    if doubts := proof.doubts(subject.host.name):
        mend = f"{leave}; or mend what keeps it from being adopted (docs/adopting.md)"
        return PreflightProblem(why, mend, ("it is not adopted:", *(f"  {line}" for line in doubts), *detail))
    if proof.context.adopting:
        return None
    return PreflightProblem(
        why, f"its cluster runs: {ADOPT} takes it over, one node at a time (docs/adopting.md)"
    )


def half_adopted(subject: PreflightSubject) -> bool:
    """Return whether this host's record says that its cluster is being taken over."""
    found = subject.facts.known(record_fact(subject.inventory), subject.host.name)
    return adopting(read_record(found.text if found else None))


def unrecorded(subject: PreflightSubject) -> bool:
    """Return whether there is data here with which nothing is wrong but that no record explains it."""
    inventory = subject.inventory
    seen, found = subject.see(data_fact(inventory)), subject.see(record_fact(inventory))
    if not seen.present or Ownership.of(found.text if found else None).cluster:
        return False
    ours = Ownership(inventory.cluster.name, "")
    return judge(seen, ours, inventory.cluster.name, inventory.versions.postgresql) is None


def identity(subject: PreflightSubject) -> PreflightProblem | None:
    """All db hosts hold the same cluster, by its system identifier."""
    inventory = subject.inventory
    states = subject.all(data_fact(inventory), db=True)
    records = subject.all(record_fact(inventory), db=True)
    identifiers = {}
    for host in inventory.db:
        state, record = states.get(host.name), records.get(host.name)
        found = {
            state.system_identifier if state else "",
            Ownership.of(record.text).system_identifier if record else "",
        }
        identifiers[host.name] = frozenset(found - {""})
    why = odd_one_out(subject.host.name, identifiers)
    if why is None:
        return None
    return PreflightProblem(
        f"{why}: wanted one cluster's data everywhere",
        f"find out which is right; kbpg does not touch {data_fact(inventory).mount}",
    )


# --- The preflight's checks of a cluster that is born: enough of its data is there, what is fixed is as it was ---


def node_fact(inventory: Inventory) -> NodeFact:
    """Return the question whether a db host leads."""
    return NodeFact(inventory.ports.patroni)


def survivors(subject: PreflightSubject) -> PreflightProblem | None:
    """A cluster that is recorded is led, or a majority of the db hosts that tell hold its data.

    Empty hosts that are a majority have a quorum without those that hold the data. Where a node leads they only
    clone; hosts that do not tell are not held against the others.
    """
    inventory = subject.inventory
    records = subject.all(record_fact(inventory), db=True).values()
    recorded = {Ownership.of(record.text).system_identifier for record in records if record} - {""}
    nodes = subject.all(node_fact(inventory), db=True).values()
    if not recorded or any(node.leads and node.system_identifier in recorded for node in nodes):
        return None
    states = subject.all(data_fact(inventory), db=True)
    without = [name for name, state in states.items() if state.system_identifier not in recorded]
    holding = [name for name in states if name not in without]
    if 2 * len(without) < len(inventory.db):
        return None
    options = " ".join(f"--without {name}" for name in without)
    path = record_path(inventory.cluster.base_dir)
    return PreflightProblem(
        f"no node leads, and of the cluster that is recorded (system identifier {'/'.join(sorted(recorded))}) "
        f"{', '.join(without)} {'holds' if len(without) == 1 else 'hold'} no data: "
        "wanted it on a majority of the db hosts",
        f"bring the hosts with its data back, or `kbpg raft rebuild {options}` and then kbpg again: they clone"
        if holding
        else f"bring the hosts with its data back; to begin a new, empty cluster remove {path} on every db host",
    )


def fixed(subject: PreflightSubject) -> PreflightProblem | None:
    """What a running cluster cannot change is as it was when the cluster was born."""
    inventory = subject.inventory
    found = subject.facts.known(record_fact(inventory), subject.host.name)
    differing = _ports(inventory, read_record(found.text if found else None))
    containers = subject.facts.known(subject.needs.containers, subject.host.name) or {}
    mount = data_fact(inventory).mount
    if PATRONI in containers and (source := _source(containers[PATRONI], mount)) != mount:
        base = source.removesuffix(Layout("").data) or "unknown"
        differing.insert(0, f"cluster.base_dir: recorded {base}, wanted {inventory.cluster.base_dir}")
    if not differing:
        return None
    verb = "is" if len(differing) == 1 else "are"
    return PreflightProblem(
        f"{'; '.join(differing)}: {verb} fixed once the cluster is born",
        "put the recorded value back into the inventory",
    )


def _source(container: Mapping[str, Any], mount: str) -> str:
    """Return the host's directory that the container mounts for data, "" without one.

    One that was started by hand may mount it elsewhere, or what it is in.
    """
    if LABEL_SPEC not in ((container.get("Config") or {}).get("Labels") or {}) and any(
        covers(source, mount) for source in sources(container)
    ):
        return mount
    binds = (container.get("HostConfig") or {}).get("Binds") or []
    mounts = [bind.split(":") for bind in binds]
    return next((parts[0] for parts in mounts if parts[1:2] == [DATA_INSIDE]), "")


def _ports(inventory: Inventory, record: Mapping[str, Any]) -> list[str]:
    """Return the ports that are not as recorded; a record of an older kbpg has none, and says nothing."""
    recorded = record.get("ports")
    if not isinstance(recorded, dict):
        return []
    return [
        f"ports.{name}: recorded {recorded[name]}, wanted {port}"
        for name, port in fixed_ports(inventory).items()
        if name in recorded and recorded[name] != port
    ]


# --- How far apart the hosts' clocks are: Raft's leases, and so who may lead, depend on each node's wall clock ---


def skew(here: str, offsets: Mapping[str, Offset], limit: float) -> float | None:
    """Return by how many seconds `here` is away from the hosts' median, where that is a problem, else None.

    It is one when another host's clock differs by more than `limit` beyond what both readings may be wrong, and
    is not itself farther from the median.
    """
    mine = offsets[here]
    median = statistics.median(each.seconds for each in offsets.values())
    away = mine.seconds - median
    for other in offsets.values():
        certain = abs(mine.seconds - other.seconds) - mine.uncertainty - other.uncertainty
        if certain > limit and abs(away) >= abs(other.seconds - median) - 1e-9:
            return away
    return None


# --- Whether a host can have the firewall's rules ---


def firewall(subject: PreflightSubject) -> PreflightProblem | None:
    """The kernel's rules can be set, or `nft` may be installed (`prepare.firewall: managed`)."""
    if subject.inventory.prepare.firewall != "managed":
        return None
    seen, rules = subject.see(SystemFact()), subject.see(RulesFact())
    if rules.error:
        return PreflightProblem(rules.error, "on the host: `nft list tables`; or set prepare.firewall: off")
    if rules.nft or seen.debian:
        return None
    return PreflightProblem(
        f"no nft, and kbpg cannot install it on {seen.name}: wanted nftables",
        "install nftables on the host, or set prepare.firewall: off",
    )


# --- The checks of the preflight, each a pure function of what was read; `CHECKS` lists them all ---


OLDEST_DOCKER = (20, 10)
"""The oldest Docker that kbpg was tried with."""
MINIMUM_MEMORY = 448 << 20
"""Bytes of a machine sold with 512 MB, after its kernel took its part."""
MEMORY_TOLERANCE = 1 / 16
"""What kernel and firmware take of a machine's memory: `postgresql.memory: 8GB` is fine on one sold with 8 GB."""
MINIMUM_INODES = 20_000
"""An installation makes about 2,000 files; a database makes one per table and index, and more per GB."""


IN_MEMORY = frozenset({"tmpfs", "ramfs"})
"""File systems that are empty after a reboot."""
RUNNING_DISK = 256 << 20
"""Bytes that must be free once the cluster is born: minimum_disk is for an installation, and a disk that its data
has filled since must not keep kbpg from mending the cluster."""


def ports_fact(needs: Needs) -> PortsFact:
    """Return the question for the listeners on the ports that a host needs."""
    return PortsFact(tuple(sorted({need.port for need in needs.ports})))


def system(subject: PreflightSubject) -> PreflightProblem | None:
    """Packages can be installed on Debian and Ubuntu; elsewhere Docker has to be there."""
    seen = subject.see(SystemFact())
    if seen.debian or seen.docker != "missing":
        return None
    return PreflightProblem(
        f"{seen.name}, without Docker: wanted Debian or Ubuntu, or Docker installed",
        "install Docker on the host by its own means, then run kbpg again",
    )


def architecture(subject: PreflightSubject) -> PreflightProblem | None:
    """The images are built once, for one architecture."""
    mine = subject.see(SystemFact()).machine
    first = subject.all(SystemFact()).get(subject.inventory.first_db.name)
    if mine not in ARCHITECTURES:
        return PreflightProblem(f"{mine}: wanted {' or '.join(ARCHITECTURES)}", "use another host")
    if first and first.machine in ARCHITECTURES and first.machine != mine:
        return PreflightProblem(
            f"{mine}, but {subject.inventory.first_db.name} is {first.machine}: wanted one architecture everywhere",
            "images are built once for all hosts, and data files cannot move between architectures",
        )
    return None


UNFIT = {
    "podman": (
        "`docker` is Podman's: wanted Docker, whose daemon starts containers again after a crash and a reboot",
        "on the host: `apt-get remove podman-docker`, then kbpg again, which installs Docker beside Podman",
    ),
    "snap": (
        "Docker comes from Snap, which lets it mount directories below /home only: wanted the distribution's or "
        "Docker's own package",
        "on the host: `snap remove docker`, with which its containers go, then kbpg again, which installs docker.io",
    ),
    "rootless": (
        "Docker runs without root (rootless), in a network of its own: wanted one for the whole machine",
        "on the host, as the user who runs it: `dockerd-rootless-setuptool.sh uninstall`; then as root "
        "`systemctl enable --now docker`",
    ),
}
"""What answers to `docker` and cannot do what kbpg needs: what is said of it, and what to do."""


def docker(subject: PreflightSubject) -> PreflightProblem | None:
    """Docker answers, is recent enough and has the whole machine, or may be installed."""
    seen = subject.see(SystemFact())
    if seen.daemon.kind in UNFIT:
        return PreflightProblem(*UNFIT[seen.daemon.kind])
    if seen.docker == "missing":
        if subject.inventory.prepare.install_docker or not seen.debian:
            return None  # step 01 installs it, or `system` says so
        return PreflightProblem(
            "not installed: wanted Docker, and prepare.install_docker is false",
            "set prepare.install_docker: true, or run `apt-get install docker.io` on the host",
        )
    if seen.docker == "silent":
        return PreflightProblem(
            f"installed, but does not answer: {seen.docker_error or 'no version'}",
            "on the host: `systemctl status docker`, then `journalctl -u docker -n 50`",
        )
    if version(seen.docker) < OLDEST_DOCKER:
        return PreflightProblem(f"version {seen.docker}: wanted 20.10 or newer", "upgrade Docker on the host")
    return None


def time_service(subject: PreflightSubject) -> PreflightProblem | None:
    """Something keeps the clock right, or may be installed (`prepare.clock: managed`)."""
    seen = subject.see(SystemFact())
    if subject.inventory.prepare.clock != "managed" or seen.time_service or seen.debian:
        return None
    return PreflightProblem(
        f"none runs, and kbpg cannot install one on {seen.name}: wanted chrony, ntpd or systemd-timesyncd",
        "install and start chrony on the host, or set prepare.clock: report",
    )


def clock(subject: PreflightSubject) -> PreflightProblem | None:
    """The hosts' clocks agree."""
    subject.see(ClockFact())
    limit = subject.inventory.prepare.max_clock_skew
    away = skew(subject.host.name, subject.all(ClockFact()), limit)
    if away is None:
        return None
    return PreflightProblem(
        f"{abs(away):.3f} s {'ahead of' if away > 0 else 'behind'} the other hosts: wanted at most {limit:g} s",
        "on the host: `chronyc tracking`, `chronyc makestep`; Raft's leases depend on the clock",
    )


def memory(subject: PreflightSubject) -> PreflightProblem | None:
    """There is enough memory, and what the inventory promises PostgreSQL is there."""
    have = subject.see(HardwareFact()).memory
    if have < MINIMUM_MEMORY:
        return PreflightProblem(
            f"{rounded(have)}: wanted at least 512 MB", "use a larger host, or lift its cgroup limit"
        )
    wanted = subject.inventory.postgresql.memory or 0
    if subject.host.role == "db" and have < wanted * (1 - MEMORY_TOLERANCE):
        return PreflightProblem(
            f"{rounded(have)}: wanted {rounded(wanted)}, as postgresql.memory says",
            "lower postgresql.memory, or leave it out: then the host's memory decides",
        )
    return None


def disk(subject: PreflightSubject) -> PreflightProblem | None:
    """There is room, on something that lasts."""
    return next((p for path in subject.needs.directories if (p := _disk(subject, path))), None)


def _disk(subject: PreflightSubject, path: str) -> PreflightProblem | None:
    seen, wanted = subject.see(DiskFact(path)), subject.inventory.prepare.minimum_disk
    ways = "free some, or lower prepare.minimum_disk"
    if born(subject) and wanted > RUNNING_DISK:
        wanted, ways = RUNNING_DISK, "free some, or use a larger disk"
    if seen.broken:
        return PreflightProblem(
            f"{seen.broken} is no directory, nor a link to one: wanted a directory for {path}",
            f"on the host: `ls -la {seen.broken}`, then mount or remove what is wrong",
        )
    if seen.read_only:
        return PreflightProblem(
            f"{seen.at} is mounted read-only",
            "on the host: `dmesg | tail` may say why; then mount it writable",
        )
    if seen.free < wanted:
        return PreflightProblem(
            f"{rounded(seen.free)} free at {seen.at}: wanted {rounded(wanted)}",
            f"on the host: `df -h {seen.at}`; {ways}",
        )
    if seen.inodes is not None and seen.inodes < MINIMUM_INODES:
        return PreflightProblem(
            f"{seen.inodes} inodes free at {seen.at}: wanted {MINIMUM_INODES}",
            f"on the host: `df -i {seen.at}`; remove small files, or use a larger file system",
        )
    if (
        seen.kind in IN_MEMORY
        and subject.host.role == "db"
        and not subject.see(data_fact(subject.inventory)).present
    ):
        return PreflightProblem(
            f"{seen.at} is a {seen.kind}: wanted a file system that is still there after a reboot",
            "mount a disk there, or choose another cluster.base_dir",
        )
    return None


def mounts(subject: PreflightSubject) -> PreflightProblem | None:
    """The directories to mount are there: Docker would make what is missing, for root, on the host's own disk."""
    lost = [path for path in subject.needs.mounts if subject.see(DirectoryFact(path)) is None]
    if not lost:
        return None
    first = shlex.quote(lost[0])
    return PreflightProblem(
        f"{', '.join(lost)} is not there: wanted it, for postgresql.mounts or backup",
        f"mount it, or make it: install -d -m 0700 {first} && chown {OWNER} {first}",
    )


def volumes(subject: PreflightSubject) -> PreflightProblem | None:
    """Every volume that /etc/fstab lists for the cluster's directories is mounted."""
    for path, point in subject.see(MissingVolumesFact(subject.needs.paths)).items():
        return PreflightProblem(
            f"{point} is in /etc/fstab but not mounted, so {path} would be on the wrong disk",
            f"on the host: `mount {shlex.quote(point)}`, then restart the containers that were started without it",
        )
    return None


def blocked_ports(subject: PreflightSubject) -> PreflightProblem | None:
    """The other hosts reach the ports that they need on this one."""
    inventory, host = subject.inventory, subject.host
    rules = subject.facts.known(RulesFact(), host.name)
    expected = wanted_rules(guarded(inventory, host)) if inventory.prepare.firewall == "managed" else None
    if rules and rules.lines not in (None, expected):
        return None  # step 01 is about to replace kbpg's own rules, which may lack a new host
    found = list(blocked(inventory, subject.facts, host))
    if not found:
        return None
    name = subject.facts.known(FirewallNameFact(), host.name) or ""
    commands = [rule for each in found for rule in each.rules(name)]
    commands += ["firewall-cmd --reload"] if name == "firewalld" else []
    cause = (
        f"{name} is active" if name else "check its iptables or nftables rules and the provider's firewall"
    )
    return PreflightProblem(
        f"other hosts cannot connect to {host.address}; {cause}",
        f"on {host.name}: {' && '.join(commands)}",
        tuple(map(str, found)),
    )


def connectivity(subject: PreflightSubject) -> PreflightProblem | None:
    """No port is blocked when a host is installed. Later that must not prevent repairs, so `plan` only warns."""
    for host in subject.inventory.db:
        with suppress(NotKnown):
            if subject.facts.get(record_fact(subject.inventory), host.name) is None:
                return blocked_ports(subject)
    return None


def address(subject: PreflightSubject) -> PreflightProblem | None:
    """The programs can bind the address that the inventory gives the host."""
    own, wanted = subject.see(ports_fact(subject.needs)).addresses, subject.host.address
    if not own or wanted in own:
        return None
    listed = ", ".join(sorted(own - {"127.0.0.1"})) or "only 127.0.0.1"
    return PreflightProblem(
        f"{wanted} is not on any interface: wanted one of the host's own addresses ({listed})",
        f"correct the address of {subject.host.name} in the inventory; an address that only SSH uses is ssh.host",
    )


def ports(subject: PreflightSubject) -> PreflightProblem | None:
    """The ports are free, or kbpg's own containers hold them."""
    containers: dict[str, Mapping[str, Any]] = {}
    for fact in subject.needs.containers_facts:
        containers |= subject.facts.known(fact, subject.host.name) or {}
    taken = collisions(subject.needs.ports, subject.see(ports_fact(subject.needs)), containers)
    if not taken:
        return None
    return PreflightProblem(
        f"{taken[0]}: wanted it free" if len(taken) == 1 else f"{len(taken)} are taken: wanted them free",
        "stop that program on the host, or choose another port under `ports:`",
        tuple(taken if len(taken) > 1 else ()),
    )


def open_files(subject: PreflightSubject) -> PreflightProblem | None:
    """A container may open as many files as its program needs; HAProxy restarts for ever with fewer."""
    limit = subject.see(SystemFact()).open_files
    short = {name: need for name, need in subject.needs.open_files.items() if need > limit}
    if not short:
        return None
    wanted = ", ".join(f"{need} for {name}" for name, need in short.items())
    return PreflightProblem(
        f"a container gets {limit} at most: wanted {wanted}",
        "raise fs.nr_open, or LimitNOFILE of containerd.service and docker.service, or lower the connections in the "
        "inventory",
    )


def rounded(size: int) -> str:
    """Return bytes as people say them: exact where the inventory would spell it so, else to one decimal."""
    exact = human_size(size)
    if size and not exact.isdigit() and len(exact) <= 6:
        return exact
    for unit, power in (("TB", 40), ("GB", 30), ("MB", 20)):
        if size >= 1 << power:
            return f"{size / (1 << power):.1f} {unit}"
    return f"{size} bytes"


@dataclass(frozen=True)
class PreflightCheck:
    """A named check, and the roles it applies to."""

    name: str
    roles: tuple[Role, ...]
    judge: Callable[[PreflightSubject], PreflightProblem | None]


_ALL: tuple[Role, ...] = ("db", "proxy")

CHECKS = (
    PreflightCheck("system", _ALL, system),
    PreflightCheck("architecture", _ALL, architecture),
    PreflightCheck("docker", _ALL, docker),
    PreflightCheck("time service", _ALL, time_service),
    PreflightCheck("firewall", _ALL, firewall),
    PreflightCheck("clock", _ALL, clock),
    PreflightCheck("memory", _ALL, memory),
    PreflightCheck("volumes", _ALL, volumes),
    PreflightCheck("disk", _ALL, disk),
    PreflightCheck("mounts", ("db",), mounts),
    PreflightCheck("address", _ALL, address),
    PreflightCheck("ports", _ALL, ports),
    PreflightCheck("connectivity", _ALL, connectivity),
    PreflightCheck("open files", ("proxy",), open_files),
    PreflightCheck("data", ("db",), data),
    PreflightCheck("identity", ("db",), identity),
    PreflightCheck("survivors", ("db",), survivors),
    PreflightCheck("fixed settings", ("db",), fixed),
)


# --- The preflight of one host: all checks at once, and nothing is ever changed by it ---


OK = "ok"


class Preflight(Resource):
    """The host meets every check of its role; a difference is a list of problems."""

    id = "preflight"

    def __init__(self, context: Context, host: Host, needs: Needs) -> None:
        self._context, self._host, self._needs = context, host, needs
        self._checks = [check for check in CHECKS if host.role in check.roles]

    def _subject(self, facts: Facts) -> PreflightSubject:
        return PreflightSubject(self._context.inventory, self._host, self._needs, facts, self._context)

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Ask this host for itself, and the others for what has to agree."""
        inventory = context.inventory
        own: list[Fact[object]] = [HardwareFact(), *self._needs.containers_facts, ports_fact(self._needs)]
        own += [DiskFact(path) for path in self._needs.directories]
        own += [DirectoryFact(path) for path in self._needs.mounts]
        own += [RulesFact(), FirewallNameFact(), MissingVolumesFact(self._needs.paths)]
        yield from ((place, fact) for fact in own)
        for host in inventory.hosts:
            yield host.name, SystemFact()
            yield host.name, ConnectivityFact.of(inventory, host)
            yield host.name, ClockFact(inventory.prepare.max_clock_skew)
        for host in inventory.db:
            yield host.name, record_fact(inventory)
            if self._host.role == "db":
                yield host.name, data_fact(inventory)
                yield host.name, node_fact(inventory)
                if context.adopting:
                    yield from (
                        (host.name, fact) for fact in Proof(context, Facts(Knowledge(), "")).questions()
                    )

    def want(self, facts: Facts) -> Want:
        """Return every check as ok."""
        return {check.name: OK for check in self._checks}

    def have(self, facts: Facts) -> Want:
        """Return every check as ok, or its problem in words."""
        found = self._problems(facts)
        return {name: problem.text if problem else OK for name, problem in found.items()}

    def _problems(self, facts: Facts) -> dict[str, PreflightProblem | None]:
        subject = self._subject(facts)
        try:
            subject.see(SystemFact())
        except NotKnown as silence:
            # One line, not one a check: a host that tells nothing tells nothing everywhere.
            names = {check.name: None for check in self._checks}
            return {
                **names,
                "host": PreflightProblem(f"cannot be looked at: {silence.reason}", "see `kbpg status`"),
            }
        return {check.name: _judged(check, subject) for check in self._checks}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return each problem, with what was wanted, and below it how to look at it and what to do."""
        lines = []
        for name, problem in self._problems(facts).items():
            if problem:
                lines.append(f"{name}: {problem.text}")
                lines += [f"  {line}" for line in problem.detail]
                lines.append(f"  hint: {problem.hint}")
        return lines

    def remarks(self, facts: Facts) -> list[str]:
        """Return the blocked ports of an installed cluster."""
        problem = blocked_ports(self._subject(facts))
        return [f"{problem.text}: {'; '.join(problem.detail)}", problem.hint] if problem else []

    def fix(self, site: Site, change: Change) -> None:
        """Never: a person has to. Raises `PreflightFailed`."""
        raise PreflightFailed(f"{site.place} is not fit", detail=self.diff(change, site.facts))


def _judged(check: PreflightCheck, subject: PreflightSubject) -> PreflightProblem | None:
    try:
        return check.judge(subject)
    except NotKnown as silence:
        return PreflightProblem(
            f"cannot be judged: {silence.reason}", "look at the host, then run kbpg again"
        )
