"""Update the images unattended: rebuild them, roll out those with new packages, and roll back one that fails.

An image is recorded as current only after the cluster was verified with it. So if kbpg is killed, the next update
or `apply-all` returns the containers to an image that is known to work.
"""

import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from enum import StrEnum
from functools import cached_property

from kbpg.cluster.records.image_updates import UPDATE_PREFIX
from kbpg.cluster.records.keeper import Records
from kbpg.cluster.subtransactions import ReplicaAwaitsTransaction
from kbpg.common.errors import CommandTimeout, KbpgError, LongTransactions, Refused
from kbpg.common.phases import Begins, Phase, Progress
from kbpg.engine.compare import ProgressListener
from kbpg.engine.context import Context
from kbpg.engine.lock import HostLocks, LockTaken
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.operations import images
from kbpg.operations.container_rollout import ContainerRollout
from kbpg.operations.images import Builds, PackageChange
from kbpg.services.docker import LABEL_REVISION, inspect_images
from kbpg.services.image_packages import package_versions
from kbpg.steps.resources import image
from kbpg.steps.resources.image_build import BuildFailed, ImageSpec, build_image, with_tag

_FAILED_ROLLBACK_HINT = "run kbpg diagnose; kbpg apply-all returns to the last images that worked"


class ImageUpdatePhase(Phase):
    BUILD = Begins("rebuilding the images to find new packages")
    ROLL_OUT = Begins("rolling out {names}")
    RECORD = Begins()
    ROLL_BACK = Begins("returning to the last images that worked")
    CLEAN_UP = Begins()


class Outcome(StrEnum):
    UP_TO_DATE = "up-to-date"
    UPDATED = "updated"
    POSTPONED = "postponed"
    FAILED = "failed"
    """It failed, but not because of a new image. If an image could not be built, the others were still updated."""
    ROLLED_BACK = "rolled-back"
    ROLLBACK_FAILED = "rollback-failed"


@dataclass(frozen=True)
class ImageUpdate:
    """`changes` are all that the builds found. Whatever the outcome, the images in `updated` stay in place."""

    outcome: Outcome
    changes: Sequence[PackageChange] = ()
    error: KbpgError | None = None
    updated: Sequence[str] = ()


def update_images(
    runtime: Runtime,
    records: Records,
    *,
    window_start: datetime,
    may_start: Callable[[], bool] = lambda: True,
    locks: HostLocks | None = None,
    listener: ProgressListener | None = None,
) -> ImageUpdate:
    """Never raises `KbpgError`.

    `may_start` is asked before each build and rollout, so that the lock is soon released in an outage.
    `locks` are yielded during builds.
    A rollout that has failed since `window_start` is not repeated.
    """
    updater = _Updater(runtime, records, ContainerRollout(runtime, listener))
    try:
        return updater.run(window_start, may_start, locks or HostLocks())
    except KbpgError as error:
        return updater.result(Outcome.FAILED, error)


def needs_rollback(runtime: Runtime, records: Records) -> bool:
    """Return whether a host has an unverified image of an unfinished update. This needs no lock."""
    context = runtime.context
    state = records.record.images.for_revision(context.inventory.build.revision)
    if state.unfinished is None:
        return False
    unverified = [
        name for name in images.cluster_images(context) if state.current.get(name) != state.unfinished
    ]
    tagged = (found for host in runtime.hosts.values() for found in inspect_images(host, unverified).values())
    if unverified and any(found.revision == state.unfinished for found in tagged):
        return True
    return ContainerRollout(runtime, None).has_other_containers(context)


def roll_back_interrupted(
    runtime: Runtime, records: Records, listener: ProgressListener | None = None
) -> None:
    """The cluster need not be healthy. Raises `KbpgError`."""
    try:
        _Updater(runtime, records, ContainerRollout(runtime, listener)).undo_interrupted()
    except KbpgError as error:
        error.hint = error.hint or _FAILED_ROLLBACK_HINT
        raise


