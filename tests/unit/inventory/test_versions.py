"""The versions of PostgreSQL, pgvector and Python that an inventory may combine."""

import pytest
from tests.fakes.small_cluster import context

from kbpg.common.errors import InventoryError
from kbpg.inventory.document import version_tuple
from kbpg.inventory.majors import MAJOR_VERSIONS
from kbpg.services.templates import render

OWN_IMAGE = "build: {images: {pgvector: 'registry.example/postgres:1'}}\n"


def refusal(settings):
    with pytest.raises(InventoryError) as caught:
        context(settings)
    return " ".join([caught.value.message, *caught.value.detail])


@pytest.mark.parametrize(
    ("major", "pgvector", "oldest"),
    [(16, "0.7.4", "0.8.0"), (17, "0.7.4", "0.8.0"), (19, "0.8.6", "0.8.7")],
)
def test_pgvector_without_a_public_image_needs_an_own_image(major, pgvector, oldest):
    versions = f"versions: {{postgresql: {major}, pgvector: {pgvector}}}\n"
    assert (
        f"versions.pgvector: expected {oldest} or newer for PostgreSQL {major}, got {pgvector}: "
        f"there is no image pgvector/pgvector:{pgvector}-pg{major}-trixie"
    ) in refusal(versions)
    assert context(versions + OWN_IMAGE).inventory.versions.pgvector == pgvector


@pytest.mark.parametrize("build", ["", OWN_IMAGE])
def test_pgvector_that_does_not_support_the_server_is_refused_once(build):
    message = refusal("versions: {postgresql: 18, pgvector: 0.8.0}\n" + build)
    assert message.count("expected 0.8.1 or newer for PostgreSQL 18") == 1


@pytest.mark.parametrize("major", MAJOR_VERSIONS.values(), ids=MAJOR_VERSIONS)
def test_the_oldest_public_image_and_the_default_are_accepted(major):
    oldest = major.oldest_pgvector_image
    assert version_tuple(oldest) >= version_tuple(major.oldest_components.get("pgvector", oldest))
    for pgvector in ("", f", pgvector: {oldest}"):
        inventory = context(f"versions: {{postgresql: {major.number}{pgvector}}}\n").inventory
        assert inventory.versions.major is major


def test_an_unknown_major_version_is_refused():
    message = refusal("versions: {postgresql: 99}\nroles: [{name: a, member_of: [pg_maintain]}]\n")
    assert "versions.postgresql: expected 16, " in message


@pytest.mark.parametrize(("python", "pyyaml"), [("3.12", "6.0.3"), ("3.14", "6.0.3"), ("3.15", "6.0.5")])
def test_only_python_3_15_gets_a_newer_pyyaml(python, pyyaml):
    inventory = context(f'versions: {{python: "{python}"}}\n').inventory
    dockerfile = render("patroni/Dockerfile.j2", inventory=inventory)
    assert f"FROM python:{python}-slim-trixie AS python" in dockerfile
    assert f" PyYAML=={pyyaml} " in dockerfile
