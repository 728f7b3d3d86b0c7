"""Facts about a host: its operating system, memory, CPUs, disks and clock."""

import re
import shlex
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from kbpg.common.local import load_host_script
from kbpg.engine.facts import CallFact, Facts, NotKnown, ShellFact
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output, Reader
from kbpg.services.data_directory import parse_json_object

# --- Distribution, architecture, Docker, time service and limits ---


ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""The architectures that the base images are published for: Docker's name by the kernel's."""
TIME_SERVICES = frozenset(
    {
        "VBoxService",  # VirtualBox's guest additions
        "chronyd",
        "ntp-daemon",  # ntpd-rs
        "ntpd",  # the classic one, ntpsec, openntpd, busybox
        "ntpsec",
        "phc2sys",
        "ptp4l",
        "sfptpd",
        "systemd-timesyn",
        "timemaster",
    }
)
"""Processes that discipline the clock, as /proc/PID/comm spells them (15 characters)."""
CAP_SYS_RESOURCE, CAP_SYS_TIME = 24, 25
"""From linux/capability.h. The first allows raising hard limits (for open files, up to fs.nr_open), the second
setting the clock."""
CONTAINER_HOST_CLOCK = "the container host"
"""The time service of a host that may not set its clock: a container uses the clock of the machine it runs on."""
_DOCKER_INFO_FORMAT = (
    '{"version":{{json .ServerVersion}},"root":{{json .DockerRootDir}},"security":{{json .SecurityOptions}},'
    '"live_restore":{{json .LiveRestoreEnabled}},"swarm":{{json .Swarm.LocalNodeState}}}'
)


@dataclass(frozen=True)
class DockerDaemon:
    """The Docker daemon.

    `kind` is "docker", or one of the unsupported variants "podman", "snap" and "rootless". `security` has the names
    of its security options, such as "userns". `swarm` is whether it is a swarm member.
    """

    kind: str = "docker"
    security: frozenset[str] = frozenset()
    live_restore: bool = False
    swarm: bool = False
    root: str = "/var/lib/docker"
    """Its data directory."""


@dataclass(frozen=True)
class System:
    """A host's operating system and Docker installation.

    `docker` is "missing", "silent" (the daemon is not responding) or the version. `open_files` is the highest limit
    that a container can get, `inherited_files` the limit that it gets by default. `apparmor` is False if the kernel
    has AppArmor enabled but apparmor_parser is missing. With `private_root`, a container that mounts `/` does not see
    later mounts, as on hosts without systemd. With `docker_disabled`, systemd does not start Docker at boot.
    """

    id: str
    like: str
    name: str
    machine: str
    apt: bool
    docker: str
    docker_error: str
    time_service: str
    open_files: int
    inherited_files: int = 1 << 20
    apparmor: bool = True
    daemon: DockerDaemon = field(default_factory=DockerDaemon)
    private_root: bool = False
    docker_disabled: bool = False

    @property
    def has_userns_remap(self) -> bool:
        """Return whether Docker remaps container users (`userns-remap`), unless a container opts out."""
        return "userns" in self.daemon.security

    @property
    def is_debian_based(self) -> bool:
        """Return whether this is Debian, Ubuntu or a derivative with apt, so that kbpg can install packages."""
        family = {self.id, *self.like.split()}
        return self.apt and bool(family & {"debian", "ubuntu"})

    @property
    def lacks_required_apparmor_parser(self) -> bool:
        """Return whether Docker cannot start containers because apparmor_parser is missing.

        Before version 23, Docker loads its profile whenever the kernel has AppArmor; later versions check for the
        parser first (HostSupports in containerd's pkg/apparmor).
        """
        return not self.apparmor and (0, 0) < parse_docker_version(self.docker) < (23, 0)


CAPABILITIES_SCRIPT = "sed -n 's/^CapEff:[[:space:]]*/capabilities=/p' $d/status"
"""Prints the capabilities of process `$d` in hexadecimal. `while read` would lose lines for a busy process: bash
seeks back in the file after each line, and the preceding lines may have changed length by then.
"""


@dataclass(frozen=True)
class SystemFact(ShellFact[System]):
    asks_docker = True

    @property
    def script(self) -> str:
        arguments = shlex.join((f"|{'|'.join(sorted(TIME_SERVICES))}|", _DOCKER_INFO_FORMAT))
        return f"set -- {arguments}\n{load_host_script('system.sh')}{CAPABILITIES_SCRIPT}; :"

    def parse(self, output: Output) -> System:
        values = dict(line.split("=", 1) for line in output.stdout.splitlines() if "=" in line)
        if not {"hard", "capabilities"} <= values.keys():
            raise NotKnown("the Docker daemon exited while it was being inspected")
        info = parse_json_object(values.get("info"))
        most = int(values["nr_open"])
        hard = min(int(values["hard"]), most) if values["hard"].isdigit() else most
        capabilities = int(values["capabilities"], 16)
        own_clock = capabilities >> CAP_SYS_TIME & 1
        return System(
            id=values.get("id", ""),
            like=values.get("like", ""),
            name=values.get("name") or values.get("id") or "an unknown system",
            machine=values["machine"],
            apt="apt" in values,
            docker=str(info.get("version") or "silent")
            if "info" in values
            else values.get("docker", "missing"),
            docker_error=values.get("docker_error", ""),
            time_service=values.get("time_service", "" if own_clock else CONTAINER_HOST_CLOCK),
            open_files=most if capabilities >> CAP_SYS_RESOURCE & 1 else hard,
            inherited_files=hard,
            apparmor="apparmor" not in values,
            daemon=_parse_docker_daemon(values, info),
            private_root="root" in values,
            docker_disabled=values.get("boot") == "disabled",
        )


def cpu_architecture(facts: Facts, host: str) -> str:
    """Return Docker's name for a host's CPU architecture; "" if it is unknown."""
    system = facts.get_or_none(SystemFact(), host)
    return ARCHITECTURES.get(system.machine, "") if system else ""


def read_system_info(runtime: Runtime) -> System | None:
    """Return the `System` of the site's host, reading it again if it is not cached; None if it cannot be read."""
    fact = SystemFact()
    return runtime.facts.get_or_none(fact) or runtime.read(fact, runtime.place)


def _parse_docker_daemon(values: dict[str, str], info: dict[str, Any]) -> DockerDaemon:
    """Identify the daemon from `docker info` or, if that failed, from the client and the running processes."""
    options = [str(option).split(",")[0] for option in info.get("security") or ()]
    security = frozenset(option.removeprefix("name=") for option in options)
    root = str(info.get("root") or "")
    client = values.get("client", "").lower()
    kind = "docker"
    if "podman" in client or root.endswith("/containers/storage"):
        kind = "podman"
    elif root.startswith("/var/snap/"):
        kind = "snap"
    elif "rootless" in security or (not info and "rootless" in values):
        kind = "rootless"
    return DockerDaemon(
        kind,
        security,
        bool(info.get("live_restore")),
        info.get("swarm") not in (None, "", "inactive"),
        root or DockerDaemon.root,
    )


def parse_docker_version(text: str) -> tuple[int, int]:
    """Return the first two numbers of a Docker version such as 26.1.5+dfsg1; zeros if there are none."""
    found = re.match(r"(\d+)\.(\d+)", text)
    return (int(found[1]), int(found[2])) if found else (0, 0)


# --- Memory, CPUs and file system size ---


UNLIMITED = 1 << 60
"""Bytes. Control groups express "no limit" as max, or as a number near 2**63."""


@dataclass(frozen=True)
class Hardware:
    """Memory in bytes (the cgroup limit, if there is one) and the number of CPU cores."""

    memory: int
    cores: int


@dataclass(frozen=True)
class HardwareFact(ShellFact[Hardware]):
    @property
    def script(self) -> str:
        """Print total memory, the number of cores, and the memory limits of cgroup v2 and v1."""
        groups = "/sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes"
        return f"awk '/^MemTotal/ {{print $2 * 1024}}' /proc/meminfo; nproc; cat {groups} 2>/dev/null; true"

    def parse(self, output: Output) -> Hardware:
        total, cores, *limits = output.stdout.split()
        numbers = [int(limit) for limit in limits if limit.isdigit() and int(limit) < UNLIMITED]
        return Hardware(min([int(float(total)), *numbers]), int(cores))


@dataclass(frozen=True)
class DiskSizeFact(ShellFact[int]):
    """The size in bytes of the file system that holds `path`, or its nearest existing parent."""

    path: str

    @property
    def script(self) -> str:
        """Print the block count and block size. A drill's small disk is skipped, and a dangling link fails."""
        return (
            f"p={shlex.quote(self.path)}; "
            '! mountpoint -q "$p.drill" || p=${p%/*}; '
            'while [ ! -e "$p" ] && [ ! -L "$p" ] && [ -n "$p" ]; do p=${p%/*}; done; '
            'stat -f -c "%b %S" "${p:-/}"'
        )

    def parse(self, output: Output) -> int:
        """Raises `NotKnown` if there is no output, or the file system reports no size."""
        words = output.stdout.split()
        size = int(words[0]) * int(words[1]) if len(words) == 2 else 0
        if size <= 0:
            raise NotKnown(
                f"could not determine the size of the file system at {self.path}: {output.stderr.strip()}"
            )
        return size


def smallest_disk_size(facts: Facts, hosts: Sequence[str], path: str) -> int | None:
    """Return the size of the smallest file system that holds `path` on `hosts`; None if all are unknown."""
    found = (facts.get_or_none(DiskSizeFact(path), host) for host in hosts)
    return min((size for size in found if size is not None), default=None)


def minimum_hardware(facts: Facts, hosts: Sequence[str]) -> Hardware:
    """Return the least memory and the fewest cores among `hosts`, since any of them may become the primary."""
    found = [facts.get(HardwareFact(), host) for host in hosts]
    return Hardware(min(h.memory for h in found), min(h.cores for h in found))


# --- Free disk space ---


@dataclass(frozen=True)
class Disk:
    """The file system at `at`, which is the requested directory or its nearest existing parent.

    `free` is in bytes. `inodes` is the number of free inodes, None if the file system has no fixed number. `broken`
    is a component of the path that is a dangling symlink or not a directory.
    """

    at: str
    free: int = 0
    inodes: int | None = None
    kind: str = ""
    read_only: bool = False
    broken: str = ""


@dataclass(frozen=True)
class DiskFact(ShellFact[Disk]):
    """The file system that holds `path`, or its nearest existing parent."""

    path: str

    @property
    def script(self) -> str:
        """Print the directory, its statfs(2) values and its mount options."""
        return (
            f"p={shlex.quote(self.path)}; "
            'say() { printf "%s\\n" "$1"; }; '  # echo would interpret a backslash in a name
            'while [ ! -e "$p" ]; do [ -L "$p" ] && { say "$p"; exit 44; }; p=${p%/*}; p=${p:-/}; done; '
            '[ -d "$p" ] || { say "$p"; exit 44; }; '
            'say "$p"; stat -f -c "%a %S %d %c %T" "$p"; '
            'm=$(stat -c %m "$p/"); while read -r _ at _ options _; do [ "$at" = "$m" ] && o=$options; done '
            '</proc/mounts; say "$o"'
        )

    def parse(self, output: Output) -> Disk:
        lines = output.stdout.splitlines()
        if output.status == 44:
            return Disk(lines[0], broken=lines[0])
        if len(lines) < 2:
            raise NotKnown(f"{self.path}: {output.stderr.strip()}")
        blocks, size, free, total, kind = lines[1].split(" ", 4)
        options = lines[2].split(",") if len(lines) > 2 else []
        inodes = int(free) if int(total) else None
        return Disk(lines[0], int(blocks) * int(size), inodes, kind, "ro" in options)


# --- Clock offset from the controller ---


MAX_CLOCK_READINGS = 3
"""A busy controller or network makes the first reading imprecise."""
TARGET_UNCERTAINTY = 0.1
"""Seconds of uncertainty that make further readings unnecessary."""
MAX_UNCERTAINTY = 0.2
"""The same for a clock that is certainly close to the controller's."""
BEHIND_FRACTION = 0.2
"""The fraction of the limit by which a close clock may be behind the controller's; it may be ahead by the rest."""


@dataclass(frozen=True)
class ClockOffset:
    """A host's clock minus the controller's, and the uncertainty of that value, in seconds."""

    seconds: float
    uncertainty: float

    def is_certainly_within(self, limit: float) -> bool:
        """Return whether the reading is precise enough, and within `limit` seconds of any other that passes.

        Most of the round trip passes before the host reads its clock, so an imprecise reading appears to be ahead.
        """
        earliest, latest = self.seconds - self.uncertainty, self.seconds + self.uncertainty
        return (
            self.uncertainty <= MAX_UNCERTAINTY
            and -limit * BEHIND_FRACTION <= earliest
            and latest <= limit * (1 - BEHIND_FRACTION)
        )


@dataclass(frozen=True)
class _DateCommand:
    """Reads the time with the `date` on the host's PATH, like everything else on the host."""

    key: str = "date"
    script: str = "date +%s.%N"
    is_timed: bool = True


@dataclass(frozen=True)
class ClockFact(CallFact[ClockOffset]):
    """The offset of the host's clock. It is read in a command of its own, since in a batch the reading would be as
    old as the slowest command.

    Clocks that are certainly within `limit` seconds of each other need less precision. They must still be
    distinguishable from a third clock that is further off, so the uncertainty is at most `MAX_UNCERTAINTY`. `limit`
    affects only how the clock is read, so it is not part of `key`.
    """

    limit: float = 0.0
    key = "clock"

    def fetch(self, reader: Reader) -> ClockOffset:
        """Take up to three readings, and return the most precise one."""
        readings: list[ClockOffset] = []
        while len(readings) < MAX_CLOCK_READINGS:
            sent = time.time()
            output = reader.read([_DateCommand()])["date"]
            reading = compute_clock_offset(sent, output, time.time())
            readings.append(reading)
            if reading.uncertainty <= TARGET_UNCERTAINTY or reading.is_certainly_within(self.limit):
                break
        return min(readings, key=lambda reading: reading.uncertainty)


def compute_clock_offset(sent: float, output: Output, received: float) -> ClockOffset:
    """Return the offset of a clock that was read between the controller's times `sent` and `received`.

    Raises `NotKnown`.
    """
    try:
        there = float(output.stdout.strip())
    except ValueError:
        text = (output.stderr or output.stdout).strip()
        raise NotKnown(f"could not read the time with `date +%s.%N`: {text[:80]}") from None
    return ClockOffset(there - (sent + received) / 2, max(0.0, received - sent) / 2)
