"""Container images: built once, identified by a label, and sent to the hosts that lack them.

An image is identified by its CPU architecture and the digest of its build inputs (`kbpg.inputs`). So a matching image
on any host is as good as a new build, and changing the build host does not restart the cluster. Each host keeps the
previous image for `kbpg images rollback`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from kbpg.common.errors import HostError, KbpgError, Refused
from kbpg.common.parallel import parallel_map
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.journal import tee
from kbpg.engine.model import Change, Resource, Runtime, Want
from kbpg.engine.transport.host import Writer
from kbpg.services.build_access import unreachable_sources
from kbpg.services.docker import Image, ImagesFact, find_stand_ins, inspect_images
from kbpg.services.machine import SystemFact, cpu_architecture
from kbpg.services.registry import rate_limit_hint
from kbpg.steps.resources.image_build import (
    NEEDS_INTERNET_HINT,
    ImageSpec,
    build_image,
    pgbackrest_in_image,
    require_suitable_bases,
    unavailable_packages,
)

SEND_TIMEOUT = 1800.0
"""Seconds for one host to receive its images: 200 MB over a slow link."""
HAS_ZSTD_COMMAND = ["sh", "-c", "command -v zstd"]
SWAP_TAGS_SCRIPT = """
new=$(docker image inspect --format '{{.Id}}' "$2") || exit
docker tag "$1" "$2" 2>/dev/null
docker tag "$new" "$1"
"""
_UNPACK_ERROR = "Error unpacking image"
"""With the containerd image store, `docker load` prints this, but tags the image and exits with 0."""
_BUILD_HOST_DOWN_HINT = (
    "make the host reachable, or build on the controller: install Docker there and set build.on: controller in the "
    "inventory"
)


class Images(Resource):
    """Every connected host in `hosts` has every image in `specs`. Runs on the controller, so one build serves all.

    `--host` therefore does not exclude it, and a disconnected host is not a difference: without `--host` the run
    does not start, and with it the other hosts are meant to be repaired before that one is back.
    """

    def __init__(self, name: str, specs: Sequence[ImageSpec], hosts: Sequence[str]) -> None:
        self.id = f"image:{name}"
        self.specs, self.hosts = tuple(specs), tuple(hosts)
        self._fact = ImagesFact(tuple(spec.name for spec in specs))

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return [(host, fact) for host in self.hosts for fact in (self._fact, SystemFact())]

    def want(self, facts: Facts) -> Want:
        return {
            f"{host} {s.name}": s.inputs[:12] for host in self._connected_hosts(facts) for s in self.specs
        }

    def have(self, facts: Facts) -> Want:
        """Raises `NotKnown` if Docker on a connected host is not responding."""
        return {
            f"{host} {s.name}": _describe_image(
                facts.get(self._fact, host).get(s.name), cpu_architecture(facts, host)
            )
            for host in self._connected_hosts(facts)
            for s in self.specs
        }

    def _connected_hosts(self, facts: Facts) -> list[str]:
        return [host for host in self.hosts if not facts.is_host_disconnected(self._fact, host)]

    def plan_warnings(self, runtime: Runtime) -> list[str]:
        """Return the sources that the build host cannot reach, if no machine has the images yet."""
        try:
            builder = self._builder_if_needed(runtime)
            missing = unreachable_sources(builder, runtime.context.inventory) if builder else []
        except KbpgError as error:
            return [f"warning: {error.message}"]
        if not (builder and missing):
            return []
        hint = rate_limit_hint("\n".join(missing)) or NEEDS_INTERNET_HINT
        return [
            *(f"warning: the build on {builder.name} cannot fetch {each}" for each in missing),
            f"hint: {hint}",
        ]

    def obstacles(self, runtime: Runtime) -> list[str]:
        """Return the stand-ins that a build would use, or the packages that it would need and no source offers.

        Any other failure is left to the fix.
        """
        specs = [spec for spec in self.specs if spec.package_check]
        try:
            builder = self._builder_if_needed(runtime)
            if builder is None:
                return []
            for spec in self.specs:
                require_suitable_bases(builder, spec)
            if not (specs and _may_check_packages(runtime, builder)):
                return []
            return [
                line for spec in specs for line in unavailable_packages(builder, spec.for_cluster(runtime))
            ]
        except Refused as refusal:
            return [refusal.message, f"hint: {refusal.hint}"]
        except KbpgError:
            return []

    def _builder_if_needed(self, runtime: Runtime) -> Writer | None:
        """Return the build host, unless a machine has the images or their predecessors match. Raises `KbpgError`."""
        names = self._connected_hosts(runtime.facts)
        architecture = cpu_architecture(runtime.facts, names[0])
        for name in names:
            if all(_matching_tag(runtime.hosts[name], spec, architecture) for spec in self.specs):
                return None
        if self._controller_has_images(runtime, architecture):
            return None
        return choose_build_host(runtime, architecture)

    def _controller_has_images(self, runtime: Runtime, architecture: str) -> bool:
        """Its build of the same inputs may be for another cluster, and so have another pgBackRest."""
        for spec in self.specs:
            tag = _matching_tag(runtime.controller, spec, architecture)
            if tag is None or is_from_a_lab(runtime.controller, spec, tag):
                return False
            choice = spec.for_cluster(runtime).pgbackrest
            if choice and not choice.accepts(pgbackrest_in_image(runtime.controller, tag)):
                return False
        return True

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Reuse a matching previous image, build if no host has one, and send it to the hosts that lack it."""
        hosts = [runtime.hosts[name] for name in self._connected_hosts(runtime.facts)]
        architecture = cpu_architecture(runtime.facts, hosts[0].name)
        provided = parallel_map(lambda host: reuse_existing_images(host, self.specs, architecture), hosts)
        lacking = [host for host, has in zip(hosts, provided, strict=True) if not has]
        if not lacking:
            return
        # The hosts come first: the controller's build of the same inputs may have another day's packages
        source = next((host for host in hosts if host not in lacking), None)
        if source is None and self._controller_has_images(runtime, architecture):
            source = runtime.controller
            reuse_existing_images(source, self.specs, architecture)
        elif source is None:
            source = choose_build_host(runtime, architecture)
            build_images(source, [spec.for_cluster(runtime) for spec in self.specs], runtime.report)
        if targets := [host for host in lacking if host is not source]:
            names = ", ".join(host.name for host in targets)
            runtime.report(f"sending {', '.join(self._fact.names)} from {source.name} to {names}")
            self._send_images(source, targets)

    def _send_images(self, source: Writer, targets: Sequence[Writer]) -> None:
        """Save once, compress once, load everywhere at the same time."""
        zstd = all(host.run(HAS_ZSTD_COMMAND, check=False).ok for host in (source, *targets))
        pack = 'docker save "$@" | nice ' + ("zstd -q -1 -T0" if zstd else "gzip -1")
        unpack = ["sh", "-c", "nice zstd -dc | docker load"] if zstd else ["docker", "load"]
        packed = source.stream(["sh", "-c", pack, "sh", *self._fact.names], timeout=SEND_TIMEOUT)
        tee(packed, [partial(load_images, host, self.specs, unpack) for host in targets])


