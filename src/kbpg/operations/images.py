"""Update the container images, and find the revision to roll back to."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from kbpg.cluster.records.image_updates import UPDATE_PREFIX, ImageUpdates
from kbpg.cluster.records.keeper import Records
from kbpg.common.errors import CommandFailed, CommandTimeout, KbpgError, Refused
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.services.docker import find_stand_ins, inspect_images
from kbpg.services.image_packages import package_versions, software_checksum
from kbpg.services.registry import rate_limit_hint
from kbpg.steps import all_steps
from kbpg.steps.images import with_build_revision
from kbpg.steps.resources import image
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.image_build import (
    BUILD_TIMEOUT,
    BuildFailed,
    ImageSpec,
    require_suitable_bases,
    with_tag,
)

MAX_REASON = 300
"""Characters."""
SAVED_TAG = "saved-previous"
"""The tag of the builder's previous image during an update's builds, which take the tag `previous`."""


@dataclass(frozen=True)
class PackageChange:
    """A package whose version differs between two builds of an image; "" where a build lacks it."""

    image: str
    package: str
    old: str
    new: str


@dataclass
class Builds:
    """The builds of an update: the packages that they change, and the errors by image."""

    changes: list[PackageChange] = field(default_factory=list)
    failures: dict[str, KbpgError] = field(default_factory=dict)
    unchanged: set[str] = field(default_factory=set)
    """The images whose new build has the same software."""
    incomplete: set[str] = field(default_factory=set)
    """The images whose build could not reach every package source."""

    def blocked(self, context: Context) -> list[str]:
        """Return the images that cannot be updated: those that have failed, and those that share their layers."""
        groups = (names for names in image_groups(context) if not self.failures.keys().isdisjoint(names))
        return [name for names in groups for name in names]

    def left_behind(self, context: Context) -> list[str]:
        """Return the images that cannot be updated, or need not be."""
        groups = (names for names in image_groups(context) if self.unchanged.issuperset(names))
        return [*self.blocked(context), *(name for names in groups for name in names)]

    def has_updates(self, context: Context) -> bool:
        return bool(cluster_images(context).keys() - self.left_behind(context))

    @property
    def reasons(self) -> dict[str, str]:
        """One line for each failure, for the hosts' record."""
        return {
            name: (error.message, *error.detail)[-1][:MAX_REASON] for name, error in self.failures.items()
        }

    @property
    def error(self) -> KbpgError | None:
        if not self.failures:
            return None
        errors = list(self.failures.values())
        return KbpgError(
            f"could not build an update of {', '.join(self.failures)}",
            detail=[line for error in errors for line in (error.message, *error.detail)],
            hint=errors[0].hint,
        )


def cluster_images(context: Context) -> dict[str, tuple[ImageSpec, list[str]]]:
    """Return the cluster's images by name, each with the hosts that need it."""
    found: dict[str, tuple[ImageSpec, list[str]]] = {}
    for images in _image_resources(context):
        for spec in images.specs:
            _, hosts = found.setdefault(spec.name, (spec, []))
            hosts += [name for name in images.hosts if name not in hosts]
    return found


def image_groups(context: Context) -> list[tuple[str, ...]]:
    """Return the names of the images that are built and sent together, in the order of the steps."""
    groups = (tuple(spec.name for spec in images.specs) for images in _image_resources(context))
    return list(dict.fromkeys(groups))


def _image_resources(context: Context) -> list[Images]:
    return [
        item.resource
        for step in all_steps(context.capabilities)
        for stage in step.stages(context)
        for item in stage.items
        if isinstance(item.resource, Images)
    ]


def with_revision(context: Context, revision: str) -> Context:
    """Return the context in which all images have this revision."""
    return replace(context, inventory=with_build_revision(context.inventory, revision), image_updates={})


def hosts_architecture(runtime: Runtime) -> str:
    """Return the hosts' architecture; the preflight requires the same on all. Raises `Refused` without Docker."""
    first = runtime.context.inventory.first_db.name
    if architecture := image.docker_architecture(runtime.hosts[first]):
        return architecture
    raise Refused(f"Docker on {first} is not installed or does not respond", hint="kbpg step 01")


def build_revision(runtime: Runtime, revision: str, *, pull: bool) -> Builds:
    """Build a new revision, and compare it with the cluster's images. Raises `KbpgError`."""
    context = runtime.context
    architecture = hosts_architecture(runtime)
    installed = installed_packages(runtime)
    builder = image.choose_build_host(runtime, architecture)
    if pull:
        _pull_base_images(runtime, builder)
    builds = Builds()
    new = cluster_images(with_revision(context, revision))
    for spec, _ in new.values():
        require_suitable_bases(builder, spec)  # before any tag is moved
    saved = _save_previous_images(builder, [spec for spec, hosts in new.values() if builder.name in hosts])
    try:
        for name, (spec, _) in new.items():
            try:
                builds.incomplete |= image.build_images(builder, [spec.for_cluster(runtime)], runtime.report)
            except (BuildFailed, CommandTimeout) as error:
                builds.failures[name] = error
        blocked = builds.blocked(context)
        for name, (spec, hosts) in new.items():
            if name in blocked:
                continue
            changes = list(diff_package_versions(name, installed[name], package_versions(builder, name)))
            builds.changes += changes
            if not changes and _has_same_software(runtime.hosts[hosts[0]], builder, spec):
                builds.unchanged.add(name)
    finally:  # until the inventory has the new revision, the builder's images must stay the current ones
        for spec, _ in cluster_images(context).values():
            image.reuse_existing_images(builder, [spec], architecture)
    left_behind = builds.left_behind(context)
    for name in left_behind:
        _remove_unused_build(builder, new[name][0])
    for spec in saved:
        if spec.name in left_behind:
            builder.run(["docker", "tag", with_tag(spec.name, SAVED_TAG), spec.previous_tag])
        builder.run(["docker", "rmi", with_tag(spec.name, SAVED_TAG)], check=False)
    return builds


