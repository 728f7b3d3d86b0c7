"""Offline installation: the cluster's images in one file.

The file is a tar archive of `images.json`, which identifies the images, and `images.tar.gz` from `docker save`.
"""

import io
import json
import tarfile
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from kbpg.common.errors import HostError, Refused, UsageError
from kbpg.engine.context import Context
from kbpg.engine.journal import tee
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.operations.images import cluster_images, hosts_architecture
from kbpg.steps.resources import image
from kbpg.steps.resources.image_build import ImageSpec, pgbackrest_in_image

MANIFEST, ARCHIVE = "images.json", "images.tar.gz"
CHUNK = 1 << 20


def save(context: Context, controller: Writer, path: Path, report: Callable[[str], None]) -> str:
    """Write the images to `path`, building those that this machine lacks. Return their architecture."""
    architecture = image.docker_architecture(controller)
    if not architecture:
        raise Refused(
            "this machine has no usable Docker", hint="run this on a machine with Docker and internet access"
        )
    specs = [spec for spec, _ in cluster_images(context).values()]
    pack = ["bash", "-o", "pipefail", "-c", 'docker save "$@" | gzip -1', "save", *(s.name for s in specs)]
    try:
        with tempfile.TemporaryDirectory(dir=path.parent) as directory:
            missing = [
                spec
                for spec in specs
                if not image.reuse_existing_images(controller, [spec], architecture)
                or image.is_from_a_lab(controller, spec, spec.name)
            ]
            image.build_images(controller, missing, report)
            manifest = _manifest(controller, specs, architecture)
            archive, bundle = Path(directory, ARCHIVE), Path(directory, "bundle")
            with archive.open("wb") as file:
                file.writelines(controller.stream(pack, timeout=image.SEND_TIMEOUT))
            with tarfile.open(bundle, "w") as tar:
                header = tarfile.TarInfo(MANIFEST)
                header.size = len(manifest)
                tar.addfile(header, io.BytesIO(manifest))
                tar.add(archive, ARCHIVE)
            bundle.replace(path)
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror or error}") from error
    return architecture


def _manifest(controller: Writer, specs: Sequence[ImageSpec], architecture: str) -> bytes:
    contents = {
        "architecture": architecture,
        "images": {spec.name: spec.inputs for spec in specs},
        "pgbackrest": {
            spec.name: pgbackrest_in_image(controller, spec.name) for spec in specs if spec.pgbackrest
        },
    }
    return json.dumps(contents).encode()


def _require_suitable_pgbackrest(runtime: Runtime, path: Path, spec: ImageSpec, version: str) -> None:
    """`save` contacts no host, so its build has the newest version."""
    choice = spec.for_cluster(runtime).pgbackrest
    if choice is None or choice.accepts(version):
        return
    keep = f"set versions.pgbackrest to {choice.oldest} to keep that version"
    raise Refused(
        f"{path} has pgBackRest {version}, but the cluster runs {choice.oldest}",
        hint=f"{keep}, or build.revision to a new value to update it; then run kbpg images save again",
    )


def load(runtime: Runtime, path: Path) -> list[str]:
    """Send the file to every host that lacks one of its images, and return those hosts. Raises `KbpgError`."""
    context = runtime.context
    architecture = hosts_architecture(runtime)
    # `save` contacts no host, so the file has nothing from unattended updates. The hosts pass those images on.
    declared = cluster_images(replace(context, image_updates={}))
    needed = {name: each for name, each in declared.items() if name not in context.image_updates}
    updated = [spec for name, (spec, _) in cluster_images(context).items() if name not in needed]
    specs = [spec for spec, _ in declared.values()]

    def has_all_images(host: Writer) -> bool:
        return image.reuse_existing_images(
            host, [s for s, names in needed.values() if host.name in names], architecture
        )

    try:
        with tarfile.open(path) as tar:
            # Looking a member up reads all headers, which detects a truncated file
            manifest, archive = tar.extractfile(MANIFEST), tar.extractfile(ARCHIVE)
            if manifest is None or archive is None:
                raise KeyError(MANIFEST)  # noqa: TRY301
            saved = json.load(manifest)
            if saved["architecture"] != architecture:
                raise Refused(
                    f"{path} has {saved['architecture']} images, but the hosts are {architecture}",
                    hint=f"run kbpg images save on an {architecture} machine",
                )
            if other := [spec.name for spec in specs if saved["images"].get(spec.name) != spec.inputs]:
                raise Refused(
                    f"{path} does not have this inventory's {', '.join(other)}",
                    hint="run kbpg images save with the same inventory and the same version of kbpg",
                )
            for name, (spec, _) in needed.items():
                if spec.pgbackrest:
                    _require_suitable_pgbackrest(runtime, path, spec, str(saved["pgbackrest"][name]))
            targets = [host for host in runtime.hosts.values() if not has_all_images(host)]
            if targets:
                runtime.report(f"sending {path} to {', '.join(host.name for host in targets)}")
                chunks = iter(partial(archive.read, CHUNK), b"")
                tee(chunks, [partial(image.load_images, host, specs, ["docker", "load"]) for host in targets])
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror or error}") from error
    except (tarfile.TarError, KeyError, ValueError) as error:
        raise UsageError(f"{path} is incomplete, or was not written by kbpg images save") from error
    for host in targets:
        for spec in updated:  # the file's image has taken its tag
            image.reuse_existing_images(host, [spec], architecture)
        if not has_all_images(host):
            raise HostError(host.name, f"Docker did not load all images of {path}")
    return [host.name for host in targets]