def _may_check_packages(runtime: Runtime, builder: Writer) -> bool:
    """The check pulls a missing base image, which `plan` must not do on a db host."""
    base = runtime.context.inventory.images.pgvector
    return builder is runtime.controller or base in inspect_images(builder, [base])


def _describe_image(image: Image | None, architecture: str) -> str:
    if image is None:
        return "missing"
    if architecture and image.architecture != architecture:
        return f"built for {image.architecture}"
    return image.inputs[:12] or "not built by kbpg"


def _matching_tag(host: Writer, spec: ImageSpec, architecture: str) -> str | None:
    tags = (spec.name, spec.previous_tag)
    found = inspect_images(host, tags)
    return next((tag for tag in tags if spec.matches(found.get(tag), architecture)), None)


def is_from_a_lab(controller: Writer, spec: ImageSpec, tag: str) -> bool:
    """Return whether an image is unfit for this cluster, because a lab has built it on a stand-in."""
    return not spec.allows_stand_ins and bool(find_stand_ins(controller, [tag]))


def reuse_existing_images(host: Writer, specs: Sequence[ImageSpec], architecture: str) -> bool:
    """Return whether a host has all the images, after swapping in any that match under the `previous` tag."""
    found = inspect_images(host, (name for spec in specs for name in (spec.name, spec.previous_tag)))
    outdated = [spec for spec in specs if not spec.matches(found.get(spec.name), architecture)]
    if not all(spec.matches(found.get(spec.previous_tag), architecture) for spec in outdated):
        return False
    for spec in outdated:
        host.run(["sh", "-c", SWAP_TAGS_SCRIPT, "swap", spec.name, spec.previous_tag])
    return True


