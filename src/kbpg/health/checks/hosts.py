"""Health checks for hosts: SSH, Docker, clocks, ports, disk space, memory, data directories and certificates."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING

from kbpg.common.errors import AccessDenied, HostKeyError
from kbpg.credentials.certificate_store import WARN_BEFORE, certificate_file_name, describe_insecure_mode
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import CONTROLLER
from kbpg.health.check import HOST_FAULT, NO_SINGLE_PRIMARY, Check, CheckFunction, Observation
from kbpg.health.checks.access import expiring_client_certificates
from kbpg.health.checks.containers import build_preflight_subject, last_log_lines
from kbpg.health.checks.disk import check_disk_space
from kbpg.health.checks.overrides import alter_system_settings, reset_parameter_remedy
from kbpg.health.checks.remedies import (
    is_rejoining,
    reinit_replica_repair,
)
from kbpg.health.finding import Action, Repair, Severity, step_repair
from kbpg.health.queries import SwappedFact
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.document import format_exact_size
from kbpg.inventory.hosts import Host
from kbpg.inventory.types import CA, CLIENT
from kbpg.services.data_directory import (
    Ownership,
    describe_data_directory,
    is_own_data_with_bad_pg_control,
    parse_json_object,
)
from kbpg.services.files import FileFact
from kbpg.services.layout import PATRONI
from kbpg.services.machine import HardwareFact, SystemFact
from kbpg.services.patroni import CLONING_STATE
from kbpg.steps.resources import preflight
from kbpg.steps.resources.files import DataDirectoryOwner, DirectoryFact, File
from kbpg.steps.resources.identity import is_adoption_in_progress
from kbpg.steps.resources.live_restore import LiveRestore, describe_daemon_json_problem
from kbpg.steps.resources.ownership import ServiceFilesOwner
from kbpg.steps.resources.preflight import (
    PreflightProblem,
    PreflightSubject,
    check_majority_has_data,
    cluster_record_fact,
    data_directory_fact,
    find_taken_ports,
)
from kbpg.steps.resources.userlist import UserlistVerifiers
from kbpg.steps.s00_credentials import HOST_CERTIFICATE_FILE, CredentialsFact, host_tls_path

if TYPE_CHECKING:
    from cryptography import x509


# --- Certificate expiry ---


def check_certificate_expiry(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the certificates that have expired or expire within `WARN_BEFORE`, by the controller's clock.

    A certificate that expires together with its CA is reported with the CA, since renewing it would not extend it.
    """
    if snapshot.taken is None:
        return
    now = datetime.fromtimestamp(snapshot.taken, UTC)
    yield from expiring_client_certificates(snapshot, now)
    ends = certificate_expiry_times(snapshot)
    last = ends.get(CA)
    bound = last is not None and last - now < WARN_BEFORE
    if last is not None and bound:
        yield _report_ca_expiry(snapshot, last, now)
    late = {name: end for name, end in ends.items() if name != CA and end - now < WARN_BEFORE}
    for name, end in late.items():
        if bound and end == last:
            continue
        if name == CLIENT:
            yield _report_client_certificate_expiry(snapshot, end, now)
        else:
            yield _report_host_certificate_expiry(snapshot, snapshot.inventory.host(name), end, now)


def certificate_expiry_times(snapshot: Snapshot) -> dict[str, datetime]:
    """Return the expiry times of the CA certificate (`CA`), kbpg's client certificate (`CLIENT`) and each host's.

    Certificates that could not be read, or were only just generated in memory, are omitted.
    """
    found = {CA: _ca_expiry(snapshot), CLIENT: _client_certificate_expiry(snapshot)}
    for host in snapshot.connected_hosts:
        path = host_tls_path(snapshot.context, host, HOST_CERTIFICATE_FILE)
        shown = snapshot.facts.get_or_none(FileFact(path), host.name)
        found[host.name] = _parse_certificate_expiry(shown.text) if shown and shown.text else None
    return {name: end for name, end in found.items() if end is not None}


def _report_host_certificate_expiry(
    snapshot: Snapshot, host: Host, ends: datetime, now: datetime
) -> Observation:
    own = snapshot.inventory.tls.certificates
    return Observation(
        host.name,
        f"{host_tls_path(snapshot.context, host, HOST_CERTIFICATE_FILE)} {_describe_expiry(ends, now)}",
        (f"issued by your own CA: first put a new certificate into {own}",) if own else (),
        "{kbpg} apply-all" if own else "",
        severity=_expiry_severity(snapshot, ends, now),
    )


