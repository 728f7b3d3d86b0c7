"""Preflight checks: the requirements that a host must meet before kbpg changes anything on it."""

from __future__ import annotations

import re
import shlex
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar

from kbpg.common.errors import PreflightFailed
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactStore, NotKnown, ShellFact
from kbpg.engine.model import Change, Requirement, Runtime
from kbpg.engine.transport.host import Output
from kbpg.inventory.document import format_exact_size
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import ALL_INTERFACES
from kbpg.services.connectivity import ConnectivityFact, FirewallNameFact, find_blocked_ports
from kbpg.services.data_directory import (
    DataFact,
    Ownership,
    check_data_ownership,
    describe_identifier_mismatch,
    inspection_commands,
    ownership_record_path,
    parse_json_object,
)
from kbpg.services.docker import (
    BACKUP_CONTAINER,
    BACKUP_SERVER_CONTAINER,
    DB_EXPORTERS,
    ETCD_CONTAINER,
    LABEL_SPEC,
    PROMETHEUS_CONTAINERS,
    PROXY_EXPORTERS,
    ContainersFact,
)
from kbpg.services.files import FileFact
from kbpg.services.layout import CONTAINER_DATA_PATH, HOST_METRICS, OWNER, PATRONI, RAFT_VOTER, Layout
from kbpg.services.machine import (
    ARCHITECTURES,
    ClockFact,
    ClockOffset,
    DiskFact,
    HardwareFact,
    SystemFact,
    parse_docker_version,
)
from kbpg.services.patroni import NodeFact
from kbpg.services.volumes import MissingVolumesFact, late_mount_command
from kbpg.steps.resources.adoption import AdoptionCheck, directory_contains, mount_sources
from kbpg.steps.resources.files import DirectoryFact
from kbpg.steps.resources.firewall import RulesFact, port_rules
from kbpg.steps.resources.firewall import expected_rule_lines as wanted_rules
from kbpg.steps.resources.identity import immutable_ports, is_adoption_in_progress

# --- Listening ports ---


WILDCARD_ADDRESSES = frozenset({"0.0.0.0", "*", "::"})  # noqa: S104 (recognised, not bound)
"""Wildcard listen addresses. `ss` prints `*` for a dual-stack socket, and `[::]` for IPv6 only."""

_CONTAINER_ID = re.compile(r"[0-9a-f]{64}")
_SS_PROCESS = re.compile(r'\("((?:[^"\\]|\\.)*)",pid=(\d+)')


@dataclass(frozen=True)
class RequiredPort:
    """A port that `container` will listen on, at each of `addresses`; `what` describes it in messages.

    `alias` is another name that the container may have.
    """

    port: int
    what: str
    container: str
    addresses: tuple[str, ...]
    alias: str = ""


@dataclass(frozen=True)
class ListeningSocket:
    """A listening socket. `pid` is 0 and `process` is empty if the owner is unknown or has exited.

    `containers` are the container ids in the cgroups of all its owners, except the host's own.
    """

    address: str
    port: int
    process: str = ""
    pid: int = 0
    containers: tuple[str, ...] = ()


@dataclass(frozen=True)
class PortsInUse:
    """The listeners on the requested ports, and the host's own IPv4 addresses (empty if unknown)."""

    listeners: tuple[ListeningSocket, ...] = ()
    addresses: frozenset[str] = field(default_factory=frozenset)


@dataclass(frozen=True)
class PortsFact(ShellFact[PortsInUse]):
    """The listeners on `ports`, from `ss`, or else from /proc, which does not name the process."""

    ports: tuple[int, ...]

    @property
    def script(self) -> str:
        wanted = " or ".join(f"sport = :{port}" for port in self.ports)
        return (
            "if command -v ss >/dev/null; then "
            f'found=$(ss -Hltnp "( {wanted} )") || exit; printf "%s\\n" "$found"; '
            'for pid in $(printf %s "$found" | grep -o "pid=[0-9]*" | sort -u); do pid=${pid#pid=}; '
            'while read -r line; do echo "cgroup $pid $line"; done 2>/dev/null </proc/$pid/cgroup; done; '
            # If the host itself is a container, its id must not be attributed to the listener
            '[ "$found" ] && while read -r line; do echo "cgroup 0 $line"; done </proc/self/cgroup; '
            "else for f in tcp tcp6; do while read -r _ at _ state _; do "
            '[ "$state" = 0A ] && echo "proc $at"; done 2>/dev/null </proc/net/$f; done; fi; '
            'ip -o -4 addr show 2>/dev/null | while read -r _ _ _ at _; do echo "address ${at%/*}"; done; true'
        )

    def parse(self, output: Output) -> PortsInUse:
        if not output.ok:
            raise NotKnown(f"`ss` failed: {output.stderr.strip() or output.status}")
        lines = [line.split() for line in output.stdout.splitlines() if line.strip()]
        groups: dict[int, list[str]] = {}
        for words in lines:
            if words[0] == "cgroup" and len(words) > 2:
                groups.setdefault(int(words[1]), []).extend(_CONTAINER_ID.findall(" ".join(words[2:])))
        own = set(groups.get(0, ()))
        groups = {pid: [each for each in ids if each not in own] for pid, ids in groups.items()}
        found = [each for words in lines for each in _parse_listeners(words, groups)]
        addresses = frozenset(words[1] for words in lines if words[0] == "address")
        return PortsInUse(tuple(each for each in found if each.port in self.ports), addresses)


