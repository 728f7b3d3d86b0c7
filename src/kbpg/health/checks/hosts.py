"""Hosts: reachable, with a Docker that answers, clocks that agree, ports of their own, room and limits."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from kbpg.credentials.certificate_store import WARN_BEFORE, certificate_file, too_open
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import CONTROLLER
from kbpg.errors import AccessDenied, HostKeyError
from kbpg.health.check import HOST_FAULT, LEADERLESS, Check, Observation
from kbpg.health.checks.containers import last_lines
from kbpg.health.checks.remedies import clone, leading, overridden, reset
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.queries import SwappedFact
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.document import human_size
from kbpg.inventory.model import Host
from kbpg.inventory.types import CA, CLIENT
from kbpg.resources import preflight
from kbpg.resources.files import DataDirectoryOwner, DirectoryFact, File
from kbpg.resources.identity import adopting
from kbpg.resources.live_restore import LiveRestore, unreadable
from kbpg.resources.preflight import (
    PortsInUse,
    PreflightSubject,
    collisions,
    data_fact,
    record_fact,
    survivors,
)
from kbpg.resources.userlist import KnownLogins
from kbpg.services.data_directory import Ownership, damaged, describe, read_record
from kbpg.services.files import FileFact
from kbpg.services.layout import PATRONI
from kbpg.services.machine import HardwareFact, SystemFact
from kbpg.services.patroni import CREATING
from kbpg.steps.s00_credentials import AUTHORITY_TITLE, CredentialsFact, on_host
from kbpg.steps.s01_prepare import needs

if TYPE_CHECKING:
    from cryptography import x509


# --- Certificates: those that the hosts show to clients, kbpg's own, and the authority's are not about to expire ---


def expiring(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield what has expired, or has less than `WARN_BEFORE` left, by the controller's clock.

    A certificate that ends with its authority is told of there: a new one would not last any longer.
    """
    if snapshot.taken is None:
        return
    now = datetime.fromtimestamp(snapshot.taken, UTC)
    ends = certificate_ends(snapshot)
    last = ends.get(CA)
    bound = last is not None and last - now < WARN_BEFORE
    if last is not None and bound:
        yield _of_authority(snapshot, last, now)
    late = {name: end for name, end in ends.items() if name != CA and end - now < WARN_BEFORE}
    for name, end in late.items():
        if bound and end == last:
            continue
        if name == CLIENT:
            yield _of_client(snapshot, end, now)
        else:
            yield _of_host(snapshot, snapshot.inventory.host(name), end, now)


def certificate_ends(snapshot: Snapshot) -> dict[str, datetime]:
    """Return until when certificates are valid: the authority's (`CA`), kbpg's own (`CLIENT`), the hosts' by name.

    Left out is what is not known, and what was made in memory just now.
    """
    found = {CA: _authority_ends(snapshot), CLIENT: _client_ends(snapshot)}
    for host in snapshot.hosts:
        path = on_host(snapshot.context, host, AUTHORITY_TITLE)
        shown = snapshot.facts.known(FileFact(path), host.name)
        found[host.name] = _end(shown.text) if shown and shown.text else None
    return {name: end for name, end in found.items() if end is not None}


def _of_host(snapshot: Snapshot, host: Host, ends: datetime, now: datetime) -> Observation:
    own = snapshot.inventory.tls.certificates
    return Observation(
        host.name,
        f"{on_host(snapshot.context, host, AUTHORITY_TITLE)} {_when(ends, now)}",
        (f"issued by your own authority: put a new one into {own} first",) if own else (),
        "{kbpg} apply-all" if own else "",
        severity=_severity(snapshot, ends, now),
    )


