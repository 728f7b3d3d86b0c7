"""The operating systems that lab hosts can have, and their images."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from kbpg.common.errors import UsageError
from kbpg.drills.lab.docker import build_image, inspect
from kbpg.drills.lab.images import DEBIAN, Report
from kbpg.drills.lab.standin import apt_build_arguments, lab_templates_directory

INPUTS_LABEL = "kbpg.inputs"


@dataclass(frozen=True)
class Profile:
    """A kind of lab host. Its image is built from `templates/lab/DIRECTORY`, on top of the image of `base`."""

    name: str
    directory: str
    ssh_user: str
    base: Profile | None = None

    @property
    def image(self) -> str:
        return f"kbpg-lab-{self.directory}"


STABLE = Profile("stable", "host", ssh_user="root")
TESTING = Profile("testing", "host-testing", ssh_user="kbpg", base=STABLE)
PROFILES = {profile.name: profile for profile in (STABLE, TESTING)}


def profile_named(name: str) -> Profile:
    """Raises UsageError."""
    if name not in PROFILES:
        raise UsageError(f"expected the profile {' or '.join(PROFILES)}, got {name}")
    return PROFILES[name]


def ensure_host_image(profile: Profile, report: Report) -> None:
    """Build the profile's image unless it exists and matches the current templates."""
    if profile.base:
        ensure_host_image(profile.base, report)
    context = lab_templates_directory() / profile.directory
    digest = hashlib.sha256()
    for file in sorted(context.iterdir()):
        digest.update(file.name.encode() + b"\0" + file.read_bytes() + b"\0")
    digest.update(inspect("image", profile.base.image if profile.base else DEBIAN)[0]["Id"].encode())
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
        args=apt_build_arguments(),
        labels=labels,
        network="host",
    )