def _parse_listeners(words: Sequence[str], groups: Mapping[int, Sequence[str]]) -> Iterable[ListeningSocket]:
    if words[0] == "proc":
        yield _parse_proc_socket(words[1])
    elif words[0] == "LISTEN":
        host, _, port = words[3].rpartition(":")
        # `%lo` names the device that a socket is bound to
        address = host.split("%")[0]
        users = [(process, int(pid)) for process, pid in _SS_PROCESS.findall(" ".join(words[5:]))]
        # After a fork the child briefly shares its parent's socket, and may exit before its cgroups are read
        there = [user for user in users if user[1] in groups or not groups]
        process, pid = there[0] if there else ("", 0)
        containers = tuple(dict.fromkeys(each for _, holder in there for each in groups.get(holder, ())))
        yield ListeningSocket(address, int(port), process, pid, containers)


def _parse_proc_socket(text: str) -> ListeningSocket:
    """Parse `0100007F:1538`: 32-bit words, each in the machine's (little-endian) byte order, and the port."""
    host, port = text.split(":")
    raw = b"".join(bytes.fromhex(host[i : i + 8])[::-1] for i in range(0, len(host), 8))
    if len(raw) == 4 or raw.startswith(b"\0" * 10 + b"\xff\xff"):
        address = ".".join(map(str, raw[-4:]))
    else:
        address = "::" if not any(raw) else "IPv6"
    return ListeningSocket(address, int(port, 16))


def find_port_conflicts(
    needed: Sequence[RequiredPort], ports: PortsInUse, containers: Mapping[str, Mapping[str, Any]]
) -> list[str]:
    """Return one line for each required port that another process is using.

    `containers`: kbpg's own containers by name, from `docker inspect`; only they may listen on these ports.
    """
    lines = []
    for need in needed:
        ours = [containers.get(name) for name in (need.container, need.alias)]
        for each in ports.listeners:
            if (
                each.port == need.port
                and _addresses_conflict(each, need)
                and not any(_belongs_to_container(each, container) for container in ours)
            ):
                lines.append(
                    f"{need.port} ({need.what}) is in use on {each.address} by {_describe_socket_owner(each)}"
                )
    return list(dict.fromkeys(lines))


def _addresses_conflict(listener: ListeningSocket, need: RequiredPort) -> bool:
    if listener.address in WILDCARD_ADDRESSES or listener.address in need.addresses:
        return True
    # An IPv4 wildcard does not conflict with an IPv6-only address
    return ALL_INTERFACES in need.addresses and listener.address.count(".") == 3


def _belongs_to_container(listener: ListeningSocket, container: Mapping[str, Any] | None) -> bool:
    if container is None:
        return False
    if not listener.pid:
        # The owner is unknown: assume that it is our container if that is running.
        return bool(container.get("State", {}).get("Status") == "running")
    return str(container["Id"]) in listener.containers


def _describe_socket_owner(listener: ListeningSocket) -> str:
    if not listener.pid:
        return "an unknown process"
    inside = f" in container {listener.containers[-1][:12]}" if listener.containers else ""
    return f"{listener.process} (pid {listener.pid}){inside}"


# --- Inputs and results of a check ---


T = TypeVar("T")


@dataclass(frozen=True)
class PreflightProblem:
    """What is wrong and how to fix it; `detail` holds additional lines."""

    text: str
    hint: str
    detail: tuple[str, ...] = ()


@dataclass(frozen=True)
class HostRequirements:
    """What a host needs for its role: ports, open files per service, directories with free space, and mounts."""

    containers: ContainersFact
    ports: tuple[RequiredPort, ...]
    open_files: Mapping[str, int]
    directories: tuple[str, ...]
    mounts: tuple[str, ...] = ()
    repository: tuple[str, ...] = ()
    """A backup repository's directory, which kbpg creates."""

    @property
    def paths(self) -> tuple[str, ...]:
        """Return all directories that may be on a volume."""
        return (*self.directories, *self.mounts, *self.repository)

    @property
    def containers_facts(self) -> tuple[ContainersFact, ...]:
        """Return the facts for all of kbpg's containers that may be using the ports."""
        holders = {name for need in self.ports for name in (need.container, need.alias)}
        holders.discard(HOST_METRICS)  # it comes with the exporters of either role
        others = (
            BACKUP_CONTAINER,
            BACKUP_SERVER_CONTAINER,
            ETCD_CONTAINER,
            ContainersFact((RAFT_VOTER,)),
            DB_EXPORTERS,
            PROXY_EXPORTERS,
            PROMETHEUS_CONTAINERS,
        )
        return (self.containers, *(fact for fact in others if holders.intersection(fact.names)))