def _report_client_certificate_expiry(snapshot: Snapshot, ends: datetime, now: datetime) -> Observation:
    """Report kbpg's client certificate. If the user supplies the certificates, only the user can renew it."""
    file, directory = certificate_file_name(CLIENT), _certificate_directory(snapshot)
    own = snapshot.inventory.user_certificates_path is not None
    return Observation(
        CONTROLLER,
        f"{directory}/{file} {_describe_expiry(ends, now)}",
        remedy=f"put a new {file} and its key into {directory}" if own else "",
        why="once it has expired, Patroni rejects kbpg's requests: no switchover, restart, reinit or setting change",
        severity=_expiry_severity(snapshot, ends, now),
        subject=file,
    )


def _report_ca_expiry(snapshot: Snapshot, ends: datetime, now: datetime) -> Observation:
    """Report the CA certificate. Clients must receive its replacement before it expires."""
    file, directory = certificate_file_name(CA), _certificate_directory(snapshot)
    if snapshot.inventory.user_certificates_path is not None:
        remedy = f"add the new CA to {directory}/{file}, then {{kbpg}} apply-all; see docs/tls.md for the next steps"
    else:
        remedy = "{kbpg} credentials replace-ca"
    return Observation(
        CONTROLLER,
        f"the CA certificate {directory}/{file} {_describe_expiry(ends, now)}",
        ("the certificates that it issued expire with it: credentials renew-tls does not help",),
        remedy,
        "once it has expired, clients and the cluster's services trust none of the cluster's certificates, and "
        "plan and apply-all refuse to run",
        severity=_expiry_severity(snapshot, ends, now),
        subject=file,
    )


def _expiry_severity(snapshot: Snapshot, ends: datetime, now: datetime) -> Severity:
    """Return critical only if the certificate has expired and TLS is in use."""
    late = ends <= now and snapshot.inventory.tls.mode != "off"
    return Severity.CRITICAL if late else Severity.WARNING


def _describe_expiry(ends: datetime, now: datetime) -> str:
    if ends <= now:
        return f"expired on {ends:%Y-%m-%d}"
    return f"expires on {ends:%Y-%m-%d}, in {(ends - now).days} days"


def _certificate_directory(snapshot: Snapshot) -> str:
    return str(snapshot.inventory.user_certificates_path or snapshot.inventory.pki_path)


def _client_certificate_expiry(snapshot: Snapshot) -> datetime | None:
    """Return when the controller's client certificate expires, or None if it was only just generated in memory."""
    pki = snapshot.context.pki
    made = certificate_file_name(CLIENT) in pki.fresh
    return None if made else _parse_certificate_expiry(pki.client.certificate.decode("ascii", "replace"))


def _ca_expiry(snapshot: Snapshot) -> datetime | None:
    """Return when the CA expires. In a bundle, take the first expiry among the issuers of certificates in use."""
    pki = snapshot.context.pki
    if certificate_file_name(CA) in pki.fresh:
        return None
    found = list(_parse_pem_certificates(pki.ca))
    if len(found) > 1:
        from kbpg.credentials.certificates import is_issued_by  # imports cryptography

        leaves = (pki.client, *pki.hosts.values())
        used = [each for leaf in leaves for each in _parse_pem_certificates(leaf.certificate)]
        found = [
            root for root in found if any(each != root and is_issued_by(each, root) for each in used)
        ] or found
    return min((each.not_valid_after_utc for each in found), default=None)


def _parse_certificate_expiry(text: str) -> datetime | None:
    """Return when a PEM certificate expires, or None if it cannot be parsed (`drift` reports that)."""
    return next((each.not_valid_after_utc for each in _parse_pem_certificates(text.encode())), None)


def _parse_pem_certificates(pem: bytes) -> Iterator[x509.Certificate]:
    from kbpg.credentials.certificates import (
        UnusablePemError,
        parse_certificates,  # imports cryptography
    )

    try:
        yield from parse_certificates(pem)
    except UnusablePemError:
        return


CERTIFICATE_CHECKS = (
    Check(
        "certificate-expires",
        "a certificate has expired or expires soon",
        Severity.WARNING,
        "once it has expired, the cluster's services and clients that verify it can no longer connect",
        "{kbpg} credentials renew-tls",
        check_certificate_expiry,
    ),
)


