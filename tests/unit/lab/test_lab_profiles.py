"""The images of lab hosts."""

import re
from dataclasses import replace
from unittest.mock import Mock

import pytest

from kbpg.drills.lab import profiles, standin
from kbpg.drills.lab.docker import DockerError
from kbpg.drills.lab.profiles import PROFILES, STABLE, TESTING, UBUNTU, ensure_host_image
from kbpg.drills.lab.standin import DEBIAN, lab_templates_directory, stand_in_name


class Daemon:
    """Has Debian's image, and keeps those that it pulls or builds."""

    def __init__(self):
        self.labels = {DEBIAN: {}}
        self.builds = []

    def inspect(self, kind, tag):
        return [{"Id": tag, "Config": {"Labels": self.labels[tag]}}] if tag in self.labels else []

    def docker(self, command, tag, timeout):
        assert command == "pull"
        self.labels[tag] = {}

    def build_image(self, context, dockerfile, tag, *, args, labels, network):
        self.labels[tag] = labels
        self.builds.append((tag, dockerfile, args))


@pytest.fixture
def daemon(monkeypatch):
    daemon = Daemon()
    for name in ("inspect", "docker", "build_image"):
        monkeypatch.setattr(profiles, name, getattr(daemon, name))
    monkeypatch.setattr(standin, "inspect", daemon.inspect)
    monkeypatch.setattr(profiles, "apt_build_arguments", dict)
    return daemon


@pytest.mark.parametrize("profile", PROFILES.values(), ids=PROFILES)
def test_the_dockerfile_takes_the_arguments_and_starts_from_the_base(profile):
    text = (lab_templates_directory() / profile.directory / "Dockerfile").read_text()
    defaults = dict(re.findall(r"^ARG (\w+)=(.*)", text, re.MULTILINE))
    assert profile.build_arguments.keys() <= defaults.keys()
    assert re.findall(r"^FROM (\S+)", text, re.MULTILINE) == ["${BASE_IMAGE}"]


def test_ubuntu_is_pulled_and_built_from_the_same_dockerfile(daemon):
    for profile in (STABLE, UBUNTU, STABLE, UBUNTU):
        ensure_host_image(profile, print)
    dockerfile = lab_templates_directory() / "host" / "Dockerfile"
    assert daemon.builds == [
        ("kbpg-lab-host", dockerfile, {"BASE_IMAGE": DEBIAN}),
        ("kbpg-lab-host-ubuntu", dockerfile, {"BASE_IMAGE": "ubuntu:24.04", "EXTRA_PACKAGES": ""}),
    ]


def test_a_host_is_built_on_the_stand_in_if_there_is_no_public_image(daemon):
    daemon.labels = {stand_in_name(DEBIAN): {}}
    ensure_host_image(TESTING, print)
    assert [args["BASE_IMAGE"] for _, _, args in daemon.builds] == [stand_in_name(DEBIAN), STABLE.image]


def test_a_base_profile_is_built_first(daemon):
    ensure_host_image(TESTING, print)
    assert [tag for tag, _, _ in daemon.builds] == [STABLE.image, TESTING.image]


def test_other_arguments_rebuild_the_image(daemon):
    ensure_host_image(STABLE, print)
    ensure_host_image(replace(STABLE, build_arguments={"EXTRA_PACKAGES": "jq"}), print)
    assert len(daemon.builds) == 2


def test_nothing_replaces_a_base_image_that_cannot_be_pulled(daemon, monkeypatch):
    monkeypatch.setattr(profiles, "docker", Mock(side_effect=DockerError("failed")))
    with pytest.raises(DockerError, match=r"could not pull ubuntu:24\.04"):
        ensure_host_image(UBUNTU, print)
    assert daemon.builds == []