@dataclass(frozen=True)
class PreflightSubject:
    """A host, its requirements and the gathered facts. `context` is set when a whole cluster is checked."""

    inventory: Inventory
    host: Host
    needs: HostRequirements
    facts: Facts
    context: Context | None = None
    adopting: bool = False

    def get_fact(self, fact: Fact[T]) -> T:
        """Return the fact's value on this host. Raises `NotKnown`."""
        return self.facts.get(fact, self.host.name)

    def is_excluded(self, name: str) -> bool:
        """Return whether a host belongs to the other cluster of an upgrade."""
        return bool(self.context and self.context.sibling and name in self.context.sibling.hosts)

    def get_fact_by_host(self, fact: Fact[T], *, db: bool = False) -> dict[str, T]:
        """Return the fact's value by host name, for all hosts (or db hosts) on which it is known."""
        hosts = self.inventory.db if db else self.inventory.hosts
        found = {
            host.name: self.facts.get_or_none(fact, host.name)
            for host in hosts
            if not (db and self.is_excluded(host.name))
        }
        return {name: answer for name, answer in found.items() if answer is not None}


# --- Data directories ---


ADOPT_COMMAND = "kbpg apply-all --adopt"
"""The command that takes over a cluster that kbpg did not create."""


def data_directory_fact(inventory: Inventory) -> DataFact:
    return DataFact(Layout(inventory.cluster.base_dir).data_mount)


def cluster_record_fact(inventory: Inventory) -> FileFact:
    return FileFact(ownership_record_path(inventory.cluster.base_dir))


def is_in_initialized_cluster(subject: PreflightSubject) -> bool:
    """Return whether this host belongs to an initialized cluster: its record has a system identifier.

    A proxy has no record, so that of any db host counts. A new db host still has to be installed.
    """
    records = subject.get_fact_by_host(cluster_record_fact(subject.inventory), db=True)
    if subject.host.role == "db":
        records = {name: record for name, record in records.items() if name == subject.host.name}
    return any(record and Ownership.from_record(record.text).system_identifier for record in records.values())


def check_data_directory(subject: PreflightSubject) -> PreflightProblem | None:
    """The data directory is empty or belongs to this cluster."""
    inventory = subject.inventory
    if subject.is_excluded(subject.host.name):
        return None
    seen = subject.get_fact(data_directory_fact(inventory))
    found = subject.get_fact(cluster_record_fact(inventory))
    record = Ownership.from_record(found.text if found else None)
    why = check_data_ownership(seen, record, inventory.cluster.name, inventory.versions.postgresql)
    namespace = parse_json_object(found.text if found else None).get("namespace")
    if why is None and seen.present and namespace != inventory.cluster.namespace:
        return PreflightProblem(
            "cluster.namespace differs from the one that this node uses; a node in another one would "
            "become a second primary",
            f"set cluster.namespace: {namespace or 'null'}",
        )
    if why is None:
        if is_partly_adopted(subject) and subject.context is not None and not subject.adopting:
            hint = f"run {ADOPT_COMMAND} to finish the adoption"
            return PreflightProblem("the cluster is only partly adopted", hint)
        return None
    if seen.version.isdecimal() and not check_data_ownership(
        seen, record, inventory.cluster.name, int(seen.version)
    ):
        return PreflightProblem(
            why,
            f"set versions.postgresql: {seen.version}; to change the major version of the data, run kbpg upgrade",
        )
    looks = inspection_commands(seen, inventory.images.pgvector)
    detail = (
        ("to inspect it without changing it, run on the host:", *(f"  {line}" for line in looks))
        if looks
        else ()
    )
    leave = "kbpg will not touch this data: move it elsewhere, or choose another cluster.base_dir"
    if not (subject.context and has_unrecorded_data(inventory, subject.facts, subject.host.name)):
        return PreflightProblem(why, leave, detail)
    proof = AdoptionCheck(subject.context, subject.facts)
    if not (proof.has_primary or subject.adopting):
        return PreflightProblem(why, leave, detail)
    if doubts := proof.find_obstacles(subject.host.name):
        hint = f"{leave}; or fix what prevents its adoption (docs/adopting.md)"
        return PreflightProblem(
            why, hint, ("the cluster cannot be adopted:", *(f"  {line}" for line in doubts), *detail)
        )
    if subject.adopting:
        return None
    return PreflightProblem(
        why, f"this cluster is running: {ADOPT_COMMAND} takes it over, one node at a time (docs/adopting.md)"
    )