def _of_client(snapshot: Snapshot, ends: datetime, now: datetime) -> Observation:
    """Tell of kbpg's own; where the certificates are the user's, nobody else can make a new one."""
    file, directory = certificate_file(CLIENT), _directory(snapshot)
    own = snapshot.inventory.own_certificates_path is not None
    return Observation(
        CONTROLLER,
        f"{directory}/{file} {_when(ends, now)}",
        remedy=f"put a new {file} and its key into {directory}" if own else "",
        why="once it has, Patroni takes no command of kbpg's: no switchover, restart, reinit or new setting",
        severity=_severity(snapshot, ends, now),
        subject=file,
    )


def _of_authority(snapshot: Snapshot, ends: datetime, now: datetime) -> Observation:
    """Tell of the authority: its successor has to be with the clients before."""
    file, directory = certificate_file(CA), _directory(snapshot)
    if snapshot.inventory.own_certificates_path is not None:
        remedy = (
            f"put a {file} with the new authority and certificates that it issued into {directory}, then "
            "{kbpg} apply-all, and give it to the clients"
        )
    else:
        remedy = "set tls: off in the inventory, then {kbpg} apply-all; docs/tls.md has the steps after that"
    return Observation(
        CONTROLLER,
        f"{directory}/{file}, the authority's certificate, {_when(ends, now)}",
        ("what it issued ends with it: credentials renew-tls does not help",),
        remedy,
        "once it has, clients and the cluster's own programs trust no certificate of the cluster any more, and "
        "plan and apply-all are refused",
        severity=_severity(snapshot, ends, now),
        subject=file,
    )


def _severity(snapshot: Snapshot, ends: datetime, now: datetime) -> Severity:
    """Return how bad it is: where nothing speaks TLS, nothing stops either."""
    late = ends <= now and snapshot.inventory.tls.mode != "off"
    return Severity.CRITICAL if late else Severity.WARNING


def _when(ends: datetime, now: datetime) -> str:
    if ends <= now:
        return f"expired on {ends:%Y-%m-%d}"
    return f"expires on {ends:%Y-%m-%d}, in {(ends - now).days} days"


def _directory(snapshot: Snapshot) -> str:
    return str(snapshot.inventory.own_certificates_path or snapshot.inventory.pki_path)


def _client_ends(snapshot: Snapshot) -> datetime | None:
    """Return until when the certificate on the controller is good; None where it was made in memory just now."""
    pki = snapshot.context.pki
    made = certificate_file(CLIENT) in pki.fresh
    return None if made else _end(pki.client.certificate.decode("ascii", "replace"))


def _authority_ends(snapshot: Snapshot) -> datetime | None:
    """Return until when the authority is good; of several, the first to end that issued something in use."""
    pki = snapshot.context.pki
    if certificate_file(CA) in pki.fresh:
        return None
    found = list(_certificates(pki.ca))
    if len(found) > 1:
        from kbpg.credentials.certificates import issued_by  # imports cryptography

        leaves = (pki.client, *pki.hosts.values())
        used = [each for leaf in leaves for each in _certificates(leaf.certificate)]
        found = [
            root for root in found if any(each != root and issued_by(each, root) for each in used)
        ] or found
    return min((each.not_valid_after_utc for each in found), default=None)


def _end(text: str) -> datetime | None:
    """Return until when a certificate is valid, None for a text that is none: drift tells of that."""
    return next((each.not_valid_after_utc for each in _certificates(text.encode())), None)


def _certificates(pem: bytes) -> Iterator[x509.Certificate]:
    from kbpg.credentials.certificates import (
        UnusableError,
        parse_certificates,  # imports cryptography
    )

    try:
        yield from parse_certificates(pem)
    except UnusableError:
        return


CERTIFICATE_CHECKS = (
    Check(
        "certificate-expires",
        "a certificate has expired or is about to",
        Severity.WARNING,
        "once it has, clients that verify it, and the cluster's own programs, no longer connect",
        "{kbpg} credentials renew-tls",
        expiring,
    ),
)


# --- The data directory: PostgreSQL is strict about whose it is ---


