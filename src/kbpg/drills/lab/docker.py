"""The lab's interface to the Docker command line: its hosts' containers and their network."""

import hashlib
import json
import os
import re
import shutil
import subprocess
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any, Literal

from kbpg.common.errors import KbpgError, Refused, UsageError

COMMAND_TIMEOUT = 60.0
BUILD_TIMEOUT = 900.0
NOT_FOUND_PATTERN = re.compile("no such|not found", re.IGNORECASE)
NO_DAEMON_PATTERN = re.compile(
    r"cannot connect to the docker daemon|permission denied.*docker", re.IGNORECASE
)
START_DOCKER_HINT = "start Docker, or run as a user with access to it; `script/demo` installs and starts it"


class DockerError(KbpgError):
    """A docker command failed or timed out, or the daemon is not responding."""


def docker(*args: str, timeout: float = COMMAND_TIMEOUT, env: Mapping[str, str] | None = None) -> str:
    """Run `docker ARGS` and return its standard output without the last newline.

    `timeout` is in seconds, `env` adds to the environment. Raises DockerError with the last lines of the output.
    """
    done = _run_docker_process(args, timeout, env or {})
    if done.returncode:
        raise DockerError(
            f"`docker {' '.join(args[:2])}` failed with exit code {done.returncode}",
            detail=_last_lines(done.stderr + done.stdout),
        )
    return done.stdout.rstrip("\n")


def inspect(kind: str, *names: str) -> list[dict[str, Any]]:
    """Return the output of `docker KIND inspect` for those of `names` that exist.

    `kind` is `container`, `image` or `network`.
    """
    done = _run_docker_process((kind, "inspect", *names), COMMAND_TIMEOUT, {})
    # The exit code is 1 if any name is missing; the others are still printed.
    if done.returncode and not NOT_FOUND_PATTERN.search(done.stderr):
        raise DockerError(f"`docker {kind} inspect` failed", detail=_last_lines(done.stderr))
    found: list[dict[str, Any]] = json.loads(done.stdout or "[]")
    return found


def require_daemon() -> None:
    """Raise DockerError with a hint unless the Docker daemon responds."""
    docker("version", "--format", "{{.Server.Version}}", timeout=10)


def _run_docker_process(
    args: Sequence[str], timeout: float, env: Mapping[str, str]
) -> subprocess.CompletedProcess[str]:
    try:
        done = subprocess.run(
            ["docker", *args],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout,
            check=False,
            env={**os.environ, **env},
        )
    except FileNotFoundError as exc:
        raise DockerError("the docker command was not found on this machine", hint=START_DOCKER_HINT) from exc
    except subprocess.TimeoutExpired as exc:
        raise DockerError(f"`docker {args[0]}` timed out after {timeout:g} s") from exc
    if done.returncode and NO_DAEMON_PATTERN.search(done.stderr):
        raise DockerError(
            "could not connect to the Docker daemon, which runs the lab hosts",
            detail=_last_lines(done.stderr),
            hint=START_DOCKER_HINT,
        )
    return done


def _last_lines(text: str) -> list[str]:
    return [line for line in text.splitlines() if line.strip()][-12:]


def build_image(
    context: Path,
    dockerfile: Path,
    tag: str,
    *,
    args: Mapping[str, str] | None = None,
    labels: Mapping[str, str] | None = None,
    network: str | None = None,
) -> None:
    """Build `tag` from `dockerfile` and `context` with the classic builder, which needs no plugin."""
    given = ["build", "--quiet", "--force-rm", "--tag", tag, "--file", str(dockerfile)]
    if network:
        given += ["--network", network]
    for key, value in (args or {}).items():
        given += ["--build-arg", f"{key}={value}"]
    for key, value in (labels or {}).items():
        given += ["--label", f"{key}={value}"]
    docker(*given, str(context), timeout=BUILD_TIMEOUT, env={"DOCKER_BUILDKIT": "0"})


# --- Hosts and addresses (no I/O) ---


Role = Literal["db", "proxy", "extra"]

NETWORK = "kbpg-lab"
PREFIX = "kbpg-"
LABEL = "kbpg.lab"
DIRECTORY_LABEL = "kbpg.lab.directory"
ROLE_LABEL = "kbpg.lab.role"

