"""Health checks for containers and images, configuration drift, and interrupted operations."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kbpg.backup.services.restore_state import COPYING, broken_off, noted
from kbpg.engine.compare import Comparison
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import ABSENT, CLUSTER, CONTROLLER, Change, Resource, Step
from kbpg.health.check import CONTAINER_FAULT, HOST_FAULT, UNFINISHED, Check, Observation
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.queries import NeighboursFact
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.document import overlap
from kbpg.resources.adoption import Proof
from kbpg.resources.container import Container, Loaded
from kbpg.resources.databases import Database, Extension, Role
from kbpg.resources.files import DataDirectoryOwner, File
from kbpg.resources.identity import PlaceNotHeld, RemovedFile
from kbpg.resources.image import Images
from kbpg.resources.live_restore import LiveRestore
from kbpg.resources.patroni import DynamicConfig, NoRebuildLeft, NotPaused, PauseEnded, PendingRestart
from kbpg.resources.preflight import ADOPT, Preflight, PreflightSubject, half_adopted, unrecorded
from kbpg.resources.probe import Probe
from kbpg.resources.roles import AuthQuery, ManagedRole, NothingRecorded
from kbpg.resources.system import Docker
from kbpg.resources.userlist import KnownLogins
from kbpg.resources.versions import VersionsNoted
from kbpg.services.docker import LABEL_SPEC, ImagesFact
from kbpg.services.files import FileFact
from kbpg.services.layout import HAPROXY, PATRONI, PGBOUNCER
from kbpg.services.machine import architecture_of
from kbpg.services.raft import rebuild_note, started_in
from kbpg.steps.images import patroni_image, proxy_images
from kbpg.steps.s00_credentials import (
    CredentialsFact,
    CredentialsFile,
    PkiSafe,
    PkiUnchanged,
    Safe,
    Unchanged,
)
from kbpg.steps.s01_prepare import needs

STEPS = {PATRONI: "02", HAPROXY: "03", PGBOUNCER: "04"}
"""The step that manages each container."""
EVIDENCE_LINES = 8
"""How many of the last log lines a finding includes."""


def last_lines(snapshot: Snapshot, host: str, container: str) -> tuple[str, ...]:
    return tuple(line for line in snapshot.log(host, container) if line.strip())[-EVIDENCE_LINES:]


def step_for(host: str, container: str, will: str, risk: str = "none") -> dict[str, Any]:
    """Return the remedy and repair that apply the container's step to one host."""
    step = STEPS[container]
    return {
        "remedy": f"{{kbpg}} step {step} --limit {host}",
        "repair": Repair(Action.APPLY_STEP, host, will, risk, {"step": step}),
        "part": container,
    }


def _each(snapshot: Snapshot) -> Iterable[tuple[str, str, str]]:
    """Yield the host, name and state of each expected container, on the hosts where Docker responds."""
    for host in snapshot.hosts:
        for name in snapshot.containers_fact(host.name).names:
            state = snapshot.state(host.name, name)
            if state is not None:
                yield host.name, name, state


def missing(snapshot: Snapshot) -> Iterable[Observation]:
    for host, name, state in _each(snapshot):
        if state == "missing":
            will = f"create and start the container {name} on {host}, using its existing data"
            yield Observation(host, f"container {name} does not exist", **step_for(host, name, will))


def stopped(snapshot: Snapshot) -> Iterable[Observation]:
    for host, name, state in _each(snapshot):
        if state in ("running", "missing", "restarting"):
            continue
        found = (snapshot.containers(host) or {})[name]["State"]
        killed = ", killed by the OOM killer" if found.get("OOMKilled") else ""
        at = str(found.get("FinishedAt", ""))[:19]
        yield Observation(
            host,
            f"container {name} has been in state {state} since {at} (exit code {found.get('ExitCode')}{killed})",
            last_lines(snapshot, host, name),
            remedy=f"{{kbpg}} step {STEPS[name]} --limit {host}",
            repair=Repair(
                Action.START_CONTAINER,
                host,
                f"start {name} on {host} with its current options",
                parameters={"container": name},
            ),
            part=name,
        )


def restarting(snapshot: Snapshot) -> Iterable[Observation]:
    for host, name, state in _each(snapshot):
        if state != "restarting":
            continue
        found = (snapshot.containers(host) or {})[name]
        code, count = found["State"].get("ExitCode"), found.get("RestartCount", "?")
        log = last_lines(snapshot, host, name)
        telling = [line for line in log if _tells(line)]
        cause = telling[-1] if telling else log[-1] if log else "its log is empty"
        will = f"reapply the inventory's configuration to {name} on {host}, and start it"
        yield Observation(
            host,
            f"container {name} is in a restart loop ({count} restarts, exit code {code}): {cause}",
            log,
            **step_for(host, name, will),
        )