# --- Data directories ---


def check_data_directory_permissions(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the data directories with the wrong owner or mode, or that contain files of another owner."""
    for _, found in snapshot.drifted_resources(DataDirectoryOwner):
        host, change = found.placed.place, found.change
        if change is None or not isinstance(change.have, Mapping):
            continue
        node = snapshot.patroni_status(host)
        works = node is not None and node.state in ("running", "streaming")
        evidence = tuple(
            line for line in last_log_lines(snapshot, host, PATRONI) if "permission" in line.lower()
        )
        yield Observation(
            host,
            f"{snapshot.paths.pgdata}: {'; '.join(found.lines)}",
            evidence,
            f"{{kbpg}} {'step 01' if node else 'apply-all'} --host {host}",
            severity=Severity.WARNING if works else Severity.CRITICAL,
            repair=Repair(
                Action.OWN_DATA,
                host,
                f"restore the owner and mode 0700 of {snapshot.paths.pgdata}, and let Patroni start PostgreSQL",
                parameters={"path": snapshot.paths.pgdata, "container": PATRONI},
            ),
        )


def check_service_file_owners(snapshot: Snapshot) -> Iterable[Observation]:
    for _, found in snapshot.drifted_resources(ServiceFilesOwner):
        host = found.placed.place
        will = f"restore the owner of the files that the services on {host} write"
        repair = step_repair("01", host, will)
        yield Observation(host, found.lines[0].removesuffix(" → none"), repair=repair)


def check_corrupt_replica_data(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the replicas whose data belongs to this cluster but is unreadable, if the primary can replace it."""
    for host in snapshot.connected_db_hosts:
        leader = find_reinit_source(snapshot, host)
        data = snapshot.facts.get_or_none(data_directory_fact(snapshot.inventory), host)
        if not leader or data is None or is_rejoining(snapshot, host):  # pg_rewind rewrites pg_control
            continue
        streams = host in snapshot.streaming_replicas
        identifier = snapshot.facts.get(snapshot.ask.views.identifier, leader)[0][0]
        record = cluster_record_fact(snapshot.inventory).path
        yield Observation(
            host,
            f"{data.path}/global/pg_control is corrupt: PostgreSQL "
            + ("is running, but would fail to restart" if streams else "cannot start"),
            (
                describe_data_directory(data),
                f"{record} shows that the data belongs to this cluster, system identifier {identifier}",
                f"the primary {leader} has system identifier {identifier}, accepts writes and has a quorum",
                *last_log_lines(snapshot, host, PATRONI),
            ),
            severity=Severity.WARNING if streams else None,
            # A streaming replica rewrites the file at its next restartpoint, so its data is not deleted
            repair=None if streams else reinit_replica_repair(host, leader),
        )


def find_reinit_source(snapshot: Snapshot, host: str) -> str:
    """Return the primary from which this host's unreadable data can be reinitialized, or "" if there is none.

    This applies the safety conditions for replacing data as far as a snapshot allows; the repair checks them again.
    """
    inventory, leader = snapshot.inventory, snapshot.primary
    data = snapshot.facts.get_or_none(data_directory_fact(inventory), host)
    found = snapshot.facts.get_or_none(cluster_record_fact(inventory), host)
    if (
        not leader
        or host == leader
        or data is None
        or found is None
        or is_adoption_in_progress(parse_json_object(found.text))
    ):
        return ""
    owner, node = Ownership.from_record(found.text), snapshot.patroni_status(host)
    if not is_own_data_with_bad_pg_control(
        data, owner, inventory.cluster.name, inventory.versions.postgresql
    ):
        return ""
    if node is not None and node.state == CLONING_STATE:  # a base backup writes pg_control last
        return ""
    postgres = snapshot.facts.get_or_none(snapshot.ask.postgres, leader)
    member = snapshot.member_status(leader)
    if not postgres or postgres.read_only or not member or not member.has_quorum:
        return ""
    rows = snapshot.facts.get_or_none(snapshot.ask.views.identifier, leader)
    same_cluster = rows and str(rows[0][0]) == owner.system_identifier
    return leader if same_cluster and snapshot.health.state.acting_primaries == [leader] else ""


STORAGE_CHECKS = (
    Check(
        "data-permissions",
        "the data directory has the wrong owner or mode",
        Severity.CRITICAL,
        "PostgreSQL refuses to start if it does not own the data directory or other users can read it",
        "{kbpg} step 01 --host {host}",
        check_data_directory_permissions,
        explained_by=(*HOST_FAULT, "raft-rebuild-unfinished"),
    ),
    Check(
        "file-owner",
        "a service's files have the wrong owner",
        Severity.WARNING,
        "the service cannot write them, which breaks WAL archiving, backups, restores or its next start",
        "{kbpg} step 01 --host {host}",
        check_service_file_owners,
        explained_by=(*HOST_FAULT, "data-permissions"),
    ),
    Check(
        "data-unreadable",
        "the replica's data directory is corrupt",
        Severity.CRITICAL,
        "PostgreSQL cannot start without pg_control, so the replica must be reinitialized; the host's state file "
        "shows that the data is this cluster's, and a healthy primary with the same system identifier has all of it",
        "{kbpg} reinit --host {host}",
        check_corrupt_replica_data,
        explained_by=(*HOST_FAULT, *NO_SINGLE_PRIMARY, "cluster-unmanaged", "data-shared"),
    ),
)


# --- Hosts ---


MB = 1 << 20
MAX_SWAP_FRACTION = 0.05
"""How much of PostgreSQL's memory, such as that of idle connections, may be in swap, as a fraction of host memory."""


def check_host_unreachable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts that are unreachable or unresponsive, except for authentication and host key errors."""
    yield from _connection_failures(snapshot, refused=False)
    for host in snapshot.connected_hosts:
        if silent := snapshot.unresponsive_reason(host.name):
            yield Observation(
                host.name,
                f"connected, but the host is not responding: {silent}",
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


def check_docker_daemon(snapshot: Snapshot) -> Iterable[Observation]:
    for host in snapshot.connected_hosts:
        why = snapshot.query_error(snapshot.containers_fact(host.name), host.name)
        system = snapshot.facts.get_or_none(SystemFact(), host.name)
        if not why.startswith(("Docker", "no response within")) or snapshot.unresponsive_reason(host.name):
            continue
        if why == "Docker is not installed":
            yield Observation(
                host.name,
                why,
                remedy=f"{{kbpg}} step 01 --host {host.name}",
                repair=step_repair("01", host.name, f"install Docker on {host.name}"),
            )
            continue
        said = (system.docker_error,) if system and system.docker_error else ()
        yield Observation(
            host.name,
            why,
            said,
            snapshot.format_ssh_command(host.name, "systemctl restart docker"),
            repair=Repair(
                Action.START_DOCKER,
                host.name,
                f"start the Docker daemon on {host.name}, which also starts its containers",
            ),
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
        seen, db = "it has none of the cluster's directories or containers", host.role == "db"
        lost = check_majority_has_data(build_preflight_subject(snapshot, host)) if db else None
        away = [name for name in snapshot.context.db_names if name in snapshot.unreachable]
        if lost:
            yield Observation(host.name, seen, (lost.text,), lost.hint)
        elif db and not snapshot.primary and away:
            remedy = f"bring {', '.join(away)} back online first: the only copy of the data may be there"
            yield Observation(host.name, seen, remedy=remedy)
        elif db and not snapshot.primary:
            yield Observation(host.name, seen)
        else:
            will = f"rebuild {host.name} as apply-all does" + (
                ", with a copy of the primary's data" if db else ""
            )
            yield Observation(host.name, seen, repair=Repair(Action.BUILD_HOST, host.name, will))


def check_docker_live_restore(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts whose containers stop when the Docker daemon restarts."""
    for _, found in snapshot.drifted_resources(LiveRestore):
        place = found.placed.place
        system = snapshot.facts.get_or_none(SystemFact(), place)
        if system and system.docker not in ("missing", "silent"):
            will = f"set live-restore in Docker's daemon.json on {place}; the daemon applies it without a restart"
            yield Observation(
                place,
                "live-restore is off"
                if not system.daemon.live_restore
                else "live-restore is on, but not set in daemon.json: it will be off after Docker's next restart",
                repair=step_repair("01", place, will),
            )


def check_docker_config_valid(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts on which Docker is running but would fail to restart with its current configuration."""
    for host in snapshot.connected_hosts:
        if why := describe_daemon_json_problem(snapshot.facts, host.name):
            yield Observation(
                host.name, why, remedy=snapshot.format_ssh_command(host.name, "dockerd --validate")
            )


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
    for seen in observe_preflight(preflight.check_clock_skew)(snapshot):
        yield replace(seen, remedy=snapshot.format_ssh_command(seen.host, "chronyc makestep"))


def check_other_cluster_data(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the data directories that may belong to another cluster. `data-unreadable` reports corrupt ones."""
    found = observe_preflight(preflight.check_data_directory, db_only=True)(snapshot)
    return (seen for seen in found if not find_reinit_source(snapshot, seen.host))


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


def check_shared_buffers_size(snapshot: Snapshot) -> Iterable[Observation]:
    name = "shared_buffers"
    for host in snapshot.connected_db_hosts:
        hardware = snapshot.facts.get_or_none(HardwareFact(), host)
        buffers, unit, _ = snapshot.postgres_settings(host).get(name, ("", "", False))
        if not hardware or not buffers.isdigit() or unit != "8kB":
            continue
        used = int(buffers) * 8192
        if used > hardware.memory * 0.6:
            yield Observation(
                host,
                f"shared_buffers is {format_exact_size(used // MB * MB)}, but the host has only "
                f"{hardware.memory // MB} MB of memory",
                **(
                    reset_parameter_remedy(snapshot, host, name)
                    if name in alter_system_settings(snapshot, host)
                    else {}
                ),
            )


def check_swap_usage(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the db hosts where more than a small part of PostgreSQL's memory is in swap."""
    for host in snapshot.connected_db_hosts:
        hardware = snapshot.facts.get_or_none(HardwareFact(), host)
        used = snapshot.facts.get_or_none(SwappedFact(), host)
        if hardware and used and used > hardware.memory * MAX_SWAP_FRACTION:
            yield Observation(
                host,
                f"{used // MB} MB of PostgreSQL's memory is in swap; the host has {hardware.memory // MB} MB",
            )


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
        "it answers, but late: it may lack CPU time or disk bandwidth, and clients may be waiting too; whatever "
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
        "the host was reinstalled or replaced under the same name; the cluster runs without it until it is rebuilt",
        "{kbpg} apply-all",
        check_cluster_not_installed,
        explained_by=("host-unreachable", "ssh-refused", "volume-unmounted"),
    ),
    Check(
        "docker-down",
        "Docker is not responding",
        Severity.CRITICAL,
        "all cluster services on this host run in containers, and nothing restarts them without the daemon",
        "systemctl restart docker",
        check_docker_daemon,
        explained_by=("host-unreachable", "ssh-refused", "host-empty"),
    ),
    Check(
        "docker-settings",
        "Docker would fail to restart",
        Severity.WARNING,
        "it is running with the settings from its last start, but cannot read its current configuration file: "
        "after the next reboot or update, no cluster service will run on this host",
        "dockerd --validate",
        check_docker_config_valid,
    ),
    Check(
        "docker-restart",
        "restarting Docker would stop the containers",
        Severity.WARNING,
        "updating Docker restarts its daemon; with unattended upgrades, that can happen on all hosts in one night",
        "{kbpg} step 01 --host {host}",
        check_docker_live_restore,
    ),
    Check(
        "clock-skew",
        "the clocks are out of sync",
        Severity.CRITICAL,
        "each node times Raft leases by its own clock, so the leader lock can expire early or late by the skew",
        "chronyc makestep",
        check_clocks,
    ),
    Check(
        "disk-full",
        "the disk is nearly full",
        Severity.WARNING,
        "PostgreSQL stops when it cannot write WAL, and a replica with a full disk cannot catch up; Docker's disk "
        "and those of the consensus store and postgresql.mounts are checked too",
        "free up disk space; `df -h` shows which file system is full",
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
        "raise LimitNOFILE in docker.service, or lower the connection limits in the inventory",
        observe_preflight(preflight.check_open_files_limit),
    ),
    Check(
        "address-missing",
        "the host does not have the IP address given in the inventory",
        Severity.CRITICAL,
        "the services bind to that address, and the other nodes connect to it",
        "correct the host's address in the inventory",
        observe_preflight(preflight.check_host_address),
    ),
    Check(
        "volume-unmounted",
        "a volume is not mounted",
        Severity.CRITICAL,
        "the data or backups on it are missing, and new files would go to the disk that holds the mount point",
        "mount it, then restart the containers on {host}",
        observe_preflight(preflight.check_volumes_mounted),
        explained_by=("host-unreachable", "ssh-refused"),
    ),
    Check(
        "memory-promised",
        "the host has less memory than the inventory specifies",
        Severity.WARNING,
        "PostgreSQL is tuned for more memory than the host has, so the OOM killer may terminate it under load",
        "lower postgresql.memory in the inventory, or remove the key",
        observe_preflight(preflight.check_memory),
    ),
    Check(
        "memory-parameters",
        "memory settings are too large for the host",
        Severity.WARNING,
        "PostgreSQL may fail to restart, or the OOM killer may terminate it under load",
        "{kbpg} step 02",
        check_shared_buffers_size,
    ),
    Check(
        "memory-swapped",
        "PostgreSQL's memory is in swap",
        Severity.WARNING,
        "queries wait for disk I/O on data that should be in memory; enabled but mostly unused swap is harmless",
        "lower postgresql.memory in the inventory, or give the host more memory",
        check_swap_usage,
        explained_by=(*HOST_FAULT, "memory-promised", "memory-parameters"),
    ),
    Check(
        "data-foreign",
        "the data directory belongs to another cluster",
        Severity.CRITICAL,
        "this cluster's data directory contains another cluster's PostgreSQL data; kbpg does not modify it",
        "find out which cluster the data belongs to, and move it elsewhere",
        check_other_cluster_data,
        explained_by=(*HOST_FAULT, "cluster-unmanaged"),
    ),
    Check(
        "identity-differs",
        "system identifiers differ between hosts",
        Severity.CRITICAL,
        "the data directories belong to different clusters: one cannot be a replica of the other",
        "find out which host has the correct data",
        observe_preflight(preflight.check_system_identifiers, db_only=True),
        explained_by=("host-unreachable", "docker-down", "data-foreign"),
    ),
)


# --- Permissions of secret files ---


def check_secret_file_permissions(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the files that should have mode 0600 but are accessible to other users."""
    for step, item in snapshot.placed:
        resource = item.resource
        if not isinstance(resource, File) or isinstance(resource, UserlistVerifiers) or resource.mode & 0o077:
            continue
        found = snapshot.facts.get_or_none(FileFact(resource.path, resource.secret), item.place)
        if found is None or not found.mode & 0o077:
            continue
        yield Observation(
            item.place,
            f"{resource.path} has mode {found.mode:04o}, not {resource.mode:04o}",
            remedy=f"{{kbpg}} step {step.number:02d} --host {item.place}",
            repair=step_repair(f"{step.number:02d}", item.place, f"set owner and mode of {resource.path}"),
            subject=resource.path,
        )
    path = snapshot.inventory.credentials_path
    own = snapshot.facts.get_or_none(CredentialsFact.from_context(snapshot.context), CONTROLLER)
    if own is not None and own.mode is not None and own.mode & 0o077:
        will = f"set the mode of {path}"
        yield Observation(
            CONTROLLER,
            f"{path} has mode {own.mode:04o}, not 0600",
            remedy=shlex.join(["chmod", "600", str(path)]),
            repair=step_repair("00", CONTROLLER, will),
            subject=str(path),
        )
    yield from _check_private_key_permissions(snapshot)


def _check_private_key_permissions(snapshot: Snapshot) -> Iterable[Observation]:
    """Report certificate keys on the controller, or their directory, that other users can access.

    There is no automatic repair, because every command that makes changes refuses to use such a key.
    """
    exposed = snapshot.context.pki.exposed
    if not exposed:
        return
    seen = [describe_insecure_mode(path, mode) for path, mode in exposed.items()]
    more = f", and {len(seen) - 1} more" if len(seen) > 1 else ""
    yield Observation(
        CONTROLLER,
        f"{seen[0]}{more}",
        (
            *seen[1:],
            "commands that make changes, including kbpg diagnose repair, refuse to run until this is fixed",
        ),
        shlex.join(["chmod", "go=", *map(str, exposed)]),
        why="anyone who reads a key can impersonate its owner (a host, or kbpg); with ca.key, any of them",
        subject="keys",
    )


SECURITY_CHECKS = (
    Check(
        "secrets-readable",
        "a file with secrets is readable by other users",
        Severity.WARNING,
        "other users of the machine can read the cluster's passwords",
        "chmod 600 FILE",
        check_secret_file_permissions,
    ),
)
