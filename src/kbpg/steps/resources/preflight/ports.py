"""Read a host's listening sockets, and find those that occupy a port of the cluster."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any

from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.transport.host import Output
from kbpg.inventory.types import ALL_INTERFACES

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
        port_filter = " or ".join(f"sport = :{port}" for port in self.ports)
        return (
            "if command -v ss >/dev/null; then "
            f'found=$(ss -Hltnp "( {port_filter} )") || exit; printf "%s\\n" "$found"; '
            'for pid in $(printf %s "$found" | grep -o "pid=[0-9]*" | sort -u); do pid=${pid#pid=}; '
            'while read -r line; do echo "cgroup $pid $line"; done 2>/dev/null </proc/$pid/cgroup; done; '
            # If the host itself is a container, its id must not be attributed to the listener
            '[ "$found" ] && while read -r line; do echo "cgroup 0 $line"; done </proc/self/cgroup; '
            # Through a pipe: in a file, bash seeks after each line, and repeats or skips lines if sockets change
            "else cat /proc/net/tcp /proc/net/tcp6 2>/dev/null | while read -r _ at _ state _; do "
            '[ "$state" = 0A ] && echo "proc $at"; done; fi; '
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


def parse_proc_address(text: str) -> IPv4Address | IPv6Address:
    """/proc prints each 32-bit word in little-endian order."""
    words = (bytes.fromhex(text[start : start + 8])[::-1] for start in range(0, len(text), 8))
    address = ip_address(b"".join(words))
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def _parse_listeners(words: Sequence[str], groups: Mapping[int, Sequence[str]]) -> Iterable[ListeningSocket]:
    if words[0] == "proc":
        host, port = words[1].split(":")
        bound = parse_proc_address(host)
        address = str(bound) if bound.version == 4 or bound.is_unspecified else "IPv6"
        yield ListeningSocket(address, int(port, 16))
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
