"""Container images: built once, identified by a label, and sent to the hosts that lack them.

An image is identified by its CPU architecture and the digest of its build inputs (`kbpg.inputs`). So a matching image
on any host is as good as a new build, and changing the build host does not restart the cluster. Each host keeps the
previous image for `kbpg images rollback`.
"""

from __future__ import annotations

import io
import re
import tarfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from kbpg.common.errors import CommandFailed, HostError, KbpgError
from kbpg.common.parallel import parallel_map
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.journal import tee
from kbpg.engine.model import Change, Resource, Runtime, Want
from kbpg.engine.transport.host import Writer
from kbpg.services.build_access import export_command, unreachable_sources
from kbpg.services.docker import LABEL_INPUTS, Image, ImagesFact, inspect_images
from kbpg.services.machine import SystemFact, cpu_architecture
from kbpg.services.registry import rate_limit_hint

BUILD_TIMEOUT = 1800.0
"""Seconds for one build, which downloads packages."""
BUILD_ERROR_LINES = 12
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
_BUILD_WARNING = re.compile(r"^(?:\x1b\[0m)?kbpg-warning: (.+)$", re.MULTILINE)
"""templates/docker/upgrade.Dockerfile.j2 prints it. Docker may first end the colour of an earlier line."""
_BUILD_HINT = "kbpg-hint: "
"""An instruction that fails may print a line that begins with it."""
_BUILDER_PROGRESS = ("Step ", " ---> ", "Removing intermediate container ")
_COLOUR = re.compile(r"\x1b\[[0-9]*m")
_EXPORT_FIRST_LINE_SCRIPT = 'IFS= read -r line && eval "$line" && exec "$@"'
_NEEDS_INTERNET_HINT = (
    "a build needs a container registry, and Debian and Python packages; without internet access, use "
    "kbpg images save and kbpg images load"
)
_BUILD_HOST_DOWN_HINT = (
    "make the host reachable, or build on the controller: install Docker there and set build.on: controller in the "
    "inventory"
)


def with_tag(name: str, tag: str) -> str:
    return f"{name.rpartition(':')[0]}:{tag}"


def previous_image_name(name: str) -> str:
    """Return the name under which a host keeps the previous version of an image."""
    return with_tag(name, "previous")


