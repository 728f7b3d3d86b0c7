"""Health checks for containers and images, configuration drift, and interrupted operations."""

from collections.abc import Iterable, Mapping
from typing import Any

from kbpg import steps
from kbpg.cluster.records.applied import recorded_image_updates
from kbpg.common.text import escape_unprintable
from kbpg.engine.compare import Comparison
from kbpg.engine.model import ABSENT, CLUSTER, CONTROLLER, Resource, Step
from kbpg.health.check import CONTAINER_FAULT, HOST_FAULT, UNFINISHED_OPERATION, Check, Observation
from kbpg.health.finding import Action, Repair, Severity, step_repair
from kbpg.health.queries import NeighboursFact
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.document import paths_overlap
from kbpg.inventory.hosts import Host
from kbpg.services.docker import LABEL_SPEC, ImagesFact
from kbpg.services.files import FileFact
from kbpg.services.layout import HAPROXY, PATRONI, PGBOUNCER
from kbpg.services.machine import cpu_architecture
from kbpg.services.raft import rebuild_start_time
from kbpg.services.state_file import RAFT_REBUILD_STATE
from kbpg.steps.images import haproxy_image, patroni_image, pgbouncer_image
from kbpg.steps.resources.adoption import AdoptionCheck
from kbpg.steps.resources.container import Container, LoadedConfiguration
from kbpg.steps.resources.databases import Database, Extension, Role
from kbpg.steps.resources.early_repair import EarlyRepair
from kbpg.steps.resources.files import DataDirectoryOwner, File
from kbpg.steps.resources.first_primary import FirstPrimary
from kbpg.steps.resources.identity import NotBlockedByPreRestoreData, RemovedFile
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.live_restore import LiveRestore
from kbpg.steps.resources.ownership import ServiceFilesOwner
from kbpg.steps.resources.parameter_recovery import StartupParameters
from kbpg.steps.resources.patroni import (
    DynamicConfig,
    NoLeftoverPgBouncerPause,
    NotPaused,
    NoUnfinishedRaftRebuild,
    PendingRestart,
)
from kbpg.steps.resources.preflight.data import has_unrecorded_data, is_partly_adopted
from kbpg.steps.resources.preflight.resource import Preflight
from kbpg.steps.resources.preflight.subject import PreflightSubject
from kbpg.steps.resources.roles import AuthQuery, ManagedRole, NoPasswordsInStatStatements
from kbpg.steps.resources.system import Docker
from kbpg.steps.resources.userlist import UserlistVerifiers
from kbpg.steps.resources.versions import RecordedVersions
from kbpg.steps.s00_credentials import (
    CaKeyNotLost,
    CredentialsFact,
    CredentialsFile,
    CredentialsNotLost,
    CredentialsUnchanged,
    PkiUnchanged,
)
from kbpg.steps.s01_prepare import host_requirements

STEP_BY_CONTAINER = {PATRONI: "02", HAPROXY: "03", PGBOUNCER: "04"}
LOG_REMEDY = "{kbpg} logs --host {host} patroni"
EVIDENCE_LINES = 8
"""How many of the last log lines a finding includes."""


def last_log_lines(snapshot: Snapshot, host: str, container: str) -> tuple[str, ...]:
    return tuple(line for line in snapshot.container_log(host, container) if line.strip())[-EVIDENCE_LINES:]


def observe_unresponsive(snapshot: Snapshot, host: str, seen: str) -> Observation:
    """Report a service in Patroni's container, with its log; only as a warning if it has just started."""
    severity = Severity.WARNING if snapshot.is_recently_started(host, PATRONI) else None
    return Observation(host, seen, last_log_lines(snapshot, host, PATRONI), severity=severity)


def apply_step_remedy(host: str, container: str, will: str, risk: str = "none") -> dict[str, Any]:
    """Return the remedy and repair that apply the container's step to one host."""
    step = STEP_BY_CONTAINER[container]
    return {
        "remedy": f"{{kbpg}} step {step} --host {host}",
        "repair": step_repair(step, host, will, risk),
        "part": container,
    }


