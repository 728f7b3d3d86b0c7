"""Containers and their images: there, running, as kbpg would start them, and alone with their data."""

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
"""The step that is about each container."""
EVIDENCE_LINES = 8
"""Last lines of a log that go with a finding."""


def last_lines(snapshot: Snapshot, host: str, container: str) -> tuple[str, ...]:
    """Return the last lines of a container's log, as evidence."""
    return tuple(line for line in snapshot.log(host, container) if line.strip())[-EVIDENCE_LINES:]


def step_for(host: str, container: str, will: str, risk: str = "none") -> dict[str, Any]:
    """Return remedy and repair for what one step mends on one host."""
    step = STEPS[container]
    return {
        "remedy": f"{{kbpg}} step {step} --limit {host}",
        "repair": Repair(Action.APPLY_STEP, host, will, risk, {"step": step}),
        "part": container,
    }


def _each(snapshot: Snapshot) -> Iterable[tuple[str, str, str]]:
    """Yield host, container and state of every container there should be, where Docker answers."""
    for host in snapshot.hosts:
        for name in snapshot.containers_fact(host.name).names:
            state = snapshot.state(host.name, name)
            if state is not None:
                yield host.name, name, state


def missing(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the containers that are not there."""
    for host, name, state in _each(snapshot):
        if state == "missing":
            will = f"start the container {name} on {host}; its data is where it was"
            yield Observation(host, f"there is no container {name}", **step_for(host, name, will))


def stopped(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the containers that are there and do not run."""
    for host, name, state in _each(snapshot):
        if state in ("running", "missing", "restarting"):
            continue
        found = (snapshot.containers(host) or {})[name]["State"]
        killed = ", killed for want of memory" if found.get("OOMKilled") else ""
        at = str(found.get("FinishedAt", ""))[:19]
        yield Observation(
            host,
            f"container {name} is {state} since {at} (exit code {found.get('ExitCode')}{killed})",
            last_lines(snapshot, host, name),
            remedy=f"{{kbpg}} step {STEPS[name]} --limit {host}",
            repair=Repair(
                Action.START_CONTAINER,
                host,
                f"start {name} on {host} as it is",
                parameters={"container": name},
            ),
            part=name,
        )


def restarting(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the containers that Docker restarts again and again."""
    for host, name, state in _each(snapshot):
        if state != "restarting":
            continue
        found = (snapshot.containers(host) or {})[name]
        code, count = found["State"].get("ExitCode"), found.get("RestartCount", "?")
        log = last_lines(snapshot, host, name)
        telling = [line for line in log if _tells(line)]
        cause = telling[-1] if telling else log[-1] if log else "its log is empty"
        will = f"bring {name} on {host} back to what the inventory says, and start it"
        yield Observation(
            host,
            f"container {name} restarts again and again ({count} times, exit code {code}): {cause}",
            log,
            **step_for(host, name, will),
        )


def _tells(line: str) -> bool:
    # HAProxy sums up after the line that names the error
    if "rror" in line and "found in configuration" in line:
        return False
    return any(word in line for word in ("FATAL", "ALERT", "ERROR", "Error", "error", "PANIC", "annot"))


def unmanaged(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the containers that somebody started by hand."""
    for host, name, state in _each(snapshot):
        if state != "missing" and LABEL_SPEC not in _labels(snapshot, host, name):
            yield Observation(
                host,
                f"container {name} was not started by kbpg",
                remedy="{kbpg} apply-all",
                repair=Repair(
                    Action.APPLY_STEP,
                    host,
                    f"replace {name} on {host} by kbpg's own container on the same data",
                    "a restart; of a leader after a switchover",
                    {"step": STEPS[name]},
                ),
                part=name,
            )


def _labels(snapshot: Snapshot, host: str, name: str) -> Mapping[str, str]:
    return (snapshot.containers(host) or {})[name].get("Config", {}).get("Labels") or {}


def old_spec(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the containers that run with other options, or another image, than the inventory says."""
    for _, found in snapshot.differing(Container):
        change, host = found.change, found.placed.place
        name = found.placed.resource.id.removeprefix("container:")
        if change is None or not isinstance(change.have, Mapping) or change.only("status"):
            continue
        if name not in STEPS:  # that of backups has a check of its own
            continue
        if LABEL_SPEC not in _labels(snapshot, host, name):
            continue
        lines = _but_status(change)
        yield Observation(
            host,
            f"container {name} differs from what the inventory says: {lines[0]}",
            lines,
            **step_for(
                host,
                name,
                f"replace {name} on {host} by a container with the wanted options",
            ),
        )


def _but_status(change: Change) -> tuple[str, ...]:
    return tuple(line for line in change.lines() if not line.startswith("status:"))


def not_loaded(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the programs that have not read the configuration that is on disk."""
    for _, found in snapshot.differing(Loaded):
        host, name = found.placed.place, found.placed.resource.id.removeprefix("loaded:")
        if name in STEPS and snapshot.state(host, name) == "running":
            will = f"let {name} on {host} read its configuration again"
            yield Observation(
                host,
                f"{name} has not loaded the configuration that is on disk",
                found.lines,
                **step_for(host, name, will),
            )


def shared(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield other containers that have kbpg's data directory."""
    for host in snapshot.db:
        names = snapshot.containers_fact(host).names
        for each in snapshot.facts.known(NeighboursFact(names), host) or ():
            if any(overlap(mount, snapshot.paths.data) for mount in each.mounts):
                yield Observation(
                    host,
                    f"container {each.name} ({each.image}) runs with {snapshot.paths.data}",
                    remedy=snapshot.on_host(host, "docker stop", each.name),
                    subject=each.name,
                )


CONTAINER_CHECKS = (
    Check(
        "data-shared",
        "another container has the data directory",
        Severity.CRITICAL,
        "two PostgreSQLs on one data directory destroy it",
        "docker stop CONTAINER",
        shared,
    ),
    Check(
        "container-missing",
        "container missing",
        Severity.CRITICAL,
        "this part of the cluster does not run on this host, and nothing will start it",
        "{kbpg} apply-all --limit {host}",
        missing,
        explained_by=(*HOST_FAULT, "image-missing"),
    ),
    Check(
        "container-stopped",
        "container stopped",
        Severity.CRITICAL,
        "somebody stopped it, or it ended and Docker does not restart it: it stays down until it is started",
        "{kbpg} apply-all --limit {host}",
        stopped,
        explained_by=(*HOST_FAULT, "raft-rebuild-unfinished"),
    ),
    Check(
        "container-restarting",
        "container restarts again and again",
        Severity.CRITICAL,
        "the program ends as soon as it is started, so it does not serve",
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
        "it was started by hand: nobody knows with which options it will be started next time",
        "{kbpg} apply-all",
        unmanaged,
        explained_by=(*HOST_FAULT, "cluster-unmanaged"),
    ),
    Check(
        "container-old",
        "container of an old specification",
        Severity.WARNING,
        "it runs with other options or another image than the inventory says",
        "{kbpg} apply-all",
        old_spec,
        explained_by=CONTAINER_FAULT,
    ),
    Check(
        "configuration-not-loaded",
        "configuration on disk is newer than the loaded one",
        Severity.WARNING,
        "the program works with an older configuration than its file shows, until it is reloaded",
        "{kbpg} apply-all --limit {host}",
        not_loaded,
        explained_by=(*CONTAINER_FAULT, "container-unmanaged", "container-old"),
    ),
)


# --- Drift: whatever else the steps would change, found by the steps' own comparison ---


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
"""What other checks look at, more closely, or another resource of the same step (`Removed`: a `File`)."""
LINES = 12


def drift(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield every other resource that is known not to be as the inventory and the templates say."""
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
    will = f"bring {resource.id} back to what the inventory says, by step {step.label}"
    return Repair(Action.APPLY_STEP, place, will, parameters={"step": f"{step.number:02d}"})


def _told(snapshot: Snapshot, found: Comparison) -> bool:
    """Return whether another check tells of this difference, or of all there is to it."""
    change, resource, place = found.change, found.placed.resource, found.placed.place
    if change is None:
        return True
    if isinstance(resource, (Role, ManagedRole)):
        have = change.have if isinstance(change.have, Mapping) else {}
        return change.have is ABSENT or have.get("password") == "differs"
    if isinstance(resource, KnownLogins):  # it follows the roles, by the same step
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
        "drift",
        Severity.WARNING,
        "somebody, or an unfinished run, changed what kbpg keeps: the next run changes it back",
        "{kbpg} apply-all",
        drift,
        explained_by=(*HOST_FAULT, *UNFINISHED),
    ),
)


# --- Images: every host has those that its containers are made of ---


def image_missing(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts that lack an image, or have another one by its name."""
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
            seen = f"image {spec.name} is {'another one' if spec.name in found else 'not there'}"
            will = f"send the image {spec.name} to {host.name} from a host that has it, or build it"
            yield Observation(
                host.name,
                seen + (f", {container} runs on without it" if running else ""),
                severity=Severity.WARNING if running else Severity.CRITICAL,
                **step_for(host.name, container, will),
            )


IMAGE_CHECKS = (
    Check(
        "image-missing",
        "image missing",
        Severity.CRITICAL,
        "without the image the container cannot be started again",
        "{kbpg} apply-all --limit {host}",
        image_missing,
    ),
)


# --- What was begun on the db hosts and not finished, and what kbpg has not begun: clusters it did not start ---


def rebuild(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the rebuild of the consensus whose note is still on hosts."""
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
        seen = f"a `kbpg raft rebuild` that began at {since} is not finished (noted on {', '.join(found)})"
        yield Observation(CLUSTER, seen, containers)


def restore(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the restore whose clients were changing over when kbpg was killed."""
    change = broken_off(noted(snapshot.context, snapshot.facts, snapshot.db))
    if change and change.stage != COPYING:
        yield Observation(
            CLUSTER, f"clients were to change over from {change.leaving} to the restored data on {change.to}"
        )


def restored_copy(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts on which a restored copy is kept or being made, unless its cutover has begun."""
    change = broken_off(noted(snapshot.context, snapshot.facts, snapshot.db))
    if change and change.stage == COPYING:
        yield Observation(change.to, f"a restore started making it at {change.stamp}")
    for host in snapshot.db:
        state = snapshot.backup_state(host)
        if state and state.restored_copy and not (change and change.to == host):
            yield Observation(host, f"{snapshot.paths.restored_copy} exists")


def unfinished_adoption(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the cluster that runs on the db hosts and that no record of kbpg's explains."""
    adopt = f"{{kbpg}} {ADOPT.partition(' ')[2]}"
    if half := [name for name in snapshot.db if half_adopted(_subject(snapshot, name))]:
        yield Observation(
            CLUSTER, f"it is only taken over in part (noted on {', '.join(half)})", remedy=adopt
        )
        return
    hosts = [name for name in snapshot.db if _unrecorded(snapshot, name)]
    proof = Proof(snapshot.context, snapshot.facts)
    if not hosts or not proof.led:
        return
    doubts = {host: proof.doubts(host) for host in hosts}
    lines = dict.fromkeys(f"{host}: {line}" for host, found in doubts.items() for line in found)
    what = "what keeps it from being taken over is below" if lines else "it can be taken over as it is"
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
        "a rebuild of the consensus is not finished",
        Severity.CRITICAL,
        "some nodes remember the old consensus and some do not: nothing else may start them before it is finished",
        "{kbpg} raft rebuild",
        rebuild,
        explained_by=(),
    ),
    Check(
        "restore-unfinished",
        "a restore was broken off",
        Severity.CRITICAL,
        "Patroni may still be paused, so that nobody takes over from a leader that dies",
        "{kbpg} apply-all says which data serves, and ends what was begun",
        restore,
        explained_by=(),
    ),
    Check(
        "restore-copy",
        "a restored copy is kept or being made",
        Severity.NOTICE,
        "it uses disk space until the restore finishes or is discarded; a restore to the same target reuses it",
        "rerun the restore command, or {kbpg} restore --discard",
        restored_copy,
    ),
    Check(
        "cluster-unmanaged",
        "the cluster is not managed by kbpg",
        Severity.WARNING,
        "it was made by hand, or its records are gone: kbpg changes nothing of it before it is told to take it over",
        "{kbpg} apply-all --adopt",
        unfinished_adoption,
        explained_by=HOST_FAULT,
    ),
)