def permissions(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the data directories with a wrong owner or mode, or with files of somebody else."""
    for _, found in snapshot.differing(DataDirectoryOwner):
        host, change = found.placed.place, found.change
        if change is None or not isinstance(change.have, Mapping):
            continue
        node = snapshot.node(host)
        works = node is not None and node.state in ("running", "streaming")
        evidence = tuple(line for line in last_lines(snapshot, host, PATRONI) if "permission" in line.lower())
        yield Observation(
            host,
            f"{snapshot.paths.pgdata}: {'; '.join(found.lines)}",
            evidence,
            f"{{kbpg}} step 01 --limit {host}",
            severity=Severity.WARNING if works else Severity.CRITICAL,
            repair=Repair(
                Action.OWN_DATA,
                host,
                f"give {snapshot.paths.pgdata} back to its owner with mode 0700, and let Patroni start PostgreSQL",
                parameters={"path": snapshot.paths.pgdata, "container": PATRONI},
            ),
        )


def damaged_data(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the replicas whose data is this cluster's and cannot be read, where a leader can give them a copy."""
    for host in snapshot.db:
        leader, data = replaceable(snapshot, host), snapshot.facts.known(data_fact(snapshot.inventory), host)
        if not leader or data is None:
            continue
        streams = host in snapshot.streaming
        identifier = snapshot.facts.get(snapshot.ask.views.node, leader)[0][2]
        record = record_fact(snapshot.inventory).path
        yield Observation(
            host,
            f"{data.path}/global/pg_control is damaged: PostgreSQL "
            + ("runs, but could not start again" if streams else "cannot start on this data"),
            (
                describe(data),
                f"{record} says that it is this cluster's, system identifier {identifier}",
                f"{leader} leads {identifier}, takes writes and has a quorum",
                *last_lines(snapshot, host, PATRONI),
            ),
            severity=Severity.WARNING if streams else None,
            # One that streams writes the file anew at its next restartpoint: its data is not taken away
            repair=None if streams else clone(host, leader),
        )


def replaceable(snapshot: Snapshot, host: str) -> str:
    """Return the leader from which this host's data, unreadable and its own, can be cloned anew; "" without one.

    It is what `operations.guards.why_not_replace` asks for, as far as a diagnosis sees it; the repair looks again.
    """
    inventory, leader = snapshot.inventory, snapshot.leader
    data = snapshot.facts.known(data_fact(inventory), host)
    found = snapshot.facts.known(record_fact(inventory), host)
    if not leader or host == leader or data is None or found is None or adopting(read_record(found.text)):
        return ""
    owner, node = Ownership.of(found.text), snapshot.node(host)
    if not damaged(data, owner, inventory.cluster.name, inventory.versions.postgresql):
        return ""
    if node is not None and node.state == CREATING:  # the clone's last file is pg_control
        return ""
    rows, raft = snapshot.facts.known(snapshot.ask.views.node, leader), snapshot.raft(leader)
    if not rows or raft is None or not raft.has_quorum or leading(snapshot) != [leader]:
        return ""
    read_only, _, identifier, *_ = rows[0]
    return leader if read_only is False and str(identifier) == owner.system_identifier else ""


STORAGE_CHECKS = (
    Check(
        "data-permissions",
        "data directory with a wrong owner or mode",
        Severity.CRITICAL,
        "PostgreSQL refuses to start on a data directory that others may read or that is not its own",
        "{kbpg} step 01 --limit {host}",
        permissions,
        explained_by=(*HOST_FAULT, "raft-rebuild-unfinished"),
    ),
    Check(
        "data-unreadable",
        "the data of this replica is damaged",
        Severity.CRITICAL,
        "without its pg_control PostgreSQL cannot start; the data is this cluster's by the host's own record, and a "
        "healthy leader of the same system identifier has it all: only a new copy helps",
        "{kbpg} reinit {host}",
        damaged_data,
        explained_by=(*HOST_FAULT, *LEADERLESS, "cluster-unmanaged", "data-shared"),
    ),
)


# --- Hosts: reachable, with a Docker that answers, clocks that agree, ports of their own, room and limits ---


TIGHT, FULL = 0.10, 0.03
"""Shares of a file system that are free: below the first a warning, below the second PostgreSQL is about to stop."""
MB = 1 << 20
SWAPPED = 0.05
"""Share of a host's memory: as much of PostgreSQL's may be in swap, such as that of idle connections."""
OF_DOCKER = "without room for Docker's files no container can be replaced, and what programs say is not kept"
OF_MOUNTS = "what cannot be archived there stays on the leader's own disk, until that is full"


def unreachable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts without a connection, but those that refused kbpg itself."""
    for name, error in snapshot.unreachable.items():
        if not isinstance(error, AccessDenied | HostKeyError):
            hint = (f"hint: {error.hint}",) if error.hint else ()
            yield Observation(name, error.reason, (*error.detail, *hint), snapshot.on_host(name, "true"))
    for host in snapshot.hosts:
        if silent := snapshot.silent(host.name):
            yield Observation(
                host.name, f"connected, but then: {silent}", remedy=snapshot.on_host(host.name, "true")
            )


def refused(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts that answer but do not let kbpg in, or that kbpg does not trust."""
    for name, error in snapshot.unreachable.items():
        if isinstance(error, AccessDenied | HostKeyError):
            hint = (f"hint: {error.hint}",) if error.hint else ()
            yield Observation(name, error.reason, (*error.detail, *hint), snapshot.on_host(name, "true"))


def docker(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts whose Docker is missing or silent."""
    for host in snapshot.hosts:
        why = snapshot.why_not(snapshot.containers_fact(host.name), host.name)
        system = snapshot.facts.known(SystemFact(), host.name)
        if not why.startswith(("Docker", "no answer within")) or snapshot.silent(host.name):
            continue
        if why == "Docker is not installed":
            yield Observation(
                host.name, why, remedy=f"{{kbpg}} step 01 --limit {host.name}", repair=_apply_01(host)
            )
            continue
        said = (system.docker_error,) if system and system.docker_error else ()
        yield Observation(
            host.name,
            why,
            said,
            snapshot.on_host(host.name, "systemctl restart docker"),
            repair=Repair(
                Action.START_DOCKER,
                host.name,
                f"start the Docker daemon of {host.name}; its containers start with it",
            ),
        )


def _apply_01(host: Host) -> Repair:
    return Repair(Action.APPLY_STEP, host.name, f"install Docker on {host.name}", parameters={"step": "01"})


def empty(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts without a directory or a container of the cluster, such as one that was reinstalled."""
    base = DirectoryFact(snapshot.inventory.cluster.base_dir)
    for host in snapshot.hosts:
        unknown = snapshot.why_not(base, host.name)
        if (
            unknown
            or snapshot.facts.known(base, host.name) is not None
            or snapshot.containers(host.name) != {}
        ):
            continue
        seen, db = "nothing of the cluster is on it", host.role == "db"
        lost = survivors(subject_of(snapshot, host)) if db else None
        away = [name for name in snapshot.context.db_names if name in snapshot.unreachable]
        if lost:
            yield Observation(host.name, seen, (lost.text,), lost.hint)
        elif db and not snapshot.leader and away:
            remedy = f"bring {', '.join(away)} back first: the cluster's data may be there alone"
            yield Observation(host.name, seen, remedy=remedy)
        elif db and not snapshot.leader:
            yield Observation(host.name, seen)
        else:
            will = f"build {host.name} anew, as apply-all does" + (
                ", with a copy of the leader's data" if db else ""
            )
            yield Observation(host.name, seen, repair=Repair(Action.BUILD_HOST, host.name, will))


def restarting(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts whose containers end when Docker's daemon restarts."""
    for _, found in snapshot.differing(LiveRestore):
        place = found.placed.place
        system = snapshot.facts.known(SystemFact(), place)
        if system and system.docker not in ("missing", "silent"):
            will = f"set live-restore in Docker's daemon.json on {place}, which the daemon takes without a restart"
            yield Observation(
                place,
                "live-restore is off"
                if not system.daemon.live_restore
                else "live-restore is on, but not in daemon.json: after its next restart Docker has it off",
                repair=Repair(Action.APPLY_STEP, place, will, parameters={"step": "01"}),
            )


def unstartable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts whose Docker runs, and will not start again with its settings as they are now."""
    for host in snapshot.hosts:
        if why := unreadable(snapshot.facts, host.name):
            yield Observation(host.name, why, remedy=snapshot.on_host(host.name, "dockerd --validate"))


def subject_of(snapshot: Snapshot, host: Host) -> PreflightSubject:
    return PreflightSubject(
        snapshot.inventory, host, needs(snapshot.context, host), snapshot.facts, snapshot.context
    )


def judged(name: str) -> Callable[[Snapshot], Iterable[Observation]]:
    """Return the check that puts the preflight's of this name to every host of the roles that it is for."""
    chosen = next(check for check in preflight.CHECKS if check.name == name)

    def examine(snapshot: Snapshot) -> Iterable[Observation]:
        for host in snapshot.hosts:
            if host.role not in chosen.roles:
                continue
            try:
                problem = chosen.judge(subject_of(snapshot, host))
            except (NotKnown, LookupError):
                continue
            if problem:
                # What no run of kbpg mends: a person decides, and the hint says between what
                remedy = snapshot.on_host(host.name, "chronyc makestep") if name == "clock" else problem.hint
                yield Observation(host.name, problem.text, problem.detail, remedy)

    return examine


def foreign(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the data that is not this cluster's, or not for sure; `data-unreadable` tells of what is only damaged."""
    return (seen for seen in judged("data")(snapshot) if not replaceable(snapshot, seen.host))


def ports(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield, for each container, the ports that somebody else holds."""
    for host in snapshot.hosts:
        need = needs(snapshot.context, host)
        listeners = snapshot.facts.known(preflight.ports_fact(need), host.name)
        containers = snapshot.containers(host.name)
        for part in need.containers.names if listeners and containers is not None else ():
            mine = [each for each in need.ports if each.container == part]
            taken = collisions(mine, listeners or PortsInUse(), containers or {})
            if taken:
                port = taken[0].split(" ", 1)[0]
                remedy = snapshot.on_host(host.name, f"ss -ltnp sport = :{port}")
                yield Observation(host.name, taken[0], tuple(taken[1:]), remedy, part=part)


def disk(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield file systems with little room left: the data's, Docker's, and those of `postgresql.mounts`."""
    base, mounts = snapshot.inventory.cluster.base_dir, snapshot.inventory.postgresql.mounts
    for host in snapshot.hosts:
        asked = snapshot.ask.usage_of(snapshot.context, host.name)
        for usage in snapshot.facts.known(asked, host.name) or ():
            if usage.size <= 0 or usage.free / usage.size >= TIGHT:
                continue
            share, ours = usage.free / usage.size, usage.path == base
            yield Observation(
                host.name,
                f"{usage.free // MB} MB of {usage.size // MB} MB free ({share:.0%}) at {usage.path}",
                remedy=snapshot.on_host(host.name, "du -xhd 3", usage.path),
                why="" if ours else OF_MOUNTS if usage.path in mounts else OF_DOCKER,
                severity=Severity.CRITICAL if ours and share < FULL else Severity.WARNING,
                subject="" if ours else usage.path,
            )


def memory(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield db hosts whose memory is less than what PostgreSQL was told it may use."""
    name = "shared_buffers"
    for host in snapshot.db:
        hardware = snapshot.facts.known(HardwareFact(), host)
        buffers, unit, _ = snapshot.settings(host).get(name, ("", "", False))
        if not hardware or not buffers.isdigit() or unit != "8kB":
            continue
        used = int(buffers) * 8192
        if used > hardware.memory * 0.6:
            yield Observation(
                host,
                f"shared_buffers is {human_size(used // MB * MB)}, and the host has "
                f"{hardware.memory // MB} MB of memory",
                **(reset(snapshot, host, name) if name in overridden(snapshot, host) else {}),
            )


def swapped(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the db hosts where more than a small part of PostgreSQL's memory is in swap."""
    for host in snapshot.db:
        hardware, used = snapshot.facts.known(HardwareFact(), host), snapshot.facts.known(SwappedFact(), host)
        if hardware and used and used > hardware.memory * SWAPPED:
            yield Observation(
                host,
                f"{used // MB} MB of PostgreSQL's memory are in swap; the host has {hardware.memory // MB} MB",
            )


HOST_CHECKS = (
    Check(
        "host-unreachable",
        "host unreachable",
        Severity.CRITICAL,
        "nothing that runs there can be seen or mended; if the host is down, so is its part of the cluster",
        "ping {host}",
        unreachable,
        explained_by=(),
    ),
    Check(
        "ssh-refused",
        "the host does not let kbpg in",
        Severity.CRITICAL,
        "the host is up, but kbpg can neither look at it nor mend it",
        "ssh {host}",
        refused,
        explained_by=(),
    ),
    Check(
        "host-empty",
        "the host is empty",
        Severity.CRITICAL,
        "it was reinstalled, or replaced by another one of its name; until it is built again its part is missing",
        "{kbpg} apply-all",
        empty,
        explained_by=("host-unreachable", "ssh-refused"),
    ),
    Check(
        "docker-down",
        "Docker does not answer",
        Severity.CRITICAL,
        "all parts of the cluster on this host are containers, and without the daemon nothing restarts them",
        "systemctl restart docker",
        docker,
        explained_by=("host-unreachable", "ssh-refused", "host-empty"),
    ),
    Check(
        "docker-settings",
        "Docker will not start again",
        Severity.WARNING,
        "it runs with the settings of its last start, and cannot read its file as it is now: after the next reboot "
        "or update nothing of the cluster runs on this host",
        "dockerd --validate",
        unstartable,
    ),
    Check(
        "docker-restart",
        "a restart of Docker stops the containers",
        Severity.WARNING,
        "an update of Docker restarts its daemon; where updates come by themselves, on all hosts in one night",
        "{kbpg} step 01 --limit {host}",
        restarting,
    ),
    Check(
        "clock-skew",
        "clocks disagree",
        Severity.CRITICAL,
        "Raft's leases depend on every node's own clock: who may lead can be wrong by as much",
        "chronyc makestep",
        judged("clock"),
    ),
    Check(
        "disk-full",
        "the disk is nearly full",
        Severity.WARNING,
        "PostgreSQL stops when it cannot write WAL, and a replica without room falls behind for good; Docker's "
        "own disk and those of postgresql.mounts are looked at too",
        "free some space; `df -h` shows where it is short",
        disk,
    ),
    Check(
        "port-taken",
        "a port is taken by another process",
        Severity.CRITICAL,
        "the container that needs the port cannot serve there",
        "ss -ltnp",
        ports,
    ),
    Check(
        "nofile-low",
        "too few open files",
        Severity.CRITICAL,
        "a HAProxy that cannot raise its limit restarts for ever, and a PgBouncer refuses clients",
        "raise LimitNOFILE of docker.service, or lower the connections in the inventory",
        judged("open files"),
    ),
    Check(
        "address-missing",
        "the host does not have its address",
        Severity.CRITICAL,
        "the programs bind the address that the inventory gives the host, and the other nodes look for it there",
        "correct the host's address in the inventory",
        judged("address"),
    ),
    Check(
        "volume-unmounted",
        "a volume is not mounted",
        Severity.CRITICAL,
        "the data or the backups on it are missing, and new files would go to the disk below the mount point",
        "mount it, then restart the containers on {host}",
        judged("volumes"),
    ),
    Check(
        "memory-promised",
        "less memory than the inventory promises",
        Severity.WARNING,
        "PostgreSQL is tuned for memory that is not there: the kernel may kill it under load",
        "lower postgresql.memory in the inventory, or leave it out",
        judged("memory"),
    ),
    Check(
        "memory-parameters",
        "memory parameters larger than the host",
        Severity.WARNING,
        "PostgreSQL may not start again, or be killed by the kernel under load",
        "{kbpg} step 02",
        memory,
    ),
    Check(
        "memory-swapped",
        "PostgreSQL's memory is in swap",
        Severity.WARNING,
        "queries wait for the disk where PostgreSQL counts on memory; swap that is on and hardly used does no harm",
        "lower postgresql.memory in the inventory, or give the host more memory",
        swapped,
        explained_by=(*HOST_FAULT, "memory-promised", "memory-parameters"),
    ),
    Check(
        "data-foreign",
        "data of another cluster",
        Severity.CRITICAL,
        "PostgreSQL data that is not this cluster's stands where this cluster's belongs; kbpg does not touch it",
        "find out whose data it is, and move it away",
        foreign,
        explained_by=(*HOST_FAULT, "cluster-unmanaged"),
    ),
    Check(
        "identity-differs",
        "system identifiers differ between hosts",
        Severity.CRITICAL,
        "the data directories belong to different clusters: one cannot be a replica of the other",
        "find out which host has the right data",
        judged("identity"),
        explained_by=("host-unreachable", "docker-down", "data-foreign"),
    ),
)


# --- Files with secrets: readable by their owner alone ---


def readable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the files of mode 0600 that others may read or write."""
    for step, item in snapshot.placed:
        resource = item.resource
        if not isinstance(resource, File) or isinstance(resource, KnownLogins) or resource.mode & 0o077:
            continue
        found = snapshot.facts.known(FileFact(resource.path, resource.secret), item.place)
        if found is None or not found.mode & 0o077:
            continue
        yield Observation(
            item.place,
            f"{resource.path} has mode {found.mode:04o}, not {resource.mode:04o}",
            remedy=f"{{kbpg}} step {step.number:02d} --limit {item.place}",
            repair=Repair(
                Action.APPLY_STEP,
                item.place,
                f"set owner and mode of {resource.path}",
                parameters={"step": f"{step.number:02d}"},
            ),
            subject=resource.path,
        )
    path = snapshot.inventory.credentials_path
    own = snapshot.facts.known(CredentialsFact.of(snapshot.context), CONTROLLER)
    if own is not None and own.mode is not None and own.mode & 0o077:
        will = f"set the mode of {path}"
        yield Observation(
            CONTROLLER,
            f"{path} has mode {own.mode:04o}, not 0600",
            remedy=shlex.join(["chmod", "600", str(path)]),
            repair=Repair(Action.APPLY_STEP, CONTROLLER, will, parameters={"step": "00"}),
            subject=str(path),
        )
    yield from _keys(snapshot)


def _keys(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield that others have a right to the keys of certificates on the controller, or to their directory.

    No repair: whatever changes something refuses to work with such a key.
    """
    exposed = snapshot.context.pki.exposed
    if not exposed:
        return
    seen = [too_open(path, mode) for path, mode in exposed.items()]
    more = f", and {len(seen) - 1} more" if len(seen) > 1 else ""
    yield Observation(
        CONTROLLER,
        f"{seen[0]}{more}",
        (*seen[1:], "what changes anything, --repair too, is refused until then"),
        shlex.join(["chmod", "go=", *map(str, exposed)]),
        why="whoever reads a key can pass for the host, or for kbpg, whose it is; with ca.key, for any of them",
        subject="keys",
    )


SECURITY_CHECKS = (
    Check(
        "secrets-readable",
        "a file with secrets is readable by others",
        Severity.WARNING,
        "other users of the machine can read the passwords of the cluster",
        "chmod 600 FILE",
        readable,
        explained_by=HOST_FAULT,
    ),
)