def _save_previous_images(builder: Writer, specs: Sequence[ImageSpec]) -> list[ImageSpec]:
    """The builder may have the only copy for a rollback. Return the images that have a previous one."""
    saved = [spec for spec in specs if inspect_images(builder, [spec.previous_tag])]
    for spec in saved:
        builder.run(["docker", "tag", spec.previous_tag, with_tag(spec.name, SAVED_TAG)])
    return saved


def _has_same_software(host: Writer, builder: Writer, built: ImageSpec) -> bool:
    """On the builder, the build has moved the cluster's image to another tag.

    An image that was built on a stand-in is replaced by one that was not, whatever its software.
    """
    tag = built.previous_tag if host is builder else built.name
    if find_stand_ins(host, [tag]) and not find_stand_ins(builder, [built.name]):
        return False
    running = software_checksum(host, tag)
    return running is not None and running == software_checksum(builder, built.name)


def _remove_unused_build(builder: Writer, built: ImageSpec) -> None:
    """A rollback must not find it."""
    for tag, found in inspect_images(builder, (built.name, built.previous_tag)).items():
        if found.inputs == built.inputs:
            builder.run(["docker", "rmi", tag], check=False)


def record_builds(records: Records, context: Context, revision: str, builds: Builds) -> None:
    """Let the images that are left behind stay as they are in `context`, although `build.revision` is `revision`."""
    state = records.record.images.for_revision(context.inventory.build.revision)
    if revision != state.build_revision:
        state = state.leaving_behind(revision, cluster_images(context), builds.left_behind(context))
    up_to_date = builds.unchanged - builds.incomplete
    specs = (spec for spec, _ in cluster_images(context).values())
    state = state.with_checks({spec.name: spec.inputs for spec in specs if spec.name in up_to_date})
    records.record_image_updates(state.model_copy(update={"not_built": builds.reasons}))


def _pull_base_images(runtime: Runtime, builder: Writer) -> None:
    bases = runtime.context.inventory.images
    for base in (bases.debian, bases.python, bases.pgvector):
        if runtime.context.inventory.is_lab and find_stand_ins(builder, [base]):
            continue  # no registry has it
        runtime.report(f"pulling {base} on {builder.name}")
        try:
            builder.run(["docker", "pull", "--quiet", base], timeout=BUILD_TIMEOUT)
        except CommandFailed as error:
            hints = (
                rate_limit_hint(error.output),
                "--no-pull uses the base images that the builder already has",
            )
            error.hint = "; ".join(filter(None, hints))
            raise


def installed_packages(runtime: Runtime) -> dict[str, dict[str, str]]:
    """Return the package versions in each of the cluster's images. Raises `KbpgError`."""
    architecture = hosts_architecture(runtime)
    packages = {}
    for name, (spec, hosts) in cluster_images(runtime.context).items():
        host = runtime.hosts[hosts[0]]
        if not image.reuse_existing_images(host, [spec], architecture):
            raise Refused(
                f"{host.name} does not have the inventory's {name}", hint="run kbpg apply-all first"
            )
        packages[name] = package_versions(host, name)
    return packages


def diff_package_versions(
    name: str, old: Mapping[str, str], new: Mapping[str, str]
) -> Iterator[PackageChange]:
    for package in sorted(old.keys() | new.keys()):
        if old.get(package) != new.get(package):
            yield PackageChange(name, package, old.get(package, ""), new.get(package, ""))


def previous_images(runtime: Runtime, updates: ImageUpdates) -> Context:
    """Return the context with the other images that the hosts still have. Raises `Refused` if there are none."""
    context = runtime.context
    architecture = hosts_architecture(runtime)
    names = [name for spec, _ in cluster_images(context).values() for name in (spec.name, spec.previous_tag)]
    held = {name: inspect_images(host, names).values() for name, host in runtime.hosts.items()}
    revisions = {each.revision for images in held.values() for each in images}
    for candidate in _rollback_candidates(context, updates, revisions):
        if all(
            any(spec.matches(each, architecture) for name in hosts for each in held[name])
            for spec, hosts in cluster_images(candidate).values()
        ):
            return candidate
    raise Refused(
        "the hosts have no complete set of images from another build.revision",
        hint="if the images changed with versions, build or kbpg itself, undo that and run kbpg apply-all: "
        "it finds the previous images without a build",
    )


def _rollback_candidates(context: Context, updates: ImageUpdates, labels: set[str]) -> Iterator[Context]:
    """`labels` are the revisions of the images on the hosts."""
    declared = context.inventory.build.revision
    before_update = updates.for_revision(declared).previous
    if before_update is not None:
        yield replace(context, image_updates=before_update)
    revisions = {updates.build_revision if label.startswith(UPDATE_PREFIX) else label for label in labels}
    for revision in sorted(revisions - {declared}, reverse=True):
        yield updates.applied_to(with_revision(context, revision))
