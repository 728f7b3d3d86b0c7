"""The Debian packages and the other software in an image."""

import re

from kbpg.engine.transport.host import Writer

# Some images have no shell, so the files are copied out of a container that never starts
_DPKG_STATUS_SCRIPT = """
container=$(docker create --network none "$1" none) || exit
for path in status status.d; do docker cp "$container:/var/lib/dpkg/$path" - 2>/dev/null | tar -xO 2>/dev/null; done
docker rm --volumes "$container" >/dev/null
"""
# Bytecode contains the time of the build
_SOFTWARE_CHECKSUM_SCRIPT = """
container=$(docker create --network none "$1" none) || exit
docker export "$container" | nice tar -xO --exclude '*.pyc' usr | nice cksum
docker rm --volumes "$container" >/dev/null
"""
CHECKSUM_TIMEOUT = 600.0
"""Seconds to read an image."""


def software_checksum(host: Writer, name: str) -> str | None:
    """Return a checksum of /usr, which also has what no package has installed; None if it could not be read."""
    argv = ["sh", "-c", _SOFTWARE_CHECKSUM_SCRIPT, "software checksum", name]
    checksum, _, size = host.run(argv, timeout=CHECKSUM_TIMEOUT, check=False).stdout.strip().partition(" ")
    return None if size in ("", "0") else f"{checksum} {size}"


def package_versions(host: Writer, name: str) -> dict[str, str]:
    """Return the versions of the Debian packages in an image. Raises `HostError`."""
    return parse_dpkg_status(host.run(["sh", "-c", _DPKG_STATUS_SCRIPT, "package records", name]).stdout)


def parse_dpkg_status(text: str) -> dict[str, str]:
    return dict(re.findall(r"^Package: (\S+)$(?:\n(?!Package: ).*)*?\nVersion: (\S+)$", text, re.MULTILINE))
