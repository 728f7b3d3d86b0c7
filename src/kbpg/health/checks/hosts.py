"""Health checks for hosts that are unreachable, slow or empty."""

from collections.abc import Iterable
from functools import partial

from kbpg.cluster.outage.state import Data
from kbpg.common.errors import AccessDenied, HostKeyError
from kbpg.health.check import Check, Observation
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot
from kbpg.steps.resources.files import DirectoryFact


def check_host_unreachable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts that are unreachable or unresponsive, except for authentication and host key errors."""
    yield from _connection_failures(snapshot, refused=False)
    for host in snapshot.connected_hosts:
        if reason := snapshot.unresponsive_reason(host.name):
            yield Observation(
                host.name,
                f"connected, but the host is not responding: {reason}",
                remedy=snapshot.format_ssh_command(host.name, "true"),
            )


def check_host_slow(snapshot: Snapshot) -> Iterable[Observation]:
    for name, slowness in snapshot.slow_hosts.items():
        if slowness.is_expected:
            continue
        yield Observation(name, slowness.describe(), remedy=snapshot.format_ssh_command(name, "vmstat 1 5"))


def _connection_failures(snapshot: Snapshot, *, refused: bool) -> Iterable[Observation]:
    """`refused` selects the hosts that reject kbpg's login, or whose host key kbpg does not trust."""
    for name, error in snapshot.unreachable.items():
        if isinstance(error, AccessDenied | HostKeyError) is refused:
            hint = (f"hint: {error.hint}",) if error.hint else ()
            yield Observation(
                name, error.reason, (*error.detail, *hint), snapshot.format_ssh_command(name, "true")
            )


def check_cluster_not_installed(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts without the cluster's directory and containers, for example after a reinstallation."""
    base = DirectoryFact(snapshot.inventory.cluster.base_dir)
    for host in snapshot.connected_hosts:
        unknown = snapshot.query_error(base, host.name)
        if (
            unknown
            or snapshot.facts.get_or_none(base, host.name) is not None
            or snapshot.containers(host.name) != {}
        ):
            continue
        seen = "it has none of the cluster's directories or containers"
        db = host.role == "db"
        if db and not snapshot.primary:
            yield Observation(host.name, seen, remedy=snapshot.way_out or "")
        else:
            will = f"rebuild {host.name} as apply-all does" + (
                ", with a copy of the primary's data" if db else ""
            )
            repair = Repair(Action.BUILD_HOST, host.name, will)
            yield Observation(host.name, seen, remedy=_install_command(snapshot, host.name), repair=repair)


def _install_command(snapshot: Snapshot, host: str) -> str:
    """A run on all hosts is refused while one is unreachable, or has unreadable data."""
    is_blocked = snapshot.unreachable or any(node.data is Data.UNREADABLE for node in snapshot.outage.nodes)
    return f"{{kbpg}} apply-all --host {host}" if is_blocked else "{kbpg} apply-all"


HOST_CHECKS = (
    Check(
        "host-unreachable",
        "host unreachable",
        Severity.CRITICAL,
        "kbpg cannot check or repair anything on this host; if the host is down, so are its cluster services",
        "ping {host}",
        check_host_unreachable,
        explained_by=(),
    ),
    Check(
        "host-slow",
        "the host is slow",
        Severity.WARNING,
        "it responds slowly: it may lack CPU time or disk bandwidth, and clients may be waiting too; whatever "
        "is listed as not checked may or may not be healthy",
        "vmstat 1 5",
        check_host_slow,
        explained_by=(),
    ),
    Check(
        "ssh-refused",
        "SSH login failed",
        Severity.CRITICAL,
        "the host is up, but kbpg cannot check or repair it",
        "ssh {host}",
        partial(_connection_failures, refused=True),
        explained_by=(),
    ),
    Check(
        "host-empty",
        "the cluster is not installed on this host",
        Severity.CRITICAL,
        "the host is new, or was reinstalled or replaced under the same name; it runs no cluster service",
        "{kbpg} apply-all",
        check_cluster_not_installed,
        explained_by=("host-unreachable", "ssh-refused", "volume-unmounted"),
    ),
)
