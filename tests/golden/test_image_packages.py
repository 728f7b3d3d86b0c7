"""The Dockerfiles' choice of packages, with the real apt and small packages from a local source."""

import re
from collections.abc import Iterator
from dataclasses import replace

import pytest
from tests.fakes.small_cluster import context
from tests.golden.containers import docker

from kbpg.common.errors import HostError
from kbpg.drills.lab.standin import DEBIAN, local_name
from kbpg.engine.transport.controller import LocalHost
from kbpg.steps.images import patroni_image, pgbouncer_image
from kbpg.steps.resources.image_build import ImageSpec, build_image

pytestmark = pytest.mark.docker

IMAGE, DOWNLOADER, BASE = (f"kbpg-package-test:{name}" for name in ("image", "downloader", "base"))
LOCAL_SOURCE = r"""
rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/*
echo 'deb [trusted=yes] file:/packages ./' > /etc/apt/sources.list
mkdir /packages && cd /packages && touch Packages
publish() {
    root=/tmp/$1_$2
    mkdir -p $root/DEBIAN $root/usr/sbin $root/usr/share/doc/$1
    touch $root/usr/share/doc/$1/copyright
    printf '#!/bin/sh\necho %s\n' $2 > $root/usr/sbin/$1 && chmod 755 $root/usr/sbin/$1
    printf 'Package: %s\nVersion: %s\nArchitecture: all\nMaintainer: Test\nDescription: test\nDepends: %s\n' \
        $1 $2 "${3:-libc6}" | tee $root/DEBIAN/control >> Packages
    dpkg-deb --build $root $1_$2.deb
    printf 'Filename: %s\nSize: %s\nSHA256: %s\n\n' \
        $1_$2.deb $(wc -c < $1_$2.deb) $(sha256sum < $1_$2.deb | cut -c -64) >> Packages
}
"""
TWO_MINOR_RELEASES = """
for version in 16.1-1 16.2-1; do
    publish postgresql-client-16 $version
    publish postgresql-16 $version "postgresql-client-16 (= $version)"
    publish postgresql-16-jit $version "postgresql-16 (= $version)"
done
apt-get update && apt-get install -y postgresql-16-jit
"""


@pytest.fixture(autouse=True)
def _remove_images() -> Iterator[None]:
    yield
    docker("rmi", IMAGE, DOWNLOADER, BASE)


def build(spec: ImageSpec) -> list[str]:
    """Without the cache, because a cached instruction prints no warning."""
    spec = replace(spec, options=("--network", "none", "--no-cache"), allows_stand_ins=True)
    return build_image(LocalHost(), spec, print)


def create_base(name: str, script: str) -> None:
    dockerfile = f"FROM {local_name(DEBIAN)}\nCOPY script /\nRUN sh -e /script\n"
    files = {"Dockerfile": dockerfile.encode(), "script": (LOCAL_SOURCE + script).encode()}
    build(ImageSpec(name, "", lambda: files))


def install_packages(packages: str) -> None:
    """Run the instruction of the Patroni image that installs `build.packages`."""
    dockerfile = patroni_image(context(f"build: {{packages: [{packages}]}}\n")).files()["Dockerfile"].decode()
    (instruction,) = [each for each in re.split(r"\n(?=[A-Z#])", dockerfile) if f" {packages} " in each]
    create_base(BASE, TWO_MINOR_RELEASES)
    build(ImageSpec(IMAGE, "", lambda: {"Dockerfile": f"FROM {BASE}\n{instruction}\n".encode()}))


def output_of(script: str) -> list[str]:
    return docker("run", "--rm", "--network", "none", IMAGE, "sh", "-c", script).stdout.decode().split()


def test_postgresql_can_be_pinned_below_the_base_image() -> None:
    install_packages("postgresql-16=16.1-1")
    assert output_of("postgresql-16; postgresql-client-16; postgresql-16-jit") == ["16.1-1"] * 3


def test_a_dropped_version_is_reported_with_the_available_ones() -> None:
    with pytest.raises(HostError) as caught:
        install_packages("postgresql-16=16.0-1")
    detail = "\n".join(caught.value.detail)
    assert "E: Version '16.0-1' for 'postgresql-16' was not found" in detail
    assert re.findall(r"postgresql-16 \| +(\S+)", detail) == ["16.2-1", "16.1-1"]
    assert "set build.packages" in str(caught.value.hint)


@pytest.mark.parametrize(
    ("offer", "version", "warns"),
    [
        ("publish pgbouncer 1.26.1 'postgresql-common, libldap2'", "1.26.1", False),
        ("publish pgbouncer 1.26.1 libmissing", "1.24.1", False),
        ("publish pgbouncer 1.18.0", "1.24.1", False),
        ("echo 'deb http://127.0.0.1:1/ ./' > /etc/apt/sources.list", "1.24.1", True),
    ],
    ids=["newer", "for another distribution", "older", "unreachable"],
)
def test_pgbouncer_is_the_newest_that_runs(offer: str, version: str, warns: bool) -> None:
    create_base(DOWNLOADER, offer)
    create_base(BASE, "publish pgbouncer 1.24.1; publish haproxy 3; publish socat 1; publish libldap2 2")
    spec = pgbouncer_image(context(f"build: {{images: {{pgvector: '{DOWNLOADER}', debian: '{BASE}'}}}}\n"))
    assert bool(build(replace(spec, name=IMAGE))) == warns
    record = "sed -n 's/^Version: //p' /var/lib/dpkg/status.d/pgbouncer"
    assert output_of(f"pgbouncer; {record}") == [version] * 2
    assert output_of("libldap2") == (["2"] if version == "1.26.1" else [])
