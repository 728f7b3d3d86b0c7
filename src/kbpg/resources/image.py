"""Images: built once, recognised by a label, sent to the hosts that lack them.

An image's identity is its CPU architecture and the digest of what it is built from (`kbpg.inputs`). So an image
that matches on any host is as good as one built now, and another builder does not restart a cluster. Each host keeps
the image that was replaced last, for `kbpg images rollback`.
"""

from __future__ import annotations

import io
import tarfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.journal import tee
from kbpg.engine.model import Change, Resource, Site, Want
from kbpg.errors import CommandFailed, HostError, KbpgError
from kbpg.hosts.host import Writer
from kbpg.local import at_once
from kbpg.services.build_access import unreachable_sources
from kbpg.services.docker import LABEL_INPUTS, Image, ImagesFact, images_on
from kbpg.services.machine import SystemFact, architecture_of

BUILD_TIMEOUT = 1800.0
"""Seconds for one build: packages come over the network."""
SEND_TIMEOUT = 1800.0
"""Seconds for one host to take its images: 200 MB over a slow line."""
ZSTD = ["sh", "-c", "command -v zstd"]
SWAP = """
new=$(docker image inspect --format '{{.Id}}' "$2") || exit
docker tag "$1" "$2" 2>/dev/null
docker tag "$new" "$1"
"""
_NEEDS_INTERNET = (
    "a build needs a container registry, and Debian and Python packages; without internet access, use "
    "kbpg images save and kbpg images load"
)
_ELSEWHERE = (
    "bring it back, or let the controller build: Docker there, and build.on: controller in the inventory"
)


def previous_name(name: str) -> str:
    """Return the name under which a host keeps the predecessor of an image."""
    return f"{name.rpartition(':')[0]}:previous"


@dataclass(frozen=True)
class ImageSpec:
    """An image: its name, the digest of its inputs, and how to build it.

    `files` returns the build context; it is called only for a build, as a wheel house is large.
    """

    name: str
    inputs: str
    files: Callable[[], Mapping[str, bytes]]
    options: tuple[str, ...] = ()

    @property
    def previous(self) -> str:
        """The name under which a host keeps the image that this one replaced."""
        return previous_name(self.name)

    def matches(self, image: Image | None, architecture: str) -> bool:
        """Return whether an image is this one, for this `architecture` ("": any)."""
        return image is not None and image.inputs == self.inputs and architecture in ("", image.architecture)

    def build(self) -> list[str]:
        """Return the command that builds it from a context on standard input, with the classic builder."""
        label = f"{LABEL_INPUTS}={self.inputs}"
        argv = ["env", "DOCKER_BUILDKIT=0", "docker", "build", "--force-rm", "--tag", self.name]
        return [
            *argv,
            "--cpu-shares",
            "64",
            "--label",
            label,
            *self.options,
            "-",
        ]  # it may run beside a primary

    def context(self) -> bytes:
        """Return the build context as a tar archive, the same bytes for the same files."""
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w", format=tarfile.PAX_FORMAT) as tar:
            for name, content in sorted(self.files().items()):
                info = tarfile.TarInfo(name)
                info.size, info.mode = len(content), 0o644
                tar.addfile(info, io.BytesIO(content))
        return archive.getvalue()


class Images(Resource):
    """Every connected host of `hosts` has every image of `specs`. Lives on the controller: one build serves all.

    So `--limit` does not leave it out, and a host that is not connected is no difference: without `--limit` no run
    begins then, and with it the others are to be mended before that one is back.
    """

    def __init__(self, name: str, specs: Sequence[ImageSpec], hosts: Sequence[str]) -> None:
        self.id = f"image:{name}"
        self.specs, self.hosts = tuple(specs), tuple(hosts)
        self._fact = ImagesFact(tuple(spec.name for spec in specs))

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Ask every host that needs the images."""
        return [(host, fact) for host in self.hosts for fact in (self._fact, SystemFact())]

    def want(self, facts: Facts) -> Want:
        """Return the inputs' digest for each host and image."""
        return {f"{host} {s.name}": s.inputs[:12] for host in self._connected(facts) for s in self.specs}

    def have(self, facts: Facts) -> Want:
        """Return what each host has. Raises `NotKnown` where the Docker of a connected one does not answer."""
        return {
            f"{host} {s.name}": _shown(facts.get(self._fact, host).get(s.name), architecture_of(facts, host))
            for host in self._connected(facts)
            for s in self.specs
        }

    def _connected(self, facts: Facts) -> list[str]:
        return [host for host in self.hosts if not facts.away(self._fact, host)]

    def warnings(self, site: Site) -> list[str]:
        """Return what the builder cannot get, if no machine has the images yet."""
        names = self._connected(site.facts)
        architecture = architecture_of(site.facts, names[0])
        try:
            held = [site.facts.known(self._fact, name) or {} for name in names]
            held.append(images_on(site.controller, self._fact.names))
            if any(all(s.matches(each.get(s.name), architecture) for s in self.specs) for each in held):
                return []
            source = builder(site, architecture)
            missing = unreachable_sources(source, site.context.inventory)
        except KbpgError as error:
            return [f"warning: {error.message}"]
        lines = [f"warning: the build on {source.name} cannot get {each}" for each in missing]
        return [*lines, f"hint: {_NEEDS_INTERNET}"] if lines else []

    def fix(self, site: Site, change: Change) -> None:
        """Go back to a previous image that fits, build if no host has one, and send it to those that lack it."""
        hosts = [site.hosts[name] for name in self._connected(site.facts)]
        architecture = architecture_of(site.facts, hosts[0].name)
        provided = at_once(lambda host: provide(host, self.specs, architecture), hosts)
        lacking = [host for host, has in zip(hosts, provided, strict=True) if not has]
        if not lacking:
            return
        source = next((host for host in hosts if host not in lacking), None)
        if provide(site.controller, self.specs, architecture):
            source = site.controller
        elif source is None:
            source = builder(site, architecture)
            build(source, self.specs, site.say)
        if targets := [host for host in lacking if host is not source]:
            names = ", ".join(host.name for host in targets)
            site.say(f"sending {', '.join(self._fact.names)} from {source.name} to {names}")
            self._send(source, targets)

    def _send(self, source: Writer, targets: Sequence[Writer]) -> None:
        """Save once, compress once, load everywhere at the same time."""
        zstd = all(host.run(ZSTD, check=False).ok for host in (source, *targets))
        pack = 'docker save "$@" | nice ' + ("zstd -q -1 -T0" if zstd else "gzip -1")
        unpack = ["sh", "-c", "nice zstd -dc | docker load"] if zstd else ["docker", "load"]
        packed = source.stream(["sh", "-c", pack, "sh", *self._fact.names], timeout=SEND_TIMEOUT)
        tee(packed, [partial(load, host, self.specs, unpack) for host in targets])