def is_partly_adopted(subject: PreflightSubject) -> bool:
    found = subject.facts.get_or_none(cluster_record_fact(subject.inventory), subject.host.name)
    return is_adoption_in_progress(parse_json_object(found.text if found else None))


def has_unrecorded_data(inventory: Inventory, facts: Facts, host: str) -> bool:
    """Return whether the host is known to have data whose only problem is that it has no cluster record."""
    seen = facts.get_or_none(data_directory_fact(inventory), host)
    if seen is None or not seen.present:
        return False
    try:
        found = facts.get(cluster_record_fact(inventory), host)
    except NotKnown:
        return False
    if Ownership.from_record(found.text if found else None).cluster:
        return False
    ours = Ownership(inventory.cluster.name, "")
    return check_data_ownership(seen, ours, inventory.cluster.name, inventory.versions.postgresql) is None


def check_system_identifiers(subject: PreflightSubject) -> PreflightProblem | None:
    """All db hosts have the same system identifier."""
    inventory = subject.inventory
    states = subject.get_fact_by_host(data_directory_fact(inventory), db=True)
    records = subject.get_fact_by_host(cluster_record_fact(inventory), db=True)
    identifiers = {}
    for host in inventory.db:
        state, record = states.get(host.name), records.get(host.name)
        found = {
            state.system_identifier if state else "",
            Ownership.from_record(record.text).system_identifier if record else "",
        }
        identifiers[host.name] = frozenset(found - {""})
    why = describe_identifier_mismatch(subject.host.name, identifiers)
    if why is None:
        return None
    return PreflightProblem(
        f"{why}: all db hosts must have the same cluster's data",
        f"determine which data is correct; kbpg will not touch {data_directory_fact(inventory).mount}",
    )


# --- Initialized clusters ---


def patroni_node_fact(inventory: Inventory) -> NodeFact:
    return NodeFact(inventory.ports.patroni)


def check_majority_has_data(subject: PreflightSubject) -> PreflightProblem | None:
    """A recorded cluster has a primary, or a majority of the db hosts have its data.

    A majority of empty hosts would form a quorum without those that have the data. If there is a primary, they only
    clone it. Hosts whose state is unknown do not count as empty.
    """
    inventory = subject.inventory
    records = subject.get_fact_by_host(cluster_record_fact(inventory), db=True).values()
    recorded = {Ownership.from_record(record.text).system_identifier for record in records if record} - {""}
    nodes = subject.get_fact_by_host(patroni_node_fact(inventory), db=True).values()
    if not recorded or any(node.is_primary and node.system_identifier in recorded for node in nodes):
        return None
    states = subject.get_fact_by_host(data_directory_fact(inventory), db=True)
    states = {name: state for name, state in states.items() if not inventory.topology.is_replica_only(name)}
    without = [name for name, state in states.items() if state.system_identifier not in recorded]
    holding = [name for name in states if name not in without]
    if 2 * len(without) < len(inventory.topology.voters):
        return None
    options = " ".join(f"--without {name}" for name in without)
    path = ownership_record_path(inventory.cluster.base_dir)
    return PreflightProblem(
        f"there is no primary, and {', '.join(without)} {'has' if len(without) == 1 else 'have'} no data of the "
        f"recorded cluster (system identifier {'/'.join(sorted(recorded))}): a majority of the db hosts must have it",
        f"bring back the hosts with the data, or run `kbpg consensus rebuild {options}` and then kbpg again to "
        "clone the empty hosts"
        if holding
        else f"bring back the hosts with the data; to create a new, empty cluster, remove {path} on every db host",
    )


def check_immutable_settings(subject: PreflightSubject) -> PreflightProblem | None:
    """Settings that cannot change after initialization still have their recorded values."""
    inventory = subject.inventory
    found = subject.facts.get_or_none(cluster_record_fact(inventory), subject.host.name)
    differing = _describe_changed_ports(inventory, parse_json_object(found.text if found else None))
    containers = subject.facts.get_or_none(subject.needs.containers, subject.host.name) or {}
    mount = data_directory_fact(inventory).mount
    if PATRONI in containers and (source := _data_mount_source(containers[PATRONI], mount)) != mount:
        base = source.removesuffix(Layout("").data_mount) or "unknown"
        differing.insert(0, f"cluster.base_dir: recorded {base}, inventory has {inventory.cluster.base_dir}")
    if not differing:
        return None
    return PreflightProblem(
        f"{'; '.join(differing)}: cannot be changed after the cluster is created",
        "restore the recorded value in the inventory",
    )


def _data_mount_source(container: Mapping[str, Any], mount: str) -> str:
    """Return the host directory that the container mounts for data; "" if there is none.

    A container that was started by hand may mount it at another path, or mount a parent directory.
    """
    if LABEL_SPEC not in ((container.get("Config") or {}).get("Labels") or {}) and any(
        directory_contains(source, mount) for source in mount_sources(container)
    ):
        return mount
    binds = (container.get("HostConfig") or {}).get("Binds") or []
    mounts = [bind.split(":") for bind in binds]
    return next((parts[0] for parts in mounts if parts[1:2] == [CONTAINER_DATA_PATH]), "")


