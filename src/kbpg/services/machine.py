"""What a host is: its system, memory, processors, disks and clock, as it says itself."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from kbpg.engine.facts import CallFact, Facts, NotKnown, ShellFact
from kbpg.engine.model import Site
from kbpg.hosts.host import Output, Reader
from kbpg.services.data_directory import read_record

# --- Its distribution, architecture, Docker, time service and limits ---


ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""Docker's names of the architectures that the base images are published for, by the kernel's."""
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
"""linux/capability.h: who has the first may raise hard limits, up to fs.nr_open for open files; the second sets the
clock."""
MACHINE_BELOW = "the machine below"
"""Who keeps the clock of a host that may not set it: a container has that of the machine it runs on."""
_INFO = (
    '{"version":{{json .ServerVersion}},"root":{{json .DockerRootDir}},"security":{{json .SecurityOptions}},'
    '"live_restore":{{json .LiveRestoreEnabled}},"swarm":{{json .Swarm.LocalNodeState}}}'
)


@dataclass(frozen=True)
class Daemon:
    """What Docker says of itself.

    `kind` is "docker", or what kbpg cannot use in its place: "podman", "snap", "rootless". `security` are its
    security options by name, such as "userns". `swarm`: whether it is a member of one.
    """

    kind: str = "docker"
    security: frozenset[str] = frozenset()
    live_restore: bool = False
    swarm: bool = False


@dataclass(frozen=True)
class System:
    """`docker`: "missing", "silent" (no answer from the daemon) or its version; `open_files`: what a container may
    get at most; `inherited_files`: what it gets where nobody says how many. `apparmor`: whether the program that
    loads profiles is there, where the kernel asks for them. `private_root`: a container that has `/` never sees what
    is mounted later, as on hosts without systemd. `docker_disabled`: systemd does not start it at boot."""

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
    daemon: Daemon = field(default_factory=Daemon)
    private_root: bool = False
    docker_disabled: bool = False

    @property
    def remapped(self) -> bool:
        """Return whether users in containers are others on the host (`userns-remap`), unless a container says no."""
        return "userns" in self.daemon.security

    @property
    def debian(self) -> bool:
        """Return whether this is Debian, Ubuntu or a relative, with apt: where packages can be installed."""
        family = {self.id, *self.like.split()}
        return self.apt and bool(family & {"debian", "ubuntu"})

    @property
    def unconfinable(self) -> bool:
        """Return whether Docker starts no container for want of AppArmor's program.

        Before version 23 it loads its profile wherever the kernel has AppArmor; later ones look for the program first
        (HostSupports in containerd's pkg/apparmor).
        """
        return not self.apparmor and (0, 0) < version(self.docker) < (23, 0)


CAPABILITIES = "sed -n 's/^CapEff:[[:space:]]*/capabilities=/p' $d/status"
"""What the process `$d` may do, in hexadecimal. bash reads a line by going back in the file, whose beginning may have
another length by then: `while read` loses lines of a busy process.
"""


