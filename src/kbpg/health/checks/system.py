"""Health checks that repeat a host's preflight: clock, disks, ports, address and limits."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace

from kbpg.engine.facts import NotKnown
from kbpg.health.check import Check, CheckFunction, Observation
from kbpg.health.checks.containers import build_preflight_subject
from kbpg.health.checks.disk import check_disk_space
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.hosts import Host
from kbpg.steps.resources.preflight.hardware import check_volumes_mounted
from kbpg.steps.resources.preflight.network import check_host_address, find_taken_ports
from kbpg.steps.resources.preflight.subject import PreflightProblem, PreflightSubject
from kbpg.steps.resources.preflight.system import check_clock_skew, check_open_files_limit


def observe_preflight(
    check: Callable[[PreflightSubject], PreflightProblem | None], *, db_only: bool = False
) -> CheckFunction:
    """Return a check function that reports what would also fail the hosts' preflight."""

    def observe(snapshot: Snapshot) -> Iterable[Observation]:
        for host in snapshot.connected_hosts:
            if db_only and not snapshot.inventory.is_db(host.name):
                continue
            with suppress(NotKnown, LookupError):
                if problem := check(build_preflight_subject(snapshot, host)):
                    yield Observation(host.name, problem.text, problem.detail, problem.hint)

    return observe


def check_clocks(snapshot: Snapshot) -> Iterable[Observation]:
    for seen in observe_preflight(check_clock_skew)(snapshot):
        yield replace(seen, remedy=snapshot.format_ssh_command(seen.host, "chronyc makestep"))


def check_port_conflicts(snapshot: Snapshot) -> Iterable[Observation]:
    for host in snapshot.connected_hosts:
        if snapshot.containers(host.name) is not None:
            with suppress(NotKnown):
                yield from _observe_taken_ports(snapshot, host)


def _observe_taken_ports(snapshot: Snapshot, host: Host) -> Iterable[Observation]:
    subject = build_preflight_subject(snapshot, host)
    for part in snapshot.containers_fact(host.name).names:
        needed = [each for each in subject.needs.ports if each.container == part]
        if taken := [each for each in needed if find_taken_ports(subject, [each])]:
            first, *others = find_taken_ports(subject, taken)
            remedy = snapshot.format_ssh_command(host.name, f"ss -ltnp sport = :{taken[0].port}")
            yield Observation(host.name, first, tuple(others), remedy, part=part)


SYSTEM_CHECKS = (
    Check(
        "clock-skew",
        "the clocks are out of sync",
        Severity.CRITICAL,
        "commits and logs carry their host's time, so a point-in-time recovery can miss its target by the skew",
        "chronyc makestep",
        check_clocks,
    ),
    Check(
        "disk-full",
        "the disk is nearly full",
        Severity.WARNING,
        "PostgreSQL stops when it cannot write WAL, and a replica with a full disk cannot catch up; Docker's disk "
        "and those of the consensus store and postgresql.mounts are checked too, for free space and for free inodes",
        "free up disk space or inodes; `df -h` and `df -i` show which file system is full",
        check_disk_space,
    ),
    Check(
        "port-taken",
        "a port is in use by another process",
        Severity.CRITICAL,
        "the container that needs the port cannot listen on it",
        "ss -ltnp",
        check_port_conflicts,
    ),
    Check(
        "nofile-low",
        "the open file limit is too low",
        Severity.CRITICAL,
        "HAProxy restarts in a loop if it cannot raise its limit, and PgBouncer refuses clients",
        "raise fs.nr_open, or LimitNOFILE of containerd.service and docker.service, or lower the connection "
        "limits in the inventory",
        observe_preflight(check_open_files_limit),
    ),
    Check(
        "address-missing",
        "the host does not have the IP address given in the inventory",
        Severity.CRITICAL,
        "the services bind to that address, and the other nodes connect to it",
        "restore the address on the host, or correct it in the inventory",
        observe_preflight(check_host_address),
    ),
    Check(
        "volume-unmounted",
        "a volume is not mounted, or has been replaced",
        Severity.CRITICAL,
        "the data or backups that belong on it are missing, or are written to the disk that holds the mount point",
        "run the command that kbpg prints for {host}; never mount a volume over live data",
        observe_preflight(check_volumes_mounted),
        explained_by=("host-unreachable", "ssh-refused"),
    ),
)