def _describe_changed_ports(inventory: Inventory, record: Mapping[str, Any]) -> list[str]:
    """Return the ports that differ from the record. Records from older kbpg versions have no ports."""
    recorded = record.get("ports")
    if not isinstance(recorded, dict):
        return []
    return [
        f"ports.{name}: recorded {recorded[name]}, inventory has {port}"
        for name, port in immutable_ports(inventory).items()
        if name in recorded and recorded[name] != port
    ]


# --- Clock skew: Raft's leases, and so the leader lock, depend on each node's wall clock ---


def excessive_clock_skew(here: str, offsets: Mapping[str, ClockOffset], limit: float) -> float | None:
    """Return the offset in seconds of host `here` from the median of all hosts if it is a problem, else None.

    It is a problem if another host's clock differs by more than `limit` plus the uncertainty of both readings, and
    that host is no farther from the median.
    """
    mine = offsets[here]
    median = statistics.median(each.seconds for each in offsets.values())
    away = mine.seconds - median
    for other in offsets.values():
        certain = abs(mine.seconds - other.seconds) - mine.uncertainty - other.uncertainty
        if certain > limit and abs(away) >= abs(other.seconds - median) - 1e-9:
            return away
    return None


# --- Firewall ---


def check_firewall(subject: PreflightSubject) -> PreflightProblem | None:
    """nftables works, or can be installed (`prepare.firewall: managed`)."""
    if subject.inventory.prepare.firewall != "managed":
        return None
    seen, rules = subject.get_fact(SystemFact()), subject.get_fact(RulesFact())
    if rules.error:
        return PreflightProblem(rules.error, "on the host: `nft list tables`; or set prepare.firewall: off")
    if rules.nft or seen.is_debian_based:
        return None
    return PreflightProblem(
        f"nftables is required but not installed, and kbpg cannot install it on {seen.name}",
        "install nftables on the host, or set prepare.firewall: off",
    )


# --- Host checks: pure functions of the gathered facts ---


OLDEST_DOCKER = (20, 10)
"""The oldest Docker version that kbpg was tested with."""
MINIMUM_MEMORY = 448 << 20
"""Bytes available on a machine sold with 512 MB, after the kernel's share."""
MEMORY_TOLERANCE = 1 / 16
"""The share of memory that kernel and firmware take: `postgresql.memory: 8GB` is fine on an 8 GB machine."""
MINIMUM_INODES = 20_000
"""An installation creates about 2,000 files; a database has one per table and index, and another per GB."""


IN_MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs"})
"""File systems that are empty after a reboot."""
MINIMUM_DISK_AFTER_INSTALL = 256 << 20
"""Bytes that must be free once the cluster is initialized. minimum_disk applies to installation only: a disk that
has filled up since must not prevent kbpg from repairing the cluster."""


def ports_fact(needs: HostRequirements) -> PortsFact:
    return PortsFact(tuple(sorted({need.port for need in needs.ports})))


def check_operating_system(subject: PreflightSubject) -> PreflightProblem | None:
    """Packages can be installed on Debian and Ubuntu; other systems must already have Docker."""
    seen = subject.get_fact(SystemFact())
    if seen.is_debian_based or seen.docker != "missing":
        return None
    return PreflightProblem(
        f"{seen.name} has no Docker, and kbpg can install it only on Debian and Ubuntu",
        "install Docker on the host, then run kbpg again",
    )


def check_architecture(subject: PreflightSubject) -> PreflightProblem | None:
    """The images are built once, for one architecture."""
    mine = subject.get_fact(SystemFact()).machine
    first = subject.get_fact_by_host(SystemFact()).get(subject.inventory.first_db.name)
    if mine not in ARCHITECTURES:
        return PreflightProblem(
            f"{mine} is not supported, expected {' or '.join(ARCHITECTURES)}", "use another host"
        )
    if first and first.machine in ARCHITECTURES and first.machine != mine:
        return PreflightProblem(
            f"this host is {mine}, but {subject.inventory.first_db.name} is {first.machine}: all hosts must have the "
            "same architecture",
            "images are built once for all hosts, and data files cannot move between architectures",
        )
    return None


UNSUPPORTED_DOCKER = {
    "podman": (
        "`docker` is Podman; kbpg needs Docker, whose daemon restarts containers after a crash or a reboot",
        "on the host: `apt-get remove podman-docker`; then run kbpg again, which installs Docker alongside Podman",
    ),
    "snap": (
        "Docker is installed as a Snap, which can only mount directories below /home; kbpg needs the distribution's "
        "or Docker's own package",
        "on the host: `snap remove docker` (this deletes its containers); then run kbpg again to install docker.io",
    ),
    "rootless": (
        "Docker runs in rootless mode, with its own network namespace; kbpg needs a system-wide daemon",
        "on the host, as the user who runs it: `dockerd-rootless-setuptool.sh uninstall`; then as root "
        "`systemctl enable --now docker`",
    ),
}
"""Unsupported providers of the `docker` command: the problem and the hint."""


