"""Whether a builder can get the base images and packages that the image builds need."""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from kbpg.engine.facts import ShellFact
from kbpg.engine.transport.host import Output, Reader
from kbpg.inventory.build_args import secret_args
from kbpg.inventory.model import Inventory
from kbpg.services.files import content_digest
from kbpg.services.registry import manifest_url
from kbpg.services.templates import templates_directory

TIMEOUT = 90.0


@dataclass(frozen=True)
class BuildAccessFact(ShellFact[list[str]]):
    """What a machine cannot download, with the reasons. `arguments` are passed to build-access.sh.

    `setup` is a shell command that runs first, and may contain secrets.
    """

    arguments: tuple[str, ...]
    setup: str = field(default=":", repr=False)

    @property
    def key(self) -> str:
        """Return a key that hides the arguments, which may contain an HTTP proxy's password."""
        return f"build access:{content_digest(repr((self.arguments, self.setup)).encode(), secret=True)[:12]}"

    @property
    def script(self) -> str:
        text = (templates_directory() / "docker/build-access.sh").read_text(encoding="utf-8")
        command = shlex.join(["sh", "-c", text, "build-access", *self.arguments])
        return f"({self.setup}; {command})"

    def parse(self, output: Output) -> list[str]:
        return sorted(output.stdout.splitlines())


def export_command(variables: Mapping[str, str]) -> str:
    return (
        shlex.join(["export", *(f"{name}={value}" for name, value in variables.items())])
        if variables
        else ":"
    )


_results: WeakKeyDictionary[Reader, dict[BuildAccessFact, list[str]]] = WeakKeyDictionary()
"""By builder. A plan needs the check for every missing image, and it takes up to 30 s on a blocked network."""


def unreachable_sources(builder: Reader, inventory: Inventory) -> list[str]:
    """Return what `builder` cannot download, each with the reason. Raises `HostError`."""
    images, build = inventory.images, inventory.build
    requirement = "" if build.wheels else f"patroni=={inventory.versions.patroni}"
    options = ["--network", build.network] if build.network else []
    secret = secret_args(build.args)
    options += [
        f"--env={name}" if name in secret else f"--env={name}={value}" for name, value in build.args.items()
    ]
    bases = [f"{name}={manifest_url(name)}" for name in (images.python, images.debian, images.pgvector)]
    arguments = (images.python, " ".join(bases), requirement, *options)
    fact = BuildAccessFact(arguments, export_command(secret))
    known = _results.setdefault(builder, {})
    if fact not in known:
        known[fact] = fact.parse(builder.read([fact], timeout=TIMEOUT)[fact.key])
    # The check runs without build.ca_bundle; a server whose certificate it rejects is reachable
    return [line for line in known[fact] if not (build.ca_bundle and "certificate" in line.lower())]