class _Updater:
    def __init__(self, runtime: Runtime, records: Records, rollout: ContainerRollout) -> None:
        self._runtime = runtime
        self._records = records
        self._rollout = rollout
        self._progress = Progress(runtime.report)
        self._images = images.cluster_images(runtime.context)
        declared = runtime.context.inventory.build.revision
        self._state = records.record.images.carried_over(declared, self._images)
        self._builds = Builds()
        self._updated: list[str] = []

    def undo_interrupted(self) -> None:
        self._require_matching_containers()
        if self._state.unfinished:
            self._roll_back()
            self._clean_up(self._state.unfinished)

    def run(self, window_start: datetime, may_start: Callable[[], bool], locks: HostLocks) -> ImageUpdate:
        self.undo_interrupted()
        if self._state.failed_at and self._state.failed_at >= window_start.timestamp():
            raise Refused(
                "an image has already failed in this window, so the update is not repeated",
                hint="the next window tries again; to try now: kbpg images update",
            )
        # The suffix tells apart the builds of clusters that share a controller and a window
        revision = f"{UPDATE_PREFIX}{datetime.now(UTC):%Y%m%dT%H%M%SZ}-{secrets.token_hex(2)}"
        self._record(unfinished=revision)
        try:
            is_built = self._build(revision, may_start, locks)
        except LockTaken:
            raise  # the next update cleans up
        except KbpgError:
            self._clean_up(revision)
            raise
        result = self._roll_out(revision, may_start) if is_built else self.result(Outcome.POSTPONED)
        if result.outcome is not Outcome.ROLLBACK_FAILED:
            self._clean_up(revision)
        return result

    def result(self, outcome: Outcome, error: KbpgError | None = None) -> ImageUpdate:
        return ImageUpdate(outcome, self._builds.changes, error, self._updated)

    def _require_matching_containers(self) -> None:
        """A new container would also get any edit of its image or its options that has not been applied."""
        differences = self._rollout.differences(self._current)
        if self._state.unfinished:
            interrupted = self._with_revision(self._images, self._state.unfinished)
            unexplained = self._rollout.differences(interrupted)
            differences = {title: lines for title, lines in differences.items() if title in unexplained}
        if differences:
            raise Refused(
                "cannot update the images: some containers do not match the inventory",
                detail=[f"{title}: {'; '.join(lines)}" for title, lines in differences.items()],
                hint="check kbpg plan, then run kbpg apply-all",
            )

    def _build(self, revision: str, may_start: Callable[[], bool], locks: HostLocks) -> bool:
        """Build under tags of their own, which leaves the builder's current and previous images alone.

        The rollout gets the same images from Docker's cache. Return whether all were built.
        """
        self._progress.begin(ImageUpdatePhase.BUILD)
        installed = images.installed_packages(replace(self._runtime, context=self._current))
        for spec, _ in images.cluster_images(self._with_revision(self._images, revision)).values():
            if not may_start():
                return False
            candidate = replace(spec, name=with_tag(spec.name, revision)).for_cluster(self._runtime)
            with locks.yielding():
                error = self._build_one(spec.name, candidate)
            if error:
                self._builds.failures[spec.name] = error
                continue
            built = package_versions(self._builder, candidate.name)
            self._builds.changes += images.diff_package_versions(spec.name, installed[spec.name], built)
        outdated = {*self._builds.failures, *(each.image for each in self._builds.changes)}
        specs = (spec for spec, _ in images.cluster_images(self._current).values())
        self._state = self._state.with_checks({s.name: s.inputs for s in specs if s.name not in outdated})
        self._record(not_built=self._builds.reasons)
        return True

    def _build_one(self, name: str, candidate: ImageSpec) -> KbpgError | None:
        """Return why the image cannot be used. A lost builder raises `HostError`."""
        try:
            warnings = build_image(self._builder, candidate, self._runtime.report)
        except (BuildFailed, CommandTimeout) as error:
            return error
        if not warnings:
            return None
        # Its packages may even be older than those in use
        return KbpgError(
            f"could not fetch all package updates for {name}",
            detail=warnings,
            hint=f"let builds on {self._builder.name} reach every apt source of the base image",
        )

    def _roll_out(self, revision: str, may_start: Callable[[], bool]) -> ImageUpdate:
        """One group at a time, so that a broken exporter does not take PostgreSQL's update back."""
        left = self._builds.blocked(self._current)
        changed = {each.image for each in self._builds.changes if each.image not in left}
        before = self._state.current
        for names in images.image_groups(self._current):
            if changed.isdisjoint(names):
                continue
            if not may_start():
                return self.result(Outcome.POSTPONED)
            if not self._updated:
                self._rollout.apply(self._current)  # a check that already fails is no fault of a new image
            self._progress.begin(ImageUpdatePhase.ROLL_OUT, names=", ".join(names))
            updated = self._with_revision(names, revision)
            try:
                self._rollout.apply(updated)
            except ReplicaAwaitsTransaction:
                raise  # no fault of the image; the next update treats this one as interrupted
            except LongTransactions as error:
                if self._rollout.has_other_containers(self._current):
                    self._roll_back()
                return self.result(Outcome.POSTPONED, error)
            except KbpgError as error:
                return self._recover_from(error)
            self._progress.begin(ImageUpdatePhase.RECORD)
            self._record(current=updated.image_updates, previous=before)
            self._updated += names
        if self._builds.failures:
            return self.result(Outcome.FAILED, self._builds.error)
        return self.result(Outcome.UPDATED if self._updated else Outcome.UP_TO_DATE)

    def _recover_from(self, error: KbpgError) -> ImageUpdate:
        try:
            self._record(failed_at=time.time())
            self._roll_back()
        except KbpgError as problem:
            error.detail = (*error.detail, f"the rollback failed: {problem.message}", *problem.detail)
            error.hint = _FAILED_ROLLBACK_HINT
            return self.result(Outcome.ROLLBACK_FAILED, error)
        error.detail = (*error.detail, "the image was rolled back on all hosts")
        error.hint = "the next window tries again"
        return self.result(Outcome.ROLLED_BACK, error)

    def _roll_back(self) -> None:
        self._progress.begin(ImageUpdatePhase.ROLL_BACK)
        self._rollout.return_to(self._current)

    def _clean_up(self, revision: str) -> None:
        """Remove the images of this revision that are not in use, and their build stages."""
        self._progress.begin(ImageUpdatePhase.CLEAN_UP)
        specs = [spec for spec, _ in images.cluster_images(self._current).values()]
        for spec in specs:  # a rollback has not retagged the builder's
            image.reuse_existing_images(self._builder, [spec], self._architecture)
        tags = [tag for spec in specs for tag in (spec.previous_tag, with_tag(spec.name, revision))]
        machines = {**self._runtime.hosts, self._builder.name: self._builder}
        for machine in machines.values():
            for tag, found in inspect_images(machine, tags).items():
                if found.revision == revision:
                    machine.run(["docker", "rmi", tag], check=False)
        prune = ["docker", "image", "prune", "--force", "--filter", f"label={LABEL_REVISION}={revision}"]
        self._builder.run(prune, check=False)
        self._record(unfinished=None)

    def _record(self, **changes: object) -> None:
        self._state = self._state.model_copy(update=changes)
        self._records.record_image_updates(self._state)

    def _with_revision(self, names: Iterable[str], revision: str) -> Context:
        return replace(self._current, image_updates=self._state.current | dict.fromkeys(names, revision))

    @property
    def _current(self) -> Context:
        return self._state.applied_to(self._runtime.context)

    @cached_property
    def _architecture(self) -> str:
        return images.hosts_architecture(self._runtime)

    @cached_property
    def _builder(self) -> Writer:
        return image.choose_build_host(self._runtime, self._architecture)
