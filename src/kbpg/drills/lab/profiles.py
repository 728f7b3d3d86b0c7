"""The operating systems that lab hosts can have, and their images."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field

from kbpg.common.errors import UsageError
from kbpg.drills.lab.docker import DockerError, build_image, docker, inspect
from kbpg.drills.lab.images import PULL_SECONDS, Report
from kbpg.drills.lab.standin import DEBIAN, apt_build_arguments, lab_templates_directory, local_name

INPUTS_LABEL = "kbpg.inputs"
UBUNTU_IMAGE = "ubuntu:24.04"


@dataclass(frozen=True)
class Profile:
    """A kind of lab host. Its image is built from `templates/lab/DIRECTORY`, on top of `base`.

    `base` is another profile or the tag of a public image.
    """

    name: str
    image: str
    directory: str
    base: Profile | str
    ssh_user: str
    build_arguments: Mapping[str, str] = field(default_factory=dict)


STABLE = Profile("stable", image="kbpg-lab-host", directory="host", base=DEBIAN, ssh_user="root")
TESTING = Profile(
    "testing", image="kbpg-lab-host-testing", directory="host-testing", base=STABLE, ssh_user="kbpg"
)
UBUNTU = Profile(
    "ubuntu",
    image="kbpg-lab-host-ubuntu",
    directory="host",
    base=UBUNTU_IMAGE,
    ssh_user="kbpg",
    # Ubuntu has no package docker-cli: its docker.io contains the client.
    build_arguments={"EXTRA_PACKAGES": ""},
)
PROFILES = {profile.name: profile for profile in (STABLE, TESTING, UBUNTU)}


def profile_named(name: str) -> Profile:
    """Raises UsageError."""
    if name not in PROFILES:
        raise UsageError(f"expected the profile {' or '.join(PROFILES)}, got {name}")
    return PROFILES[name]


def ensure_host_image(profile: Profile, report: Report) -> None:
    """Build the profile's image unless it exists and matches the current templates."""
    base_image = _ensure_base_image(profile.base, report)
    context = lab_templates_directory() / profile.directory
    digest = hashlib.sha256()
    for file in sorted(context.iterdir()):
        digest.update(file.name.encode() + b"\0" + file.read_bytes() + b"\0")
    digest.update(inspect("image", base_image)[0]["Id"].encode())
    digest.update(json.dumps(profile.build_arguments).encode())
    inputs = digest.hexdigest()
    found = inspect("image", profile.image)
    if found and (found[0]["Config"].get("Labels") or {}).get(INPUTS_LABEL) == inputs:
        return
    report(f"building the image of {profile.name} lab hosts")
    labels = {INPUTS_LABEL: inputs}
    build_image(
        context,
        context / "Dockerfile",
        profile.image,
        args={"BASE_IMAGE": base_image, **profile.build_arguments, **apt_build_arguments()},
        labels=labels,
        network="host",
    )


def _ensure_base_image(base: Profile | str, report: Report) -> str:
    """Return the image's tag. Debian's image, or its stand-in, is already there for the cluster's own images."""
    if isinstance(base, Profile):
        ensure_host_image(base, report)
        return base.image
    base = local_name(base)
    if not inspect("image", base):
        report(f"pulling {base}")
        try:
            docker("pull", base, timeout=PULL_SECONDS)
        except DockerError as error:
            raise DockerError(
                f"could not pull {base}, the base image of the lab hosts",
                detail=error.detail,
                hint="load it from a machine that can reach a registry, or use another profile",
            ) from error
    return base
