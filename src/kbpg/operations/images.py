"""Update the container images, and find the revision to roll back to."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from kbpg.cluster.records.image_updates import UPDATE_PREFIX, ImageUpdates
from kbpg.common.errors import CommandFailed, Refused
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.services.docker import inspect_images
from kbpg.services.registry import rate_limit_hint
from kbpg.steps import all_steps
from kbpg.steps.images import with_build_revision
from kbpg.steps.resources import image
from kbpg.steps.resources.image import Images, ImageSpec

# Some images have no shell, so the files are copied out of a container that never starts
_DPKG_STATUS_SCRIPT = """
container=$(docker create --network none "$1" none) || exit
for path in status status.d; do docker cp "$container:/var/lib/dpkg/$path" - 2>/dev/null | tar -xO 2>/dev/null; done
docker rm --volumes "$container" >/dev/null
"""


@dataclass(frozen=True)
class PackageChange:
    """A package whose version differs between two builds of an image; "" where a build lacks it."""

    image: str
    package: str
    old: str
    new: str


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


def build_revision(runtime: Runtime, revision: str, *, pull: bool) -> list[PackageChange]:
    """Build the images of a new revision, and return how they differ from the cluster's. Raises `KbpgError`."""
    architecture = hosts_architecture(runtime)
    current = cluster_images(runtime.context)
    old = installed_packages(runtime)
    builder = image.choose_build_host(runtime, architecture)
    bases = runtime.context.inventory.images
    for base in (bases.debian, bases.python, bases.pgvector) if pull else ():
        runtime.say(f"pulling {base} on {builder.name}")
        try:
            builder.run(["docker", "pull", "--quiet", base], timeout=image.BUILD_TIMEOUT)
        except CommandFailed as error:
            hints = (
                rate_limit_hint(error.output),
                "--no-pull uses the base images that the builder already has",
            )
            error.hint = "; ".join(filter(None, hints))
            raise
    specs = [spec for spec, _ in cluster_images(with_revision(runtime.context, revision)).values()]
    try:
        image.build_images(builder, specs, runtime.say)
        return [
            each
            for name in old
            for each in diff_package_versions(name, old[name], package_versions(builder, name))
        ]
    finally:  # until the inventory has the new revision, the builder's images must stay the current ones
        for spec, _ in current.values():
            image.reuse_existing_images(builder, [spec], architecture)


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


def package_versions(host: Writer, name: str) -> dict[str, str]:
    """Return the versions of the Debian packages in an image. Raises `HostError`."""
    return parse_dpkg_status(host.run(["sh", "-c", _DPKG_STATUS_SCRIPT, "package records", name]).stdout)


def parse_dpkg_status(text: str) -> dict[str, str]:
    return dict(re.findall(r"^Package: (\S+)$(?:\n(?!Package: ).*)*?\nVersion: (\S+)$", text, re.MULTILINE))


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
