"""templates/docker/build-access.sh, run by a real shell with a fake Docker, curl and apt."""

import pytest
from tests.fakes.small_cluster import context

from kbpg.engine.transport.controller import LocalHost
from kbpg.services.build_access import unreachable_sources

pytestmark = pytest.mark.external


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return the findings where the commands that match a shell pattern fail."""
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")

    def run(failing, settings="", builder=None):
        for name in ("docker", "apt-get", "curl"):
            script = f'#!/bin/sh\ncase "{name} $*" in {failing}) echo no route >&2; exit 1 ;; esac\n'
            (tmp_path / name).write_text(script)
            (tmp_path / name).chmod(0o755)
        return unreachable_sources(builder or LocalHost(), context(settings).inventory)

    return run


def test_images_that_the_builder_has_need_no_registry(check):
    assert check("*manifest*") == []


def test_a_missing_base_image_is_looked_up(check):
    assert check("*image?inspect?debian*") == []
    assert check("*inspect*debian*") == ["debian:trixie-slim: no route"]


def test_packages_are_fetched_in_a_container_with_the_builds_options(check):
    settings = "build: {network: host, args: {no_proxy: 'a, b'}}\n"
    assert check("*--network?host?--env=no_proxy=a,?b*", settings) == [
        "Debian packages: no route",
        "Python packages: no route",
    ]


def test_without_docker_the_hosts_own_apt_is_checked(check):
    assert check("docker*") == []
    assert check("*") == ["Debian packages: no route"]


def test_a_builder_is_checked_once_for_all_images(check):
    builder = LocalHost()
    first = check("*pip*", builder=builder)
    assert first == ["Python packages: no route"]
    assert check("nothing", builder=builder) == first
    assert check("nothing") == []
