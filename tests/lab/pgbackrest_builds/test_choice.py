"""Which pgBackRest a build of the Patroni image gets, with the real apt and the real self-test."""

from dataclasses import replace

import pytest
from tests.fakes.small_cluster import context
from tests.golden.containers import docker
from tests.lab.pgdg import FAULTS, future_pgdg

from kbpg.drills.lab.images import PYTHON, choose_pgvector, configured_ca_bundle
from kbpg.drills.lab.standin import local_name
from kbpg.drills.lab.standin_postgresql import pgvector_tag
from kbpg.engine.transport.controller import LocalHost
from kbpg.inventory.majors import NEW_CLUSTER_MAJOR, NEW_CLUSTER_PYTHON
from kbpg.services.docker import LABEL_INPUTS
from kbpg.services.pgbackrest_version import Installed
from kbpg.steps.images import checked_patroni_image
from kbpg.steps.resources.image_build import (
    BuildFailed,
    build_image,
    pgbackrest_in_image,
    unavailable_packages,
)

pytestmark = pytest.mark.docker

IMAGE, BASE = "kbpg-choice-test:image", "kbpg-choice-test:base"


@pytest.fixture(scope="module")
def pgdg():
    docker("tag", local_name(pgvector_tag(NEW_CLUSTER_MAJOR, choose_pgvector(print))), BASE)
    with future_pgdg(BASE) as source:
        yield source
    docker("rmi", IMAGE, BASE)


def image(request, *, running=None, revision="", pin="null", packages=""):
    """`running` is the cluster's version, in an image of this `revision`. Each test bypasses Docker's cache."""
    bundle = configured_ca_bundle() or "null"
    settings = (
        f"backup: {{repositories: [{{type: host}}]}}\nversions: {{pgvector: {choose_pgvector(print)}, "
        f"postgresql: {NEW_CLUSTER_MAJOR}, python: '{NEW_CLUSTER_PYTHON}', "
        f"pgbackrest: {pin}}}\nbuild: {{network: host, ca_bundle: {bundle}, "
        f"images: {{pgvector: '{BASE}', python: '{local_name(PYTHON)}'}}, "
        f"patch_patroni: auto, packages: [{packages}]}}\n"
    )
    spec = checked_patroni_image(context(settings))
    installed = (Installed("db-1", "pgbackrest", running, spec.name, revision),) if running else ()
    files = {**spec.files(), "self-test/test": request.node.name.encode()}
    choice = replace(spec.pgbackrest, installed=installed)
    return replace(spec, name=IMAGE, files=lambda: files, pgbackrest=choice, allows_stand_ins=True)


def build(spec):
    """Return the version, and the notices."""
    printed = []
    assert not build_image(LocalHost(), spec, printed.append)
    version = pgbackrest_in_image(LocalHost(), IMAGE)
    assert docker("run", "--rm", IMAGE, "pgbackrest", "version").stdout.decode().split()[1] == version
    return version, [line for line in printed if line.startswith("notice")]


def test_a_new_cluster_gets_the_newest_version(pgdg, request):
    pgdg.offer(["2.60.1", "2.61.0"], archived=["2.60.0"])
    spec = image(request)
    assert not unavailable_packages(LocalHost(), spec)
    assert build(spec) == ("2.61.0", [])
    leftovers = (
        "ls -A /tmp /etc/pgbackrest /etc/patroni /chosen /repository; grep -r apt-archive /etc/apt/sources*"
    )
    found = docker("run", "--rm", IMAGE, "sh", "-c", leftovers).stdout.decode().split()
    assert [name for name in found if not name.endswith(":")] == []


def test_each_broken_version_is_named_and_passed_over(pgdg, request):
    broken = {f"2.61.{number}": fault for number, fault in enumerate(FAULTS)}
    pgdg.offer(list(broken), archived=["2.60.0", "2.60.1"], broken=broken)
    version, notices = build(image(request))
    assert version == "2.60.1"
    assert (
        notices.pop() == "notice: pgBackRest 2.60.1-1.pgdg13+1 has passed the self-test, and is used instead"
    )
    for notice, (number, fault) in zip(reversed(notices), broken.items(), strict=True):
        assert f"{number}-1.pgdg13+1 is not used, because it has failed the self-test: {fault}: " in notice


@pytest.mark.parametrize(
    "settings",
    [{"running": "2.60.0"}, {"pin": "2.60.0"}, {"packages": "pgbackrest=2.60.0-1.pgdg13+1"}],
    ids=["running", "versions.pgbackrest", "build.packages"],
)
def test_a_dropped_version_comes_from_the_archive(pgdg, request, settings):
    pgdg.offer(["2.61.0"], archived=["2.60.0", "2.60.1"])
    spec = image(request, **settings)
    assert not unavailable_packages(LocalHost(), spec)
    assert build(spec) == ("2.60.0", [])


def test_debians_version_passes_the_self_test(pgdg, request):
    pgdg.offer(["2.61.0"])
    assert build(image(request, pin="2.55.1")) == ("2.55.1", [])


def test_a_version_that_no_source_has_is_reported_by_the_check_and_the_build(pgdg, request):
    pgdg.offer(["2.61.0"])
    pgdg.lose_archive()
    spec = image(request, running="2.60.0")
    *errors, hint = unavailable_packages(LocalHost(), spec)
    assert errors == [
        "could not read PGDG's archive, apt-archive.postgresql.org",
        "no source offers pgBackRest 2.60.0; the newest versions are: 2.61.0-1.pgdg13+1 2.55.1-1",
    ]
    assert "set build.revision to a new value" in hint
    with pytest.raises(BuildFailed) as caught:
        build(spec)
    assert (list(caught.value.detail), f"hint: {caught.value.hint}") == (errors, hint)


def test_an_update_never_goes_back(pgdg, request):
    pgdg.offer(["2.60.0", "2.62.0"], broken={"2.62.0": "archiving"})
    with pytest.raises(BuildFailed) as caught:
        build(image(request, running="2.61.0", revision="former"))
    assert caught.value.detail[-1].startswith("no source offers a working pgBackRest 2.61.0 or newer")


def test_the_check_names_each_missing_package_and_leaves_nothing(pgdg, request):
    pgdg.offer(["2.61.0"])
    spec = image(request, packages="jq=0.0.1-1, no-such-package, zstd")
    lines = unavailable_packages(LocalHost(), spec)
    assert lines[0].startswith("no source offers jq=0.0.1-1; the available versions are: 1.")
    assert lines[1] == "no source offers no-such-package"
    assert not docker("images", "--all", "--quiet", "--filter", f"label={LABEL_INPUTS}={spec.inputs}").stdout
