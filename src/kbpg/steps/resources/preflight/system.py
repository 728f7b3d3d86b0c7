"""Preflight checks of the operating system, Docker and the clock."""

import statistics
from collections.abc import Mapping

from kbpg.services.machine import ARCHITECTURES, ClockFact, ClockOffset, SystemFact, parse_docker_version
from kbpg.steps.resources.preflight.subject import PreflightProblem, PreflightSubject


def excessive_clock_skew(here: str, offsets: Mapping[str, ClockOffset], limit: float) -> float | None:
    """Return the offset in seconds of host `here` from the median of all hosts if it is a problem, else None.

    It is a problem if another host's clock differs by more than `limit` plus the uncertainty of both readings, and
    that host is no farther from the median.
    """
    mine = offsets[here]
    median = statistics.median(each.seconds for each in offsets.values())
    offset = mine.seconds - median
    for other in offsets.values():
        certain = abs(mine.seconds - other.seconds) - mine.uncertainty - other.uncertainty
        if certain > limit and abs(offset) >= abs(other.seconds - median) - 1e-9:
            return offset
    return None


OLDEST_DOCKER = (20, 10)
"""The oldest Docker version that kbpg was tested with."""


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
    offset = excessive_clock_skew(subject.host.name, subject.get_fact_by_host(ClockFact()), limit)
    if offset is None:
        return None
    direction = "ahead of" if offset > 0 else "behind"
    return PreflightProblem(
        f"{abs(offset):.3f} s {direction} the other hosts, at most {limit:g} s is allowed",
        "on the host: `chronyc tracking`, `chronyc makestep`; recovery targets and logs depend on the clock",
    )


def check_open_files_limit(subject: PreflightSubject) -> PreflightProblem | None:
    """Each container can open as many files as its service needs; with fewer, HAProxy restarts in a loop."""
    limit = subject.get_fact(SystemFact()).open_files
    short = {name: need for name, need in subject.needs.open_files.items() if need > limit}
    if not short:
        return None
    required = ", ".join(f"{need} for {name}" for name, need in short.items())
    return PreflightProblem(
        f"containers can open at most {limit} files; required: {required}",
        "raise fs.nr_open, or LimitNOFILE of containerd.service and docker.service, or lower the connection limits "
        "in the inventory",
    )