# The last octets match the addresses in the shipped inventory.yaml
DEFAULT_HOSTS: tuple[tuple[str, Role, int], ...] = (
    ("db-master-01", "db", 120),
    ("db-slave-01", "db", 121),
    ("db-slave-02", "db", 122),
    ("haproxy-01", "proxy", 11),
    ("haproxy-02", "proxy", 12),
)
FIRST_EXTRA_OCTET = 200
DEFAULT_SUBNETS = tuple(
    IPv4Network(text)
    for text in ("172.29.77.0/24", "172.30.77.0/24", "172.28.77.0/24", "192.168.177.0/24", "10.177.77.0/24")
)
# The default inventory's network, which may contain real servers.
FORBIDDEN_SUBNET = IPv4Network("10.0.0.0/24")


@dataclass(frozen=True)
class LabHost:
    """One lab host: a container on this machine that simulates a server."""

    name: str
    role: Role
    address: str

    @property
    def container(self) -> str:
        return PREFIX + self.name


def lab_id(directory: Path) -> str:
    """Return the value of the label on everything that belongs to the lab of `directory`."""
    return hashlib.sha256(str(directory.resolve()).encode()).hexdigest()[:12]


def assign_host_addresses(
    subnet: IPv4Network, extra: Iterable[str] = (), taken: Collection[str] = ()
) -> list[LabHost]:
    """Return the five hosts of `subnet`, then one for each name of `extra`.

    `taken` holds the addresses of extra hosts from an earlier `kbpg lab up`.
    """
    placed = [
        LabHost(name, role, str(subnet.network_address + number)) for name, role, number in DEFAULT_HOSTS
    ]
    free = (str(subnet.network_address + number) for number in range(FIRST_EXTRA_OCTET, 255))
    for name in extra:
        address = next((a for a in free if a not in taken), None)
        if address is None:
            raise UsageError(f"no free address for the extra host {name}")
        placed.append(LabHost(name, "extra", address))
    return placed


def choose_subnet(requested: IPv4Network | None, taken: Collection[IPv4Network]) -> IPv4Network:
    """Return the subnet for a new lab: `requested`, or the first default that overlaps nothing in `taken`.

    Raises UsageError when `requested` cannot be used, or when nothing is free.
    """
    if requested is None:
        for candidate in DEFAULT_SUBNETS:
            if not any(candidate.overlaps(other) for other in taken):
                return candidate
        raise UsageError(
            "all default lab subnets are in use on this machine", hint="specify another with --subnet"
        )
    if requested.prefixlen != 24 or not requested.is_private:
        raise UsageError(f"the lab's subnet must be a private /24: {requested}")
    if requested.overlaps(FORBIDDEN_SUBNET):
        raise UsageError(f"the lab cannot use {FORBIDDEN_SUBNET}, which is the default inventory's network")
    for other in taken:
        if requested.overlaps(other):
            raise UsageError(f"{requested} overlaps {other}, which is in use on this machine")
    return requested


def parse_subnet(text: str) -> IPv4Network:
    """Return `text` as a network; raises UsageError."""
    try:
        return IPv4Network(text)
    except ValueError as exc:
        raise UsageError(f"invalid subnet: {text}", hint="use the form 172.29.77.0/24") from exc


# --- Running a lab host ---


# What a nested Docker daemon needs if `--privileged` is refused because the outer daemon itself lacks a capability.
# CAP_SYS_TIME is deliberately omitted: the hosts share this machine's clock.
CAPABILITIES = (
    "AUDIT_CONTROL", "DAC_READ_SEARCH", "IPC_LOCK", "IPC_OWNER", "LEASE", "LINUX_IMMUTABLE", "NET_ADMIN",
    "NET_BROADCAST", "SYS_ADMIN", "SYS_BOOT", "SYS_NICE", "SYS_PACCT", "SYS_PTRACE", "SYS_RAWIO",
    "SYS_TTY_CONFIG", "SYSLOG",
)  # fmt: skip
UNCONFINED = ("seccomp=unconfined", "apparmor=unconfined", "systempaths=unconfined")
# Seconds for a host to stop its containers and its daemon before `docker restart` kills it.
SHUTDOWN_SECONDS = 30


def detect_privilege_arguments(image: str) -> list[str]:
    """Return the arguments that let `image` run a Docker daemon, after testing whether `--privileged` works."""
    try:
        docker("run", "--rm", "--privileged", "--network", "none", "--entrypoint", "true", image)
    except DockerError:
        return capability_arguments(docker("info", "--format", "{{.CgroupVersion}}"))
    return ["--privileged"]


