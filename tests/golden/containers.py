"""Disposable containers without a network, in which the real services check a file."""

import contextlib
import functools
import io
import subprocess
import tarfile
import time
from collections.abc import Iterator, Mapping

from tests.fakes.small_cluster import context

from kbpg.drills.lab.images import configured_ca_bundle
from kbpg.drills.lab.standin import DEBIAN, local_name
from kbpg.services.layout import patroni_image_name
from kbpg.steps.images import PROMETHEUS_IMAGE, prometheus_image

PATRONI_IMAGE = patroni_image_name(16)
OWNER = 999
"""The user and group of all three images. It owns the files with mode 0600, as on the hosts."""


def docker(
    *arguments: str, stdin: bytes | None = None, deadline: float = 60
) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        ["docker", *arguments], input=stdin, capture_output=True, timeout=deadline, check=False
    )


@contextlib.contextmanager
def container(
    image: str,
    command: tuple[str, ...] = (),
    files: Mapping[str, str] | None = None,
    *options: str,
    network: str = "none",
) -> Iterator[str]:
    """Yield the ID of a created but not started container that holds `files`, by absolute path.

    With `network` set to `container:ID`, it shares that container's loopback interface.
    """
    if docker("image", "inspect", image).returncode:
        raise AssertionError(f"no image {image}: `script/test` builds it, or `kbpg apply-all` on a lab does")
    made = docker("create", "--network", network, *options, image, *command)
    assert made.returncode == 0, made.stderr.decode()
    found = made.stdout.decode().strip()
    try:
        copied = docker("cp", "-", f"{found}:/", stdin=_archive(files or {}))
        assert copied.returncode == 0, copied.stderr.decode()
        yield found
    finally:
        docker("rm", "-fv", found)


@functools.cache
def server_image() -> str:
    """Return the Prometheus image, building it if this lab has not needed it yet."""
    if docker("image", "inspect", PROMETHEUS_IMAGE).returncode:
        bundle = configured_ca_bundle()
        build = f"network: host, ca_bundle: {bundle or 'null'}, images: {{debian: '{local_name(DEBIAN)}'}}"
        settings = f"build: {{{build}}}"
        spec = prometheus_image(context(f"{settings}\nmonitoring: {{}}\n"))
        built = subprocess.run(
            spec.build_command(),
            input=spec.build_context_tar(),
            capture_output=True,
            timeout=500,
            check=False,
        )
        assert built.returncode == 0, built.stderr.decode()
    return PROMETHEUS_IMAGE


def run(image: str, command: tuple[str, ...], files: Mapping[str, str]) -> tuple[int, str]:
    """Return exit code and output of `command` in a container of `image` that holds `files`."""
    with container(image, command, files) as name:
        done = docker("start", "-a", name)
        return done.returncode, (done.stdout + done.stderr).decode()


def log(name: str) -> str:
    done = docker("logs", name)
    return (done.stdout + done.stderr).decode()


def wait_for(text: str, name: str, deadline: float = 30) -> str:
    """Return the container's log once it contains `text`. Fails after `deadline` seconds."""
    end = time.monotonic() + deadline
    while text not in (found := log(name)):
        assert time.monotonic() < end, f"no {text!r} after {deadline} s:\n{found}"
        time.sleep(0.05)
    return found


def _archive(files: Mapping[str, str]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path, text in files.items():
            data = text.encode()
            entry = tarfile.TarInfo(path.lstrip("/"))
            entry.size, entry.mode, entry.uid, entry.gid = len(data), 0o600, OWNER, OWNER
            archive.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()