@dataclass(frozen=True)
class SystemFact(ShellFact[System]):
    """What the host is."""

    asks_docker = True

    @property
    def script(self) -> str:
        """Return the fragment: `name=value` lines; one pass over /proc without starting a process."""
        services = "|".join(sorted(TIME_SERVICES))
        return (
            "if [ -r /etc/os-release ]; then . /etc/os-release; fi; "
            'echo "id=$ID"; echo "like=$ID_LIKE"; echo "name=$PRETTY_NAME"; echo "machine=$(uname -m)"; '
            "command -v apt-get >/dev/null && echo apt=yes; "
            '[ -d /run/systemd/system ] && echo "boot=$(systemctl is-enabled docker.service 2>/dev/null)"; '
            # What it prints beside the answer, such as a warning about its own configuration, is no part of it
            "if command -v docker >/dev/null; then "
            f"v=$(docker info --format '{_INFO}' 2>/dev/null) && echo \"info=$v\" || "
            '{ echo docker=silent; echo "client=$(docker --version 2>/dev/null)"; '
            "said=$(docker version --format '{{.Server.Version}}' 2>&1 >/dev/null); "
            'echo "docker_error=$(printf %s "$said" | tail -n 1)"; }; fi; '
            "d= r= t=; for p in /proc/[0-9]*; do { read -r c <$p/comm; } 2>/dev/null || continue; "
            f'case $c in {services}) echo "time_service=$c";; '
            'dockerd) [ "$d" ] || d=$p;; rootlesskit) echo rootless=yes;; vmtoolsd) t=1;; '
            # Who starts the containers hands its limits down: of several, Docker's own, or the system's service
            "containerd) grep -qs '/containerd[.]service$' $p/cgroup && r=$p || r=${r:-$p};; esac; done; "
            '[ "$t" ] && [ "$(vmware-toolbox-cmd timesync status 2>/dev/null)" = Enabled ] && '
            "echo time_service=vmtoolsd; "
            # The daemon that this host's Docker talks to, should there be several
            "{ read -r pid </run/docker.pid || :; } 2>/dev/null; "
            '[ "$pid" ] && [ -r /proc/$pid/limits ] && d=/proc/$pid; pid=; '
            "{ read -r pid </run/docker/containerd/containerd.pid || :; } 2>/dev/null; "
            '[ "$pid" ] && [ -r /proc/$pid/limits ] && r=/proc/$pid; d=${r:-${d:-/proc/self}}; '
            'while read -r a b c soft hard _; do [ "$a$b$c" = Maxopenfiles ] && echo "hard=$hard"; done <$d/limits; '
            f"{CAPABILITIES}; "
            # dash's `read` reads single bytes, of which /proc/sys gives the first alone
            'echo "nr_open=$(cat /proc/sys/fs/nr_open)"; '
            # Fields of proc(5): the fifth is the mount point, propagation begins at the seventh
            r"m=$(sed -n 's|^\([^ ]* \)\{4\}/ [^ ]*||p' /proc/self/mountinfo | tail -n 1); "
            'case $m in *" shared:"*|*" master:"*) ;; *) echo root=private;; esac; '
            "{ read -r a </sys/module/apparmor/parameters/enabled; } 2>/dev/null && "
            '[ "$a" = Y ] && [ ! -x /sbin/apparmor_parser ] && echo apparmor=missing; :'
        )

    def parse(self, output: Output) -> System:
        """Read the answer."""
        said = dict(line.split("=", 1) for line in output.stdout.splitlines() if "=" in line)
        if not {"hard", "capabilities"} <= said.keys():
            raise NotKnown("Docker's daemon ended while it was looked at")
        info = read_record(said.get("info"))
        most = int(said["nr_open"])
        hard = min(int(said["hard"]), most) if said["hard"].isdigit() else most
        capabilities = int(said["capabilities"], 16)
        own_clock = capabilities >> CAP_SYS_TIME & 1
        return System(
            id=said.get("id", ""),
            like=said.get("like", ""),
            name=said.get("name") or said.get("id") or "an unknown system",
            machine=said["machine"],
            apt="apt" in said,
            docker=str(info.get("version") or "silent") if "info" in said else said.get("docker", "missing"),
            docker_error=said.get("docker_error", ""),
            time_service=said.get("time_service", "" if own_clock else MACHINE_BELOW),
            open_files=most if capabilities >> CAP_SYS_RESOURCE & 1 else hard,
            inherited_files=hard,
            apparmor="apparmor" not in said,
            daemon=_daemon(said, info),
            private_root="root" in said,
            docker_disabled=said.get("boot") == "disabled",
        )


def architecture_of(facts: Facts, host: str) -> str:
    """Return Docker's name for a host's CPU architecture; "" if it is unknown."""
    system = facts.known(SystemFact(), host)
    return ARCHITECTURES.get(system.machine, "") if system else ""


def system_of(site: Site) -> System | None:
    """Return what this place's host is, asked anew where it was forgotten; None where it does not tell."""
    fact = SystemFact()
    return site.facts.known(fact) or site.look({site.place: (fact,)}).known(fact)