def _tag_as_previous(host: Writer, specs: Sequence[ImageSpec]) -> list[ImageSpec]:
    """Tag the images that are about to be replaced, and remove their predecessors. Return those that were tagged."""
    found = inspect_images(host, (spec.name for spec in specs))
    replaced = [spec for spec in specs if spec.name in found and found[spec.name].inputs != spec.inputs]
    for spec in replaced:
        host.run(["docker", "rmi", spec.previous_tag], check=False)  # fails while a container uses it
        host.run(["docker", "tag", spec.name, spec.previous_tag])
    return replaced


def build_images(host: Writer, specs: Sequence[ImageSpec], report: Callable[[str], None]) -> set[str]:
    """Build images on a host, and return those that may lack package updates. Raises `HostError`."""
    _tag_as_previous(host, specs)
    incomplete = set()
    for spec in specs:
        for warning in build_image(host, spec, report):
            report(f"warning: {spec.name} may lack security fixes: {warning}")
            incomplete.add(spec.name)
    return incomplete


def load_images(
    host: Writer, specs: Sequence[ImageSpec], argv: Sequence[str], chunks: Iterator[bytes]
) -> None:
    """Stream an archive of images into `argv`, a `docker load`. Raises `HostError`."""
    replaced = _tag_as_previous(host, specs)
    printed = host.run(argv, stdin=chunks, timeout=SEND_TIMEOUT).stdout
    unusable = [spec for spec in specs if f"{_UNPACK_ERROR} {spec.name}:" in printed]
    for spec in unusable:  # its label would let a rollout replace a working container
        host.run(["docker", "rmi", spec.name])
        if spec in replaced:
            host.run(["docker", "tag", spec.previous_tag, spec.name])
    if unusable:
        raise HostError(
            host.name,
            f"Docker could not unpack {', '.join(spec.name for spec in unusable)}",
            detail=[line for line in printed.splitlines() if _UNPACK_ERROR in line],
            hint="if the disk with /var/lib/containerd is full, free some space and run the same command again",
        )


def docker_architecture(host: Writer) -> str:
    """Return the architecture that a host's Docker builds for; "" if it has no usable Docker."""
    output = host.run(["docker", "version", "--format", "{{.Server.Arch}}"], check=False)
    return output.stdout.strip() if output.ok else ""


def choose_build_host(runtime: Runtime, architecture: str) -> Writer:
    """Return where to build: the controller if its Docker has the hosts' architecture, else the first db host.

    Raises `KbpgError` if `build.on` names a build host that cannot be used.
    """
    on = runtime.context.inventory.build.on
    first = runtime.context.inventory.db[0].name
    own = "" if on == "first_db" else docker_architecture(runtime.controller)
    if own and architecture in ("", own):
        return runtime.controller
    if on == "controller" and own:
        raise KbpgError(
            f"the controller's Docker builds {own} images, but the hosts are {architecture}",
            hint="set build.on: first_db in the inventory",
        )
    if on == "controller":
        raise KbpgError(
            "cannot build images on the controller: Docker is not available",
            hint="start Docker, or set build.on: first_db in the inventory",
        )
    if first not in runtime.hosts:
        raise HostError(
            first, "is not connected, but the images must be built there", hint=_BUILD_HOST_DOWN_HINT
        )
    return runtime.hosts[first]