def check_docker(subject: PreflightSubject) -> PreflightProblem | None:
    """Docker is responding, recent enough and system-wide, or may be installed."""
    seen = subject.get_fact(SystemFact())
    if seen.daemon.kind in UNSUPPORTED_DOCKER:
        return PreflightProblem(*UNSUPPORTED_DOCKER[seen.daemon.kind])
    if seen.docker == "missing":
        if subject.inventory.prepare.install_docker or not seen.is_debian_based:
            return None  # step 01 installs it, or `check_operating_system` reports it
        return PreflightProblem(
            "Docker is not installed, and prepare.install_docker is false",
            "set prepare.install_docker: true, or run `apt-get install docker.io` on the host",
        )
    if seen.docker == "silent":
        return PreflightProblem(
            f"Docker is installed but not responding: {seen.docker_error or 'it reports no version'}",
            "on the host: `systemctl status docker`, then `journalctl -u docker -n 50`",
        )
    if parse_docker_version(seen.docker) < OLDEST_DOCKER:
        return PreflightProblem(
            f"Docker {seen.docker} is too old, 20.10 or newer is required", "upgrade Docker on the host"
        )
    return None


def check_time_service(subject: PreflightSubject) -> PreflightProblem | None:
    """A time service is running, or can be installed (`prepare.clock: managed`)."""
    seen = subject.get_fact(SystemFact())
    if subject.inventory.prepare.clock != "managed" or seen.time_service or seen.is_debian_based:
        return None
    return PreflightProblem(
        f"none of chrony, ntpd and systemd-timesyncd is running, and kbpg cannot install one on {seen.name}",
        "install and start chrony on the host, or set prepare.clock: report",
    )


def check_clock_skew(subject: PreflightSubject) -> PreflightProblem | None:
    subject.get_fact(ClockFact())
    limit = subject.inventory.prepare.max_clock_skew
    away = excessive_clock_skew(subject.host.name, subject.get_fact_by_host(ClockFact()), limit)
    if away is None:
        return None
    return PreflightProblem(
        f"{abs(away):.3f} s {'ahead of' if away > 0 else 'behind'} the other hosts, at most {limit:g} s is allowed",
        "on the host: `chronyc tracking`, `chronyc makestep`; Raft's leases depend on the clock",
    )


def check_memory(subject: PreflightSubject) -> PreflightProblem | None:
    """The host has the minimum memory, and as much as `postgresql.memory` specifies."""
    have = subject.get_fact(HardwareFact()).memory
    if have < MINIMUM_MEMORY:
        return PreflightProblem(
            f"the host has {format_rounded_size(have)} of memory, at least 512 MB is required",
            "use a larger host, or raise its cgroup limit",
        )
    own = next((host.memory for host in subject.inventory.db if host.name == subject.host.name), None)
    wanted, key = (
        (own, "its key memory") if own else (subject.inventory.postgresql.memory or 0, "postgresql.memory")
    )
    if subject.host.role == "db" and have < wanted * (1 - MEMORY_TOLERANCE):
        return PreflightProblem(
            f"the host has {format_rounded_size(have)} of memory, but {key} is {format_rounded_size(wanted)}",
            f"lower {key}, or remove it to size PostgreSQL from the host's memory",
        )
    return None


def check_disks(subject: PreflightSubject) -> PreflightProblem | None:
    """There is enough disk space, on a persistent file system."""
    return next((p for path in subject.needs.directories if (p := _check_disk(subject, path))), None)


def _check_disk(subject: PreflightSubject, path: str) -> PreflightProblem | None:
    seen, wanted = subject.get_fact(DiskFact(path)), subject.inventory.prepare.minimum_disk
    ways = "free up disk space, or lower prepare.minimum_disk"
    if is_in_initialized_cluster(subject) and wanted > MINIMUM_DISK_AFTER_INSTALL:
        wanted, ways = MINIMUM_DISK_AFTER_INSTALL, "free up disk space, or use a larger disk"
    if seen.broken:
        return PreflightProblem(
            f"{seen.broken} is neither a directory nor a link to one, but is needed for {path}",
            f"on the host: `ls -la {seen.broken}`, then mount the missing volume; remove the entry only if "
            "its data is lost",
        )
    if seen.read_only:
        return PreflightProblem(
            f"{seen.at} is mounted read-only",
            "on the host: `dmesg | tail` may show why; then remount it read-write",
        )
    if seen.free < wanted:
        return PreflightProblem(
            f"{format_rounded_size(seen.free)} free at {seen.at}, {format_rounded_size(wanted)} required",
            f"on the host: `df -h {seen.at}`; {ways}",
        )
    if seen.inodes is not None and seen.inodes < MINIMUM_INODES:
        return PreflightProblem(
            f"{seen.inodes} inodes free at {seen.at}, {MINIMUM_INODES} required",
            f"on the host: `df -i {seen.at}`; remove small files, or use a larger file system",
        )
    if (
        seen.kind in IN_MEMORY_FILE_SYSTEMS
        and subject.host.role == "db"
        and not subject.get_fact(data_directory_fact(subject.inventory)).present
    ):
        return PreflightProblem(
            f"{seen.at} is a {seen.kind}, so its data would not survive a reboot",
            "mount a disk there, or choose another cluster.base_dir",
        )
    return None