def _daemon(said: dict[str, str], info: dict[str, Any]) -> Daemon:
    """Return the daemon, by what `docker info` shows and, where it fails, by who else could be meant."""
    options = [str(option).split(",")[0] for option in info.get("security") or ()]
    security = frozenset(option.removeprefix("name=") for option in options)
    root, client = str(info.get("root") or ""), said.get("client", "").lower()
    kind = "docker"
    if "podman" in client or root.endswith("/containers/storage"):
        kind = "podman"
    elif root.startswith("/var/snap/"):
        kind = "snap"
    elif "rootless" in security or (not info and "rootless" in said):
        kind = "rootless"
    return Daemon(
        kind, security, bool(info.get("live_restore")), info.get("swarm") not in (None, "", "inactive")
    )


def version(text: str) -> tuple[int, int]:
    """Return the first two numbers of Docker's version, such as 26.1.5+dfsg1; zeros where there are none."""
    found = re.match(r"(\d+)\.(\d+)", text)
    return (int(found[1]), int(found[2])) if found else (0, 0)


# --- What a host has to offer PostgreSQL: memory, processors, and the size of the file system ---


UNLIMITED = 1 << 60
"""Bytes: control groups spell "no limit" as max, or as a number near 2**63."""


@dataclass(frozen=True)
class Hardware:
    """Memory in bytes (the control group's limit where there is one) and processors."""

    memory: int
    cores: int


@dataclass(frozen=True)
class HardwareFact(ShellFact[Hardware]):
    """Memory and processors that this host may use."""

    @property
    def script(self) -> str:
        """Return the fragment: total kB, limits of control groups v2 and v1, processors."""
        groups = "/sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes"
        return f"awk '/^MemTotal/ {{print $2 * 1024}}' /proc/meminfo; nproc; cat {groups} 2>/dev/null; true"

    def parse(self, output: Output) -> Hardware:
        """Read the answer."""
        total, cores, *limits = output.stdout.split()
        numbers = [int(limit) for limit in limits if limit.isdigit() and int(limit) < UNLIMITED]
        return Hardware(min([int(float(total)), *numbers]), int(cores))


@dataclass(frozen=True)
class DiskSizeFact(ShellFact[int]):
    """The size in bytes of the file system that holds `path`, or its nearest parent that exists."""

    path: str

    @property
    def script(self) -> str:
        """Return the fragment: blocks and their size, as statfs(2) says."""
        return (
            f"p={shlex.quote(self.path)}; "
            'while [ ! -e "$p" ] && [ -n "$p" ]; do p=${p%/*}; done; stat -f -c "%b %S" "${p:-/}"'
        )

    def parse(self, output: Output) -> int:
        """Read the answer; raises `NotKnown` where there is none, or a file system without a size."""
        words = output.stdout.split()
        size = int(words[0]) * int(words[1]) if len(words) == 2 else 0
        if size <= 0:
            raise NotKnown(
                f"the size of the file system of {self.path} is not known: {output.stderr.strip()}"
            )
        return size


def smallest_disk(facts: Facts, hosts: Sequence[str], path: str) -> int | None:
    """Return the size of the smallest file system that holds `path` on `hosts`; None where none is known."""
    found = (facts.known(DiskSizeFact(path), host) for host in hosts)
    return min((size for size in found if size is not None), default=None)


def smallest(facts: Facts, hosts: Sequence[str]) -> Hardware:
    """Return the least memory and the fewest processors of `hosts`: any of them may have to lead."""
    found = [facts.get(HardwareFact(), host) for host in hosts]
    return Hardware(min(h.memory for h in found), min(h.cores for h in found))


# --- Room on the file system that will hold a directory ---


@dataclass(frozen=True)
class Disk:
    """`at` is the directory or its nearest parent there is; `free` in bytes; `inodes` free, None where the file
    system has no fixed number; `broken` names a link to nowhere or what is no directory on the way."""

    at: str
    free: int = 0
    inodes: int | None = None
    kind: str = ""
    read_only: bool = False
    broken: str = ""