def observe_container_drift(snapshot: Snapshot, step: str, *names: str) -> Iterable[Observation]:
    """Yield those of a step's containers that are missing, stopped, or differ from the inventory."""
    for _, found in snapshot.drifted_resources(Container):
        host = found.placed.place
        name = found.placed.resource.id.removeprefix("container:")
        if found.change and name in names:
            lines = tuple(found.change.diff_lines())
            will = f"start the container {name} on {host} as configured in the inventory"
            yield Observation(
                host,
                f"the container {name} is not in the expected state: {lines[0]}",
                lines,
                f"{{kbpg}} step {step} --host {host}",
                repair=step_repair(step, host, will),
                subject=name if len(names) > 1 else "",
            )


def _expected_container_states(snapshot: Snapshot) -> Iterable[tuple[str, str, str]]:
    """Yield the host, name and state of each expected container, on the hosts where Docker responds."""
    for host in snapshot.connected_hosts:
        for name in snapshot.containers_fact(host.name).names:
            state = snapshot.container_state(host.name, name)
            if state is not None:
                yield host.name, name, state


def check_missing_containers(snapshot: Snapshot) -> Iterable[Observation]:
    for host, name, state in _expected_container_states(snapshot):
        if state == "missing":
            will = f"create and start the container {name} on {host}, using its existing data"
            yield Observation(host, f"container {name} does not exist", **apply_step_remedy(host, name, will))


def check_stopped_containers(snapshot: Snapshot) -> Iterable[Observation]:
    for host, name, state in _expected_container_states(snapshot):
        if state in ("running", "missing", "restarting"):
            continue
        found = (snapshot.containers(host) or {})[name]["State"]
        killed = ", killed by the OOM killer" if found.get("OOMKilled") else ""
        at = str(found.get("FinishedAt", ""))[:19]
        yield Observation(
            host,
            f"container {name} has been in state {state} since {at} (exit code {found.get('ExitCode')}{killed})",
            last_log_lines(snapshot, host, name),
            remedy=f"{{kbpg}} step {STEP_BY_CONTAINER[name]} --host {host}",
            repair=Repair(
                Action.START_CONTAINER,
                host,
                f"start {name} on {host} with its current options",
                parameters={"container": name},
            ),
            part=name,
        )


def check_restart_loops(snapshot: Snapshot) -> Iterable[Observation]:
    for host, name, state in _expected_container_states(snapshot):
        if state != "restarting":
            continue
        found = (snapshot.containers(host) or {})[name]
        code = found["State"].get("ExitCode")
        count = found.get("RestartCount", "?")
        log = last_log_lines(snapshot, host, name)
        telling = [line for line in log if _is_error_line(line)]
        cause = telling[-1] if telling else log[-1] if log else "its log is empty"
        will = f"reapply the inventory's configuration to {name} on {host}, and start it"
        yield Observation(
            host,
            f"container {name} is in a restart loop ({count} restarts, exit code {code}): {cause}",
            log,
            **apply_step_remedy(host, name, will),
        )


def _is_error_line(line: str) -> bool:
    # HAProxy prints a summary after the line with the actual error
    if "rror" in line and "found in configuration" in line:
        return False
    return any(word in line for word in ("FATAL", "ALERT", "ERROR", "Error", "error", "PANIC", "annot"))


def check_unmanaged_containers(snapshot: Snapshot) -> Iterable[Observation]:
    for host, name, state in _expected_container_states(snapshot):
        if state != "missing" and LABEL_SPEC not in _container_labels(snapshot, host, name):
            yield Observation(
                host,
                f"container {name} was not started by kbpg",
                repair=step_repair(
                    STEP_BY_CONTAINER[name],
                    host,
                    f"replace {name} on {host} with a kbpg-managed container that uses the same data",
                    "the service restarts; a primary is switched over first",
                ),
                part=name,
            )


def _container_labels(snapshot: Snapshot, host: str, name: str) -> Mapping[str, str]:
    return (snapshot.containers(host) or {})[name].get("Config", {}).get("Labels") or {}


def _unexpected_differences(snapshot: Snapshot, *kinds: type[Resource]) -> Iterable[tuple[Step, Comparison]]:
    """Like `drifted_resources`, without the steps that a consensus migration applies in part."""
    for step, found in snapshot.drifted_resources(*kinds):
        if not (step in (steps.PREPARE, steps.PATRONI) and snapshot.is_between_stores(found.placed.place)):
            yield step, found