@dataclass(frozen=True)
class ImageSpec:
    """An image: its name, the digest of its inputs, and how to build it.

    `files` returns the build context. It is called only for a build, because a wheelhouse is large. `secret_args`
    reach Docker through its environment, so that no process has them in its arguments.
    """

    name: str
    inputs: str
    files: Callable[[], Mapping[str, bytes]]
    options: tuple[str, ...] = ()
    secret_args: Mapping[str, str] = field(default_factory=dict, repr=False, hash=False)

    @property
    def previous_tag(self) -> str:
        return previous_image_name(self.name)

    def matches(self, image: Image | None, architecture: str) -> bool:
        """Return whether `image` was built from these inputs for `architecture` ("" for any)."""
        return image is not None and image.inputs == self.inputs and architecture in ("", image.architecture)

    def build_command(self) -> list[str]:
        """Return the command that builds it from `build_input`, with the classic builder."""
        argv = ["env", "DOCKER_BUILDKIT=0", "docker", "build", "--force-rm", "--tag", self.name]
        if self.secret_args:
            argv = ["sh", "-c", _EXPORT_FIRST_LINE_SCRIPT, "build", *argv]
        low_priority = ["--cpu-shares", "64"]  # the build may run next to a primary
        return [*argv, *low_priority, "--label", f"{LABEL_INPUTS}={self.inputs}", *self.options, "-"]

    def build_input(self) -> bytes:
        first_line = f"{export_command(self.secret_args)}\n" if self.secret_args else ""
        return first_line.encode() + self.build_context_tar()

    def build_context_tar(self) -> bytes:
        """Return the build context as a reproducible tar archive."""
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w", format=tarfile.PAX_FORMAT) as tar:
            for name, content in sorted(self.files().items()):
                info = tarfile.TarInfo(name)
                info.size = len(content)
                info.mode = 0o644
                tar.addfile(info, io.BytesIO(content))
        return archive.getvalue()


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
        names = self._connected_hosts(runtime.facts)
        architecture = cpu_architecture(runtime.facts, names[0])
        try:
            held = [runtime.facts.get_or_none(self._fact, name) or {} for name in names]
            held.append(inspect_images(runtime.controller, self._fact.names))
            if any(all(s.matches(each.get(s.name), architecture) for s in self.specs) for each in held):
                return []
            source = choose_build_host(runtime, architecture)
            missing = unreachable_sources(source, runtime.context.inventory)
        except KbpgError as error:
            return [f"warning: {error.message}"]
        lines = [f"warning: the build on {source.name} cannot fetch {each}" for each in missing]
        hint = rate_limit_hint("\n".join(missing)) or _NEEDS_INTERNET_HINT
        return [*lines, f"hint: {hint}"] if lines else []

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
        if source is None and reuse_existing_images(runtime.controller, self.specs, architecture):
            source = runtime.controller
        elif source is None:
            source = choose_build_host(runtime, architecture)
            build_images(source, self.specs, runtime.say)
        if targets := [host for host in lacking if host is not source]:
            names = ", ".join(host.name for host in targets)
            runtime.say(f"sending {', '.join(self._fact.names)} from {source.name} to {names}")
            self._send_images(source, targets)

    def _send_images(self, source: Writer, targets: Sequence[Writer]) -> None:
        """Save once, compress once, load everywhere at the same time."""
        zstd = all(host.run(HAS_ZSTD_COMMAND, check=False).ok for host in (source, *targets))
        pack = 'docker save "$@" | nice ' + ("zstd -q -1 -T0" if zstd else "gzip -1")
        unpack = ["sh", "-c", "nice zstd -dc | docker load"] if zstd else ["docker", "load"]
        packed = source.stream(["sh", "-c", pack, "sh", *self._fact.names], timeout=SEND_TIMEOUT)
        tee(packed, [partial(load_images, host, self.specs, unpack) for host in targets])


def _describe_image(image: Image | None, architecture: str) -> str:
    if image is None:
        return "missing"
    if architecture and image.architecture != architecture:
        return f"built for {image.architecture}"
    return image.inputs[:12] or "not built by kbpg"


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


def build_images(host: Writer, specs: Sequence[ImageSpec], say: Callable[[str], None]) -> None:
    """Build images on a host. Raises `HostError`."""
    _tag_as_previous(host, specs)
    for spec in specs:
        for warning in build_image(host, spec, say):
            say(f"warning: {spec.name} may lack security fixes: {warning}")


def build_image(host: Writer, spec: ImageSpec, say: Callable[[str], None]) -> list[str]:
    """Return apt's messages about package updates that it could not fetch. Raises `HostError`."""
    say(f"building {spec.name} on {host.name}")
    try:
        output = host.run(spec.build_command(), stdin=spec.build_input(), timeout=BUILD_TIMEOUT)
    except CommandFailed as error:
        _explain_failed_build(error)
        raise
    return _BUILD_WARNING.findall(output.stdout)


def _explain_failed_build(error: CommandFailed) -> None:
    """Docker's error names only the instruction. What that instruction printed is in the standard output."""
    lines = [line for line in _COLOUR.sub("", error.stdout).splitlines() if line.strip()]
    hints = [line.removeprefix(_BUILD_HINT) for line in lines if line.startswith(_BUILD_HINT)]
    printed = [line for line in lines if not line.startswith((_BUILD_HINT, *_BUILDER_PROGRESS))]
    # Docker may deliver apt's errors long before its other output
    printed.sort(key=lambda line: line.startswith("E: "))
    error.detail = (*printed[-BUILD_ERROR_LINES:], *error.detail[-1:])
    error.hint = hints[-1] if hints else rate_limit_hint(error.output) or _NEEDS_INTERNET_HINT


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