def _shown(image: Image | None, architecture: str) -> str:
    if image is None:
        return "missing"
    if architecture and image.architecture != architecture:
        return f"built for {image.architecture}"
    return image.inputs[:12] or "not kbpg's"


def provide(host: Writer, specs: Sequence[ImageSpec], architecture: str) -> bool:
    """Return whether a host has all the images, after swapping in those that it has as previous ones."""
    found = images_on(host, (name for spec in specs for name in (spec.name, spec.previous)))
    outdated = [spec for spec in specs if not spec.matches(found.get(spec.name), architecture)]
    if not all(spec.matches(found.get(spec.previous), architecture) for spec in outdated):
        return False
    for spec in outdated:
        host.run(["sh", "-c", SWAP, "swap", spec.name, spec.previous])
    return True


def _keep_as_previous(host: Writer, specs: Sequence[ImageSpec]) -> None:
    """Tag the images that are about to be replaced, and remove their predecessors."""
    found = images_on(host, (spec.name for spec in specs))
    for spec in specs:
        if spec.name in found and found[spec.name].inputs != spec.inputs:
            host.run(["docker", "rmi", spec.previous], check=False)  # fails while a container uses it
            host.run(["docker", "tag", spec.name, spec.previous])


def build(host: Writer, specs: Sequence[ImageSpec], say: Callable[[str], None]) -> None:
    """Build images on a host. Raises `HostError`."""
    _keep_as_previous(host, specs)
    for spec in specs:
        say(f"building {spec.name} on {host.name}")
        try:
            host.run(spec.build(), stdin=spec.context(), timeout=BUILD_TIMEOUT)
        except CommandFailed as error:
            error.hint = _NEEDS_INTERNET
            raise


def load(host: Writer, specs: Sequence[ImageSpec], argv: Sequence[str], chunks: Iterator[bytes]) -> None:
    """Stream an archive of images into `argv`, a `docker load`. Raises `HostError`."""
    _keep_as_previous(host, specs)
    host.run(argv, stdin=chunks, timeout=SEND_TIMEOUT)


def docker_architecture(host: Writer) -> str:
    """Return the architecture that a host's Docker builds for; "" if it has no usable Docker."""
    output = host.run(["docker", "version", "--format", "{{.Server.Arch}}"], check=False)
    return output.stdout.strip() if output.ok else ""


def builder(site: Site, architecture: str) -> Writer:
    """Return where to build: the controller if its Docker has the hosts' architecture, else the first db host.

    Raises `KbpgError` if `build.on` names a builder that cannot be used.
    """
    on, first = site.context.inventory.build.on, site.context.inventory.db[0].name
    own = "" if on == "first_db" else docker_architecture(site.controller)
    if own and architecture in ("", own):
        return site.controller
    if on == "controller" and own:
        raise KbpgError(
            f"the controller's Docker builds {own} images, but the hosts are {architecture}",
            hint="set build.on: first_db in the inventory",
        )
    if on == "controller":
        raise KbpgError(
            "the controller has no usable Docker to build with",
            hint="start it, or set build.on: first_db in the inventory",
        )
    if first not in site.hosts:
        raise HostError(first, "is not connected, and the images are to be built there", hint=_ELSEWHERE)
    return site.hosts[first]