def _tells(line: str) -> bool:
    # HAProxy prints a summary after the line with the actual error
    if "rror" in line and "found in configuration" in line:
        return False
    return any(word in line for word in ("FATAL", "ALERT", "ERROR", "Error", "error", "PANIC", "annot"))


def unmanaged(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the containers that were started manually."""
    for host, name, state in _each(snapshot):
        if state != "missing" and LABEL_SPEC not in _labels(snapshot, host, name):
            yield Observation(
                host,
                f"container {name} was not started by kbpg",
                remedy="{kbpg} apply-all",
                repair=Repair(
                    Action.APPLY_STEP,
                    host,
                    f"replace {name} on {host} with a kbpg-managed container that uses the same data",
                    "the service restarts; a primary is switched over first",
                    {"step": STEPS[name]},
                ),
                part=name,
            )


def _labels(snapshot: Snapshot, host: str, name: str) -> Mapping[str, str]:
    return (snapshot.containers(host) or {})[name].get("Config", {}).get("Labels") or {}


def old_spec(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the containers whose options or image differ from the inventory."""
    for _, found in snapshot.differing(Container):
        change, host = found.change, found.placed.place
        name = found.placed.resource.id.removeprefix("container:")
        if change is None or not isinstance(change.have, Mapping) or change.only("status"):
            continue
        if name not in STEPS:  # backup containers have their own check
            continue
        if LABEL_SPEC not in _labels(snapshot, host, name):
            continue
        lines = _but_status(change)
        yield Observation(
            host,
            f"container {name} differs from the inventory: {lines[0]}",
            lines,
            **step_for(
                host,
                name,
                f"recreate {name} on {host} with the expected options",
            ),
        )


def _but_status(change: Change) -> tuple[str, ...]:
    return tuple(line for line in change.lines() if not line.startswith("status:"))


def not_loaded(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the services that have not loaded the configuration on disk."""
    for _, found in snapshot.differing(Loaded):
        host, name = found.placed.place, found.placed.resource.id.removeprefix("loaded:")
        if name in STEPS and snapshot.state(host, name) == "running":
            will = f"reload the configuration of {name} on {host}"
            yield Observation(
                host,
                f"{name} has not loaded the configuration that is on disk",
                found.lines,
                **step_for(host, name, will),
            )


def shared(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the other containers that mount kbpg's data directory."""
    for host in snapshot.db:
        names = snapshot.containers_fact(host).names
        for each in snapshot.facts.known(NeighboursFact(names), host) or ():
            if any(overlap(mount, snapshot.paths.data) for mount in each.mounts):
                yield Observation(
                    host,
                    f"container {each.name} ({each.image}) is running with {snapshot.paths.data} mounted",
                    remedy=snapshot.on_host(host, "docker stop", each.name),
                    subject=each.name,
                )


CONTAINER_CHECKS = (
    Check(
        "data-shared",
        "another container mounts the data directory",
        Severity.CRITICAL,
        "two PostgreSQL servers running on one data directory corrupt it",
        "docker stop CONTAINER",
        shared,
    ),
    Check(
        "container-missing",
        "container missing",
        Severity.CRITICAL,
        "this service is not running on this host, and nothing will start it",
        "{kbpg} apply-all --limit {host}",
        missing,
        explained_by=(*HOST_FAULT, "image-missing"),
    ),
    Check(
        "container-stopped",
        "container stopped",
        Severity.CRITICAL,
        "it was stopped manually, or it exited and Docker did not restart it; it stays down until it is started",
        "{kbpg} apply-all --limit {host}",
        stopped,
        explained_by=(*HOST_FAULT, "raft-rebuild-unfinished"),
    ),
    Check(
        "container-restarting",
        "container is in a restart loop",
        Severity.CRITICAL,
        "the service exits immediately after each start, so it is unavailable",
        "{kbpg} apply-all --limit {host}",
        restarting,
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
        unmanaged,
        explained_by=(*HOST_FAULT, "cluster-unmanaged"),
    ),
    Check(
        "container-old",
        "container is out of date",
        Severity.WARNING,
        "its options or image differ from the inventory",
        "{kbpg} apply-all",
        old_spec,
        explained_by=CONTAINER_FAULT,
    ),
    Check(
        "configuration-not-loaded",
        "the configuration on disk has not been loaded",
        Severity.WARNING,
        "the service uses the previous configuration until it is reloaded",
        "{kbpg} apply-all --limit {host}",
        not_loaded,
        explained_by=(*CONTAINER_FAULT, "container-unmanaged", "container-old"),
    ),
)


# --- Drift: any other change that the steps would make ---


OTHERS: tuple[type[Resource], ...] = (
    AuthQuery,
    Container,
    DataDirectoryOwner,
    Docker,
    Extension,
    Images,
    LiveRestore,
    Loaded,
    NoRebuildLeft,
    NotPaused,
    NothingRecorded,
    PauseEnded,
    PendingRestart,
    PkiSafe,
    PkiUnchanged,
    PlaceNotHeld,
    Preflight,
    Probe,
    RemovedFile,
    Safe,
    Unchanged,
    VersionsNoted,
)
"""Resources that a more specific check covers, or another resource of the same step (a `File` for `RemovedFile`)."""
LINES = 12


def drift(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield all other resources that are known to differ from the inventory and the templates."""
    for step, found in snapshot.differing():
        if isinstance(found.placed.resource, OTHERS) or _told(snapshot, found):
            continue
        place = found.placed.place
        number = f"{step.number:02d}"
        limit = f" --limit {place}" if place not in (CLUSTER, CONTROLLER) else ""
        lines = found.lines[:LINES]
        more = (f"… {len(found.lines) - LINES} more lines",) if len(found.lines) > LINES else ()
        yield Observation(
            place,
            f"{found.placed.resource.id}: {lines[0] if lines else 'differs'}",
            (*lines, *more),
            f"{{kbpg}} step {number}{limit}",
            repair=_repair(step, found),
            subject=found.placed.resource.id,
        )


def _repair(step: Step, found: Comparison) -> Repair:
    resource, place = found.placed.resource, found.placed.place
    will = f"apply step {step.label} so that {resource.id} matches the inventory"
    return Repair(Action.APPLY_STEP, place, will, parameters={"step": f"{step.number:02d}"})


def _told(snapshot: Snapshot, found: Comparison) -> bool:
    """Return whether another check already reports all of this difference."""
    change, resource, place = found.change, found.placed.resource, found.placed.place
    if change is None:
        return True
    if isinstance(resource, (Role, ManagedRole)):
        have = change.have if isinstance(change.have, Mapping) else {}
        return change.have is ABSENT or have.get("password") == "differs"
    if isinstance(resource, KnownLogins):  # derived from the roles, by the same step
        return any(True for _ in snapshot.differing(Role, ManagedRole))
    if isinstance(resource, Database):
        return change.have is ABSENT
    if isinstance(resource, CredentialsFile):
        own = snapshot.facts.known(CredentialsFact.of(snapshot.context), CONTROLLER)
        return change.only("mode") and own is not None and own.too_open
    if isinstance(resource, DynamicConfig):
        return change.names() == ["pause"]
    if isinstance(resource, File) and not resource.mode & 0o077 and change.only("mode"):
        state = snapshot.facts.known(FileFact(resource.path, resource.secret), place)
        return state is not None and bool(state.mode & 0o077)
    return False


DRIFT_CHECKS = (
    Check(
        "drift",
        "configuration drift",
        Severity.WARNING,
        "a manual change or an interrupted run altered something that kbpg manages; the next run reverts it",
        "{kbpg} apply-all",
        drift,
        explained_by=(*HOST_FAULT, *UNFINISHED),
    ),
)


# --- Images ---


def image_missing(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts that lack an image, or have a different image under its name."""
    ours = (
        (PATRONI, patroni_image(snapshot.context)),
        *zip((HAPROXY, PGBOUNCER), proxy_images(snapshot.context), strict=True),
    )
    for host in snapshot.hosts:
        mine = [(c, spec) for c, spec in ours if c in snapshot.containers_fact(host.name).names]
        found = snapshot.facts.known(ImagesFact(tuple(spec.name for _, spec in mine)), host.name)
        for container, spec in mine:
            if found is None or spec.matches(
                found.get(spec.name), architecture_of(snapshot.facts, host.name)
            ):
                continue
            running = snapshot.state(host.name, container) == "running"
            seen = f"image {spec.name} is {'not the expected build' if spec.name in found else 'missing'}"
            will = f"copy the image {spec.name} to {host.name} from a host that has it, or build it"
            yield Observation(
                host.name,
                seen + (f"; {container} is still running" if running else ""),
                severity=Severity.WARNING if running else Severity.CRITICAL,
                **step_for(host.name, container, will),
            )


IMAGE_CHECKS = (
    Check(
        "image-missing",
        "image missing",
        Severity.CRITICAL,
        "the container cannot be recreated without the image",
        "{kbpg} apply-all --limit {host}",
        image_missing,
    ),
)


# --- Interrupted operations and unmanaged clusters ---


def rebuild(snapshot: Snapshot) -> Iterable[Observation]:
    """Report a Raft rebuild whose state file is still on the hosts."""
    found = {
        host: started_in(note) or "an unknown time"
        for host in snapshot.db
        if (note := snapshot.facts.known(rebuild_note(snapshot.context), host))
    }
    if found:
        since = ", ".join(dict.fromkeys(found.values()))
        containers = tuple(
            f"{host}: container {PATRONI} {snapshot.state(host, PATRONI)}" for host in snapshot.db
        )
        seen = (
            f"`kbpg raft rebuild` started at {since} and has not finished (state file on {', '.join(found)})"
        )
        yield Observation(CLUSTER, seen, containers)


def restore(snapshot: Snapshot) -> Iterable[Observation]:
    """Report a restore that was interrupted during its cutover."""
    change = broken_off(noted(snapshot.context, snapshot.facts, snapshot.db))
    if change and change.stage != COPYING:
        yield Observation(
            CLUSTER, f"the cutover from {change.leaving} to the restored data on {change.to} did not finish"
        )


def restored_copy(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts on which a restored copy exists or is being created, unless its cutover has begun."""
    change = broken_off(noted(snapshot.context, snapshot.facts, snapshot.db))
    if change and change.stage == COPYING:
        yield Observation(change.to, f"a restore started creating the copy at {change.stamp}")
    for host in snapshot.db:
        state = snapshot.backup_state(host)
        if state and state.restored_copy and not (change and change.to == host):
            yield Observation(host, f"{snapshot.paths.restored_copy} exists")


def unfinished_adoption(snapshot: Snapshot) -> Iterable[Observation]:
    """Report a running cluster for which kbpg has no state files, or whose adoption is incomplete."""
    adopt = f"{{kbpg}} {ADOPT.partition(' ')[2]}"
    if half := [name for name in snapshot.db if half_adopted(_subject(snapshot, name))]:
        yield Observation(
            CLUSTER, f"the cluster is only partly adopted (state file on {', '.join(half)})", remedy=adopt
        )
        return
    hosts = [name for name in snapshot.db if _unrecorded(snapshot, name)]
    proof = Proof(snapshot.context, snapshot.facts)
    if not hosts or not proof.led:
        return
    doubts = {host: proof.doubts(host) for host in hosts}
    lines = dict.fromkeys(f"{host}: {line}" for host, found in doubts.items() for line in found)
    what = "the problems below prevent its adoption" if lines else "it can be adopted as it is"
    yield Observation(
        CLUSTER,
        f"the cluster on {', '.join(hosts)} was not started by kbpg; {what}",
        tuple(lines),
        adopt,
    )


def _subject(snapshot: Snapshot, name: str) -> PreflightSubject:
    host, context = snapshot.inventory.host(name), snapshot.context
    return PreflightSubject(snapshot.inventory, host, needs(context, host), snapshot.facts, context)


def _unrecorded(snapshot: Snapshot, name: str) -> bool:
    try:
        return unrecorded(_subject(snapshot, name))
    except NotKnown:
        return False


UNFINISHED_CHECKS = (
    Check(
        "raft-rebuild-unfinished",
        "a Raft rebuild has not finished",
        Severity.CRITICAL,
        "some nodes still have the old Raft state and others do not; do not start them until the rebuild finishes",
        "{kbpg} raft rebuild",
        rebuild,
        explained_by=(),
    ),
    Check(
        "restore-unfinished",
        "a restore was interrupted",
        Severity.CRITICAL,
        "Patroni may still be in maintenance mode, in which there is no automatic failover",
        "{kbpg} apply-all reports which data is in use and finishes the interrupted operation",
        restore,
        explained_by=(),
    ),
    Check(
        "restore-copy",
        "a restored copy exists or is being created",
        Severity.NOTICE,
        "it uses disk space until the restore finishes or is discarded; a restore to the same target reuses it",
        "rerun the restore command, or {kbpg} restore --discard",
        restored_copy,
    ),
    Check(
        "cluster-unmanaged",
        "the cluster is not managed by kbpg",
        Severity.WARNING,
        "it was set up manually, or its state files are gone; kbpg does not change it until you adopt it",
        "{kbpg} apply-all --adopt",
        unfinished_adoption,
        explained_by=HOST_FAULT,
    ),
)