@dataclass(frozen=True)
class DiskFact(ShellFact[Disk]):
    """The file system below `path`, or below its nearest parent that exists."""

    path: str

    @property
    def script(self) -> str:
        """Return the fragment: the directory, and what statfs(2) and the mount's options say."""
        return (
            f"p={shlex.quote(self.path)}; "
            'say() { printf "%s\\n" "$1"; }; '  # echo would read a backslash in a name
            'while [ ! -e "$p" ]; do [ -L "$p" ] && { say "$p"; exit 44; }; p=${p%/*}; p=${p:-/}; done; '
            '[ -d "$p" ] || { say "$p"; exit 44; }; '
            'say "$p"; stat -f -c "%a %S %d %c %T" "$p"; '
            'm=$(stat -c %m "$p"); while read -r _ at _ options _; do [ "$at" = "$m" ] && o=$options; done '
            '</proc/mounts; say "$o"'
        )

    def parse(self, output: Output) -> Disk:
        """Read the answer."""
        lines = output.stdout.splitlines()
        if output.status == 44:
            return Disk(lines[0], broken=lines[0])
        if len(lines) < 2:
            raise NotKnown(f"{self.path}: {output.stderr.strip()}")
        blocks, size, free, total, kind = lines[1].split(" ", 4)
        options = lines[2].split(",") if len(lines) > 2 else []
        inodes = int(free) if int(total) else None
        return Disk(lines[0], int(blocks) * int(size), inodes, kind, "ro" in options)


# --- How far a host's clock is from the controller's ---


TRIES = 3
"""Readings at most; a busy controller or line makes the first one vague."""
GOOD_ENOUGH = 0.1
"""Seconds of uncertainty with which no further reading is made."""
TOLERABLE = 0.2
"""Seconds of uncertainty with which none is made of a clock that is certainly near the controller's."""
BEHIND = 0.2
"""How much of the limit a clock that is near may be behind the controller's; the rest is how much it may be ahead."""


@dataclass(frozen=True)
class Offset:
    """A host's clock minus the controller's, and by how much that may be wrong; seconds."""

    seconds: float
    uncertainty: float

    def certainly_near(self, limit: float) -> bool:
        """Return whether it is known well enough, and any two for which this is true are within `limit` seconds.

        Most of a reading's time passes before the host looks at its clock, so a vague reading seems ahead.
        """
        earliest, latest = self.seconds - self.uncertainty, self.seconds + self.uncertainty
        return (
            self.uncertainty <= TOLERABLE and -limit * BEHIND <= earliest and latest <= limit * (1 - BEHIND)
        )


@dataclass(frozen=True)
class _Question:
    """The time; `date` by its name, as everything on the host finds it."""

    key: str = "date"
    script: str = "date +%s.%N"


@dataclass(frozen=True)
class ClockFact(CallFact[Offset]):
    """The host's clock against the controller's, in an execution of its own: among other questions the answer
    would be as old as the slowest of them.

    Clocks that are certainly within `limit` seconds of each other need not be known that well. One of them and a
    third that is farther away must be told apart still, so the uncertainty is `TOLERABLE` at most. `limit` is how
    the question is asked, not which one it is: `key` has it not.
    """

    limit: float = 0.0
    key = "clock"

    def ask(self, reader: Reader) -> Offset:
        """Ask up to three times, and return the most certain reading."""
        readings: list[Offset] = []
        while len(readings) < TRIES:
            sent = time.time()
            output = reader.read([_Question()])["date"]
            reading = offset(sent, output, time.time())
            readings.append(reading)
            if reading.uncertainty <= GOOD_ENOUGH or reading.certainly_near(self.limit):
                break
        return min(readings, key=lambda reading: reading.uncertainty)


def offset(sent: float, output: Output, received: float) -> Offset:
    """Return the offset of a clock read somewhere between two of the controller's times. Raises `NotKnown`."""
    try:
        there = float(output.stdout.strip())
    except ValueError:
        said = (output.stderr or output.stdout).strip()
        raise NotKnown(f"`date +%s.%N` does not tell the time: {said[:80]}") from None
    return Offset(there - (sent + received) / 2, max(0.0, received - sent) / 2)