def check_outdated_containers(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the containers whose options or image differ from the inventory."""
    for _, found in _unexpected_differences(snapshot, Container):
        change = found.change
        host = found.placed.place
        name = found.placed.resource.id.removeprefix("container:")
        if change is None or not isinstance(change.have, Mapping) or change.affects_only("status"):
            continue
        if name not in STEP_BY_CONTAINER:  # backup containers have their own check
            continue
        if LABEL_SPEC not in _container_labels(snapshot, host, name):
            continue
        lines = tuple(change.diff_lines(without="status"))
        yield Observation(
            host,
            f"container {name} differs from the inventory: {lines[0]}",
            lines,
            **apply_step_remedy(
                host,
                name,
                f"recreate {name} on {host} with the expected options",
            ),
        )


def check_config_not_loaded(snapshot: Snapshot) -> Iterable[Observation]:
    for _, found in _unexpected_differences(snapshot, LoadedConfiguration):
        host = found.placed.place
        name = found.placed.resource.id.removeprefix("loaded:")
        if name in STEP_BY_CONTAINER and snapshot.is_running(host, name):
            will = f"reload the configuration of {name} on {host}"
            yield Observation(
                host,
                f"{name} has not loaded the configuration that is on disk",
                found.lines,
                **apply_step_remedy(host, name, will),
            )


def check_shared_data_directory(snapshot: Snapshot) -> Iterable[Observation]:
    for host in snapshot.connected_db_hosts:
        names = snapshot.containers_fact(host).names
        for each in snapshot.facts.get_or_none(NeighboursFact(names), host) or ():
            if any(paths_overlap(mount, snapshot.paths.data_mount) for mount in each.mounts):
                yield Observation(
                    host,
                    f"container {each.name} ({each.image}) is running with {snapshot.paths.data_mount} mounted",
                    remedy=snapshot.format_ssh_command(host, "docker stop", each.name),
                    subject=each.name,
                )


CONTAINER_CHECKS = (
    Check(
        "data-shared",
        "another container mounts the data directory",
        Severity.CRITICAL,
        "two PostgreSQL servers running on one data directory corrupt it",
        "docker stop CONTAINER",
        check_shared_data_directory,
    ),
    Check(
        "container-missing",
        "container missing",
        Severity.CRITICAL,
        "this service is not running on this host, and nothing will start it",
        "{kbpg} apply-all --host {host}",
        check_missing_containers,
        explained_by=(*HOST_FAULT, "image-missing"),
    ),
    Check(
        "container-stopped",
        "container stopped",
        Severity.CRITICAL,
        "it was stopped manually, or it exited and Docker did not restart it; it stays down until it is started",
        "{kbpg} apply-all --host {host}",
        check_stopped_containers,
        # Patroni takes a data directory that it cannot reach for an empty one, so the owner is repaired first
        explained_by=(*HOST_FAULT, "raft-rebuild-unfinished", "data-permissions"),
    ),
    Check(
        "container-restarting",
        "container is in a restart loop",
        Severity.CRITICAL,
        "the service exits immediately after each start, so it is unavailable",
        "{kbpg} apply-all --host {host}",
        check_restart_loops,
        explained_by=(
            *HOST_FAULT,
            "port-taken",
            "nofile-low",
            "address-missing",
            "data-permissions",
            "data-unreadable",
            "raft-log-damaged",
        ),
    ),
    Check(
        "container-unmanaged",
        "container not managed by kbpg",
        Severity.WARNING,
        "it was started manually, so the options for its next start are unknown",
        "{kbpg} apply-all",
        check_unmanaged_containers,
        explained_by=(*HOST_FAULT, "cluster-unmanaged"),
    ),
    Check(
        "container-old",
        "container is out of date",
        Severity.WARNING,
        "its options or image differ from the inventory",
        "{kbpg} apply-all",
        check_outdated_containers,
        explained_by=CONTAINER_FAULT,
    ),
    Check(
        "configuration-not-loaded",
        "the configuration on disk has not been loaded",
        Severity.WARNING,
        "the service uses the previous configuration until it is reloaded",
        "{kbpg} apply-all --host {host}",
        check_config_not_loaded,
        explained_by=(*CONTAINER_FAULT, "container-unmanaged", "container-old"),
    ),
)


# --- Drift: any other change that the steps would make ---


CHECKED_ELSEWHERE: tuple[type[Resource], ...] = (
    AuthQuery,
    Container,
    DataDirectoryOwner,
    Docker,
    EarlyRepair,
    Extension,
    FirstPrimary,
    Images,
    LiveRestore,
    LoadedConfiguration,
    NoUnfinishedRaftRebuild,
    NotPaused,
    NoPasswordsInStatStatements,
    NoLeftoverPgBouncerPause,
    PendingRestart,
    CaKeyNotLost,
    PkiUnchanged,
    NotBlockedByPreRestoreData,
    Preflight,
    RemovedFile,
    CredentialsNotLost,
    CredentialsUnchanged,
    RecordedVersions,
    ServiceFilesOwner,
    StartupParameters,
)
"""Resources that a more specific check covers, or another resource of the same step (a `File` for `RemovedFile`)."""
MAX_DIFF_LINES = 12


def check_config_drift(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield all other resources that are known to differ from the inventory and the templates."""
    for step, found in _unexpected_differences(snapshot):
        if isinstance(found.placed.resource, CHECKED_ELSEWHERE) or _is_reported_elsewhere(snapshot, found):
            continue
        place = found.placed.place
        number = f"{step.number:02d}"
        limit = f" --host {place}" if place not in (CLUSTER, CONTROLLER) else ""
        will = f"apply step {step.label} so that {found.placed.resource.id} matches the inventory"
        lines = found.lines[:MAX_DIFF_LINES]
        more = (
            (f"… {len(found.lines) - MAX_DIFF_LINES} more lines",)
            if len(found.lines) > MAX_DIFF_LINES
            else ()
        )
        yield Observation(
            place,
            f"{found.placed.resource.id}: {lines[0] if lines else 'differs'}",
            (*lines, *more),
            f"{{kbpg}} step {number}{limit}",
            repair=step_repair(number, place, will),
            subject=found.placed.resource.id,
        )


def _is_reported_elsewhere(snapshot: Snapshot, found: Comparison) -> bool:
    """Return whether another check already reports all of this difference."""
    change = found.change
    resource = found.placed.resource
    place = found.placed.place
    if change is None:
        return True
    if isinstance(resource, (Role, ManagedRole)):
        have = change.have if isinstance(change.have, Mapping) else {}
        return change.have is ABSENT or have.get("password") == "differs"
    if isinstance(resource, UserlistVerifiers):  # derived from the roles, by the same step
        return any(True for _ in snapshot.drifted_resources(Role, ManagedRole))
    if isinstance(resource, Database):
        return change.have is ABSENT
    if isinstance(resource, CredentialsFile):
        own = snapshot.facts.get_or_none(CredentialsFact.from_context(snapshot.context), CONTROLLER)
        return change.affects_only("mode") and own is not None and own.is_accessible_to_others
    if isinstance(resource, DynamicConfig):
        return change.changed_keys() == ["pause"]
    if isinstance(resource, File) and not resource.mode & 0o077 and change.affects_only("mode"):
        state = snapshot.facts.get_or_none(FileFact(resource.path, resource.secret), place)
        return state is not None and bool(state.mode & 0o077)
    return False


DRIFT_CHECKS = (
    Check(
        "drift",
        "configuration drift",
        Severity.WARNING,
        "something that kbpg manages differs from the inventory, after a change to either or an interrupted run",
        "{kbpg} apply-all",
        check_config_drift,
        explained_by=(*HOST_FAULT, *UNFINISHED_OPERATION, "nofile-low"),
    ),
)


# --- Images ---


def check_missing_images(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts that lack an image, or have a different image under its name."""
    ours = (
        (PATRONI, patroni_image(snapshot.context)),
        (HAPROXY, haproxy_image(snapshot.context)),
        (PGBOUNCER, pgbouncer_image(snapshot.context)),
    )
    for host in snapshot.connected_hosts:
        mine = [(c, spec) for c, spec in ours if c in snapshot.containers_fact(host.name).names]
        found = snapshot.facts.get_or_none(ImagesFact(tuple(spec.name for _, spec in mine)), host.name)
        for container, spec in mine:
            if found is None or spec.matches(
                found.get(spec.name), cpu_architecture(snapshot.facts, host.name)
            ):
                continue
            if container == PATRONI and spec.name in found and snapshot.is_between_stores(host.name):
                continue
            running = snapshot.is_running(host.name, container)
            seen = f"image {spec.name} is {'not the expected build' if spec.name in found else 'missing'}"
            will = f"copy the image {spec.name} to {host.name} from a host that has it, or build it"
            yield Observation(
                host.name,
                seen + (f"; {container} is still running" if running else ""),
                severity=Severity.WARNING if running else Severity.CRITICAL,
                **apply_step_remedy(host.name, container, will),
            )


def check_failed_builds(snapshot: Snapshot) -> Iterable[Observation]:
    updates = recorded_image_updates(snapshot.context, snapshot.facts)
    for name, reason in updates.not_built.items():
        yield Observation(CLUSTER, escape_unprintable(f"{name}: {reason}"))


IMAGE_CHECKS = (
    Check(
        "image-missing",
        "image missing",
        Severity.CRITICAL,
        "the container cannot be recreated without the image",
        "{kbpg} apply-all --host {host}",
        check_missing_images,
    ),
    Check(
        "image-not-updated",
        "the last image update could not build an image",
        Severity.WARNING,
        "that image gets no security fixes until a build succeeds",
        "fix the cause (docs/downloads.md), then run {kbpg} images update",
        check_failed_builds,
    ),
)


# --- Interrupted operations and unmanaged clusters ---


def check_unfinished_raft_rebuild(snapshot: Snapshot) -> Iterable[Observation]:
    found = {
        host: rebuild_start_time(note) or "an unknown time"
        for host in snapshot.connected_db_hosts
        if (note := snapshot.facts.get_or_none(RAFT_REBUILD_STATE.fact(snapshot.context), host))
    }
    if found:
        since = ", ".join(dict.fromkeys(found.values()))
        containers = tuple(
            f"{host}: container {PATRONI} {snapshot.container_state(host, PATRONI)}"
            for host in snapshot.connected_db_hosts
        )
        seen = f"`kbpg consensus rebuild` started at {since} and has not finished (state file on {', '.join(found)})"
        yield Observation(CLUSTER, seen, containers)


def check_unmanaged_cluster(snapshot: Snapshot) -> Iterable[Observation]:
    """Report a running cluster for which kbpg has no state files, or whose adoption is incomplete."""
    if half := [
        name
        for name in snapshot.connected_db_hosts
        if is_partly_adopted(build_preflight_subject(snapshot, snapshot.inventory.host(name)))
    ]:
        yield Observation(CLUSTER, f"the cluster is only partly adopted (state file on {', '.join(half)})")
        return
    hosts = [
        name
        for name in snapshot.connected_db_hosts
        if has_unrecorded_data(snapshot.inventory, snapshot.facts, name)
    ]
    check = AdoptionCheck(snapshot.context, snapshot.facts)
    if not hosts or not check.has_primary:
        return
    doubts = {host: check.find_obstacles(host) for host in hosts}
    lines = dict.fromkeys(f"{host}: {line}" for host, found in doubts.items() for line in found)
    what = "the problems below prevent its adoption" if lines else "it can be adopted as it is"
    yield Observation(
        CLUSTER,
        f"the cluster on {', '.join(hosts)} was not started by kbpg; {what}",
        tuple(lines),
    )


def build_preflight_subject(snapshot: Snapshot, host: Host) -> PreflightSubject:
    return PreflightSubject(
        snapshot.inventory, host, host_requirements(snapshot.context, host), snapshot.facts, snapshot.context
    )


UNFINISHED_CHECKS = (
    Check(
        "raft-rebuild-unfinished",
        "a Raft rebuild has not finished",
        Severity.CRITICAL,
        "some nodes still have the old Raft state and others do not; do not start them until the rebuild finishes",
        "{kbpg} consensus rebuild",
        check_unfinished_raft_rebuild,
        explained_by=(),
    ),
    Check(
        "cluster-unmanaged",
        "the cluster is not managed by kbpg",
        Severity.WARNING,
        "it was set up manually, or its state files are gone; kbpg does not change it until you adopt it",
        "{kbpg} apply-all --adopt",
        check_unmanaged_cluster,
    ),
)