def check_mount_directories(subject: PreflightSubject) -> PreflightProblem | None:
    """The directories to mount exist: Docker would create a missing one, owned by root, on the host's own disk."""
    lost = [path for path in subject.needs.mounts if subject.get_fact(DirectoryFact(path)) is None]
    if not lost:
        return None
    first = shlex.quote(lost[0])
    return PreflightProblem(
        f"missing directory for postgresql.mounts or backup: {', '.join(lost)}",
        f"mount it, or create it: install -d -m 0700 {first} && chown {OWNER} {first}",
    )


def check_volumes_mounted(subject: PreflightSubject) -> PreflightProblem | None:
    """Every volume that /etc/fstab lists for the cluster's directories is mounted."""
    for path, point in subject.get_fact(MissingVolumesFact(subject.needs.paths)).items():
        return PreflightProblem(
            f"{point} is in /etc/fstab but not mounted, so {path} would be on the wrong disk",
            f"on the host: `{late_mount_command(point, path)}`; then run kbpg apply-all",
        )
    return None


def check_blocked_ports(subject: PreflightSubject) -> PreflightProblem | None:
    """The other hosts can reach the ports that they need on this one."""
    inventory, host = subject.inventory, subject.host
    rules = subject.facts.get_or_none(RulesFact(), host.name)
    expected = wanted_rules(port_rules(inventory, host)) if inventory.prepare.firewall == "managed" else None
    if rules and rules.lines not in (None, expected):
        return None  # step 01 is about to replace kbpg's own rules, which may lack a new host
    found = list(find_blocked_ports(inventory, subject.facts, host))
    if not found:
        return None
    name = subject.facts.get_or_none(FirewallNameFact(), host.name) or ""
    commands = [rule for each in found for rule in each.firewall_allow_commands(name)]
    commands += ["firewall-cmd --reload"] if name == "firewalld" else []
    cause = (
        f"{name} is active" if name else "check its iptables or nftables rules and the provider's firewall"
    )
    return PreflightProblem(
        f"other hosts cannot connect to {host.address}; {cause}",
        f"on {host.name}: {' && '.join(commands)}",
        tuple(map(str, found)),
    )


def check_connectivity(subject: PreflightSubject) -> PreflightProblem | None:
    """No port is blocked when a host is installed. Later that must not prevent repairs, so `plan` only warns."""
    for host in subject.inventory.db:
        with suppress(NotKnown):
            if subject.facts.get(cluster_record_fact(subject.inventory), host.name) is None:
                return check_blocked_ports(subject)
    return None


def check_host_address(subject: PreflightSubject) -> PreflightProblem | None:
    """The services can bind to the host's address in the inventory."""
    own, wanted = subject.get_fact(ports_fact(subject.needs)).addresses, subject.host.address
    if not own or wanted in own:
        return None
    listed = ", ".join(sorted(own - {"127.0.0.1"})) or "only 127.0.0.1"
    return PreflightProblem(
        f"{wanted} is not assigned to any interface; the host's addresses are: {listed}",
        f"correct the address of {subject.host.name} in the inventory; an address for SSH only belongs in ssh.host",
    )


def find_taken_ports(subject: PreflightSubject, ports: Sequence[RequiredPort]) -> list[str]:
    """Return the conflicts on these ports of the host. Raises `NotKnown`."""
    containers: dict[str, Mapping[str, Any]] = {}
    for fact in subject.needs.containers_facts:
        containers |= subject.facts.get_or_none(fact, subject.host.name) or {}
    return find_port_conflicts(ports, subject.get_fact(ports_fact(subject.needs)), containers)


def check_ports_free(subject: PreflightSubject) -> PreflightProblem | None:
    """The ports are free, or in use by kbpg's own containers."""
    taken = find_taken_ports(subject, subject.needs.ports)
    if not taken:
        return None
    return PreflightProblem(
        taken[0] if len(taken) == 1 else f"{len(taken)} required ports are in use",
        "stop that process on the host, or choose another port under `ports:`",
        tuple(taken if len(taken) > 1 else ()),
    )


