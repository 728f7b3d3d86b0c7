"""Build an image with Docker's classic builder, and read what the build has reported."""

import io
import re
import secrets
import tarfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from kbpg.common.errors import CommandFailed, HostError, Refused
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.inventory.pgbackrest import PACKAGE, upstream_version
from kbpg.services.build_access import export_command
from kbpg.services.cpu_shares import BACKGROUND_CPU_SHARES
from kbpg.services.docker import LABEL_INPUTS, LABEL_STAND_IN, Image, find_stand_ins
from kbpg.services.image_packages import package_versions
from kbpg.services.pgbackrest_version import VersionChoice, installed_versions, version_facts
from kbpg.services.registry import rate_limit_hint

BUILD_TIMEOUT = 1800.0
"""Seconds for one build, which downloads packages."""
BUILD_ERROR_LINES = 12
NEEDS_INTERNET_HINT = (
    "a build needs a container registry, and Debian and Python packages; without internet access, use "
    "kbpg images save and kbpg images load"
)

# An instruction reports with lines that have these prefixes
_NOTICE = "kbpg-notice: "
_WARNING = "kbpg-warning: "
"""Some package updates could not be fetched."""
_ERROR = "kbpg-error: "
"""No source offers a package."""
_HINT = "kbpg-hint: "

_BUILDER_PROGRESS = ("Step ", " ---> ", "Removing intermediate container ")
_COLOUR = re.compile(r"\x1b\[[0-9]*m")
_EXPORT_FIRST_LINE_SCRIPT = 'IFS= read -r line && eval "$line" && exec "$@"'

BuildContext = Callable[[], Mapping[str, bytes]]


def with_tag(name: str, tag: str) -> str:
    return f"{name.rpartition(':')[0]}:{tag}"


def previous_image_name(name: str) -> str:
    return with_tag(name, "previous")


@dataclass(frozen=True)
class ImageSpec:
    """An image: its name, the digest of its inputs, and how to build it.

    `files` returns the build context. It is called only for a build, because a wheelhouse is large. `secret_args`
    reach Docker through its environment, so that no process has them in its arguments.
    """

    name: str
    inputs: str
    files: BuildContext
    options: tuple[str, ...] = ()
    secret_args: Mapping[str, str] = field(default_factory=dict, repr=False, hash=False)
    pgbackrest: VersionChoice | None = None
    package_check: BuildContext | None = None
    """A quick build that reports the packages that the image needs and no source offers."""
    bases: tuple[str, ...] = ()
    allows_stand_ins: bool = False

    @property
    def previous_tag(self) -> str:
        return previous_image_name(self.name)

    def matches(self, image: Image | None, architecture: str) -> bool:
        """Return whether `image` was built from these inputs for `architecture` ("" for any)."""
        return image is not None and image.inputs == self.inputs and architecture in ("", image.architecture)

    def for_cluster(self, runtime: Runtime) -> ImageSpec:
        """Return the specification for a build that suits the pgBackRest on the hosts."""
        if self.pgbackrest is None:
            return self
        inventory = runtime.context.inventory
        installed = installed_versions(inventory, runtime.refresh_facts(version_facts(inventory)))
        return replace(self, pgbackrest=replace(self.pgbackrest, installed=installed))

    def build_command(self) -> list[str]:
        """Return the command that builds it from `build_input`, with the classic builder."""
        argv = ["env", "DOCKER_BUILDKIT=0", "docker", "build", "--force-rm", "--tag", self.name]
        if self.secret_args:
            argv = ["sh", "-c", _EXPORT_FIRST_LINE_SCRIPT, "build", *argv]
        argv += ["--cpu-shares", str(BACKGROUND_CPU_SHARES)]  # the build may run next to a primary
        argv += ["--label", f"{LABEL_INPUTS}={self.inputs}", *self.options]
        for name, value in self.pgbackrest.build_arguments.items() if self.pgbackrest else ():
            argv += ["--build-arg", f"{name}={value}"]
        return [*argv, "-"]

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


class BuildFailed(HostError):
    """Docker's own error names only the instruction. What that instruction printed is in the standard output."""

    def __init__(self, host: str, image: str, cause: CommandFailed) -> None:
        hints = _reported(cause.stdout, _HINT)
        hint = hints[-1] if hints else rate_limit_hint(cause.output) or NEEDS_INTERNET_HINT
        if errors := _reported(cause.stdout, _ERROR):
            detail = [*_reported(cause.stdout, _NOTICE), *errors]
        else:
            detail = [*_last_printed_lines(cause.stdout), *cause.detail[-1:]]
        super().__init__(host, f"could not build {image}", detail=detail, hint=hint)


def pgbackrest_in_image(host: Writer, name: str) -> str:
    """Return the version; "" if the image has none. Raises `HostError`."""
    return upstream_version(package_versions(host, name).get(PACKAGE, "")) or ""


def require_suitable_bases(host: Writer, spec: ImageSpec) -> None:
    """Raise `Refused` if a build outside a lab would start from a stand-in."""
    if not spec.allows_stand_ins and (names := find_stand_ins(host, spec.bases)):
        raise Refused(
            f"cannot build on the stand-ins that a lab has left on {host.name}: {', '.join(names)}",
            hint=f"they are for tests only; on {host.name}, run `docker rmi {' '.join(names)}`, so that the build "
            "pulls the public images. If build.images names a stand-in, remove that key",
        )


def build_image(host: Writer, spec: ImageSpec, report: Callable[[str], None]) -> list[str]:
    """Return apt's messages about package updates that it could not fetch. Raises `KbpgError`."""
    require_suitable_bases(host, spec)
    if find_stand_ins(host, spec.bases):  # an image inherits only the labels of its last stage's base
        spec = replace(spec, options=(*spec.options, "--label", f"{LABEL_STAND_IN}=1"))
    report(f"building {spec.name} on {host.name}")
    try:
        output = host.run(spec.build_command(), stdin=spec.build_input(), timeout=BUILD_TIMEOUT)
    except CommandFailed as error:
        raise BuildFailed(host.name, spec.name, error) from error
    for notice in _reported(output.stdout, _NOTICE):
        report(f"notice: {notice}")
    return _reported(output.stdout, _WARNING)


def unavailable_packages(host: Writer, spec: ImageSpec) -> list[str]:
    """Return what no source offers, and a hint. Nothing if a source does not respond. Raises `HostError`."""
    if spec.package_check is None:
        return []
    name = f"kbpg-package-check:{secrets.token_hex(4)}"
    check = replace(spec, name=name, files=spec.package_check, options=(*spec.options, "--no-cache"))
    output = host.run(check.build_command(), stdin=check.build_input(), timeout=BUILD_TIMEOUT, check=False)
    host.run(["docker", "rmi", name], check=False)
    errors = _reported(output.stdout, _ERROR)
    return [*errors, *(f"hint: {each}" for each in _reported(output.stdout, _HINT))] if errors else []


def _output_lines(output: str) -> list[str]:
    return [line for line in _COLOUR.sub("", output).splitlines() if line.strip()]


def _reported(output: str, prefix: str) -> list[str]:
    return [line.removeprefix(prefix) for line in _output_lines(output) if line.startswith(prefix)]


def _last_printed_lines(output: str) -> list[str]:
    printed = [line for line in _output_lines(output) if not line.startswith((_HINT, *_BUILDER_PROGRESS))]
    # Docker may deliver apt's errors long before its other output
    printed.sort(key=lambda line: line.startswith("E: "))
    return printed[-BUILD_ERROR_LINES:]