def capability_arguments(cgroup_version: str) -> list[str]:
    """Return the arguments that replace `--privileged`; `cgroup_version` is `1` or `2`."""
    arguments = [f"--cap-add={name}" for name in CAPABILITIES]
    arguments += [f"--security-opt={option}" for option in UNCONFINED]
    if cgroup_version == "1":
        arguments.append("--volume=/sys/fs/cgroup:/sys/fs/cgroup:rw")
    return arguments


def run_arguments(
    host: LabHost, image: str, lab: str, directory: str, public_key: str, privileged: list[str]
) -> list[str]:
    """Return the arguments of `docker` that create and start `host`."""
    return [
        "run", "--detach",
        "--name", host.container,
        "--hostname", host.name,
        "--label", f"{LABEL}={lab}",
        "--label", f"{DIRECTORY_LABEL}={directory}",
        "--label", f"{ROLE_LABEL}={host.role}",
        "--network", NETWORK,
        "--ip", host.address,
        # A stale pid file there keeps dockerd from starting after a power cut.
        "--tmpfs", "/run:exec,mode=755",
        # An anonymous volume, because overlayfs cannot be nested.
        "--volume", "/var/lib/docker",
        # For `reboot` inside the host. `docker kill` and `docker stop` still leave it off.
        "--restart", "on-failure",
        "--stop-timeout", str(SHUTDOWN_SECONDS),
        "--env", f"KBPG_AUTHORIZED_KEY={public_key}",
        *privileged,
        image,
    ]  # fmt: skip


# --- The lab network: an isolated bridge ---


@dataclass(frozen=True)
class Network:
    """The existing lab network: the lab that owns it, and the addresses of its running containers."""

    lab: str
    directory: str
    subnet: IPv4Network
    running: dict[str, str]


def parse_network(document: dict[str, Any]) -> Network:
    """Parse one element of the output of `docker network inspect`; `running` maps container to address."""
    labels = document.get("Labels") or {}
    if LABEL not in labels:
        raise Refused(
            f"the Docker network {NETWORK} was not created by `kbpg lab up`", hint="remove or rename it"
        )
    return Network(
        lab=labels[LABEL],
        directory=labels.get(DIRECTORY_LABEL, ""),
        subnet=IPv4Network(document["IPAM"]["Config"][0]["Subnet"]),
        running={
            c["Name"]: c["IPv4Address"].split("/")[0] for c in (document.get("Containers") or {}).values()
        },
    )


def find_network_of_lab(lab: str) -> Network | None:
    """Return this lab's network, or None if there is none. Raises Refused if another network has its name."""
    found = inspect("network", NETWORK)
    network = parse_network(found[0]) if found else None
    if network and network.lab != lab:
        raise Refused(
            f"the Docker network {NETWORK} belongs to another lab: {network.directory}",
            hint=f"kbpg lab down --dir {network.directory}",
        )
    return network


def create_network(lab: str, directory: str, requested: IPv4Network | None) -> IPv4Network:
    """Create the lab's network and return its subnet. Raises UsageError if `requested` is not available."""
    subnet = choose_subnet(requested, subnets_in_use())
    docker(
        "network", "create", "--internal", "--subnet", str(subnet),
        "--label", f"{LABEL}={lab}", "--label", f"{DIRECTORY_LABEL}={directory}", NETWORK,
    )  # fmt: skip
    return subnet


def subnets_in_use() -> list[IPv4Network]:
    """Return the IPv4 networks of this machine's Docker networks and routes."""
    names = docker("network", "ls", "--quiet").split()
    found = [
        config["Subnet"]
        for network in inspect("network", *names)
        for config in network["IPAM"]["Config"] or []
        if "." in config.get("Subnet", "")
    ]
    return [IPv4Network(text, strict=False) for text in found] + _routed_subnets()


def _routed_subnets() -> list[IPv4Network]:
    if not shutil.which("ip"):
        return []
    completed = subprocess.run(
        ["ip", "-json", "-4", "route"], capture_output=True, text=True, timeout=10, check=False
    )
    if completed.returncode:
        return []
    targets = [route["dst"] for route in json.loads(completed.stdout or "[]")]
    return [IPv4Network(target, strict=False) for target in targets if target != "default"]