def check_open_files_limit(subject: PreflightSubject) -> PreflightProblem | None:
    """Each container can open as many files as its service needs; with fewer, HAProxy restarts in a loop."""
    limit = subject.get_fact(SystemFact()).open_files
    short = {name: need for name, need in subject.needs.open_files.items() if need > limit}
    if not short:
        return None
    wanted = ", ".join(f"{need} for {name}" for name, need in short.items())
    return PreflightProblem(
        f"containers can open at most {limit} files; required: {wanted}",
        "raise fs.nr_open, or LimitNOFILE of containerd.service and docker.service, or lower the connection limits "
        "in the inventory",
    )


def format_rounded_size(size: int) -> str:
    """Format a size in bytes: exactly if the inventory's notation for it is short, else to one decimal place."""
    exact = format_exact_size(size)
    if size and not exact.isdigit() and len(exact) <= 6:
        return exact
    for unit, power in (("TB", 40), ("GB", 30), ("MB", 20)):
        if size >= 1 << power:
            return f"{size / (1 << power):.1f} {unit}"
    return f"{size} bytes"


_HOST_CHECKS = {
    "system": check_operating_system,
    "architecture": check_architecture,
    "docker": check_docker,
    "time service": check_time_service,
    "firewall": check_firewall,
    "clock": check_clock_skew,
    "memory": check_memory,
    "volumes": check_volumes_mounted,
    "disk": check_disks,
    "mounts": check_mount_directories,
    "address": check_host_address,
    "ports": check_ports_free,
    "connectivity": check_connectivity,
    "open files": check_open_files_limit,
}
_DB_HOST_CHECKS = {
    "data": check_data_directory,
    "identity": check_system_identifiers,
    "survivors": check_majority_has_data,
    "fixed settings": check_immutable_settings,
}


# --- The preflight resource: runs all checks of one host and changes nothing ---


class Preflight(Requirement):
    """The host passes every check for its role."""

    id = "preflight"

    def __init__(
        self, context: Context, host: Host, needs: HostRequirements, *, adopting: bool = False
    ) -> None:
        self._adopting = adopting
        self._context, self._host, self._needs = context, host, needs
        self._checks = _HOST_CHECKS | (_DB_HOST_CHECKS if context.inventory.is_db(host.name) else {})

    def _build_subject(self, facts: Facts) -> PreflightSubject:
        return PreflightSubject(
            self._context.inventory, self._host, self._needs, facts, self._context, self._adopting
        )

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Gather this host's facts, and those of the other hosts that must agree with them."""
        inventory = context.inventory
        own: list[Fact[object]] = [HardwareFact(), *self._needs.containers_facts, ports_fact(self._needs)]
        own += [DiskFact(path) for path in self._needs.directories]
        own += [DirectoryFact(path) for path in self._needs.mounts]
        own += [RulesFact(), FirewallNameFact(), MissingVolumesFact(self._needs.paths)]
        yield from ((place, fact) for fact in own)
        for host in inventory.hosts:
            yield host.name, SystemFact()
            yield host.name, ConnectivityFact.for_source_host(inventory, host)
            yield host.name, ClockFact(inventory.prepare.max_clock_skew)
        for host in inventory.db:
            yield host.name, cluster_record_fact(inventory)
            if self._host.role == "db":
                yield host.name, data_directory_fact(inventory)
                yield host.name, patroni_node_fact(inventory)
                if self._adopting:
                    yield from (
                        (host.name, fact)
                        for fact in AdoptionCheck(context, Facts(FactStore(), "")).required_facts()
                    )

    def _run_checks(self, facts: Facts) -> dict[str, PreflightProblem | None]:
        subject = self._build_subject(facts)
        try:
            subject.get_fact(SystemFact())
        except NotKnown as silence:
            # Report an unresponsive host once, not once per check.
            return {"host": PreflightProblem(f"could not be checked: {silence.reason}", "see `kbpg status`")}
        return {name: _run_check(check, subject) for name, check in self._checks.items()}

    def problem(self, facts: Facts) -> list[str]:
        lines = []
        for name, problem in self._run_checks(facts).items():
            if problem:
                lines.append(f"{name}: {problem.text}")
                lines += [f"  {line}" for line in problem.detail]
                lines.append(f"  hint: {problem.hint}")
        return lines

    def plan_notes(self, facts: Facts) -> list[str]:
        """Return the blocked ports of an installed cluster."""
        problem = check_blocked_ports(self._build_subject(facts))
        return [f"{problem.text}: {'; '.join(problem.detail)}", problem.hint] if problem else []

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Only the administrator can fix these problems. Raises `PreflightFailed`."""
        raise PreflightFailed(
            f"{runtime.place} failed the preflight checks", detail=self.problem(runtime.facts)
        )


def _run_check(
    check: Callable[[PreflightSubject], PreflightProblem | None], subject: PreflightSubject
) -> PreflightProblem | None:
    try:
        return check(subject)
    except NotKnown as silence:
        return PreflightProblem(
            f"could not be checked: {silence.reason}", "check the host, then run kbpg again"
        )
