"""`build.apt_sources`: its validation, its keys, and their effect on the images."""

import shutil
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.apt_repository import apt_repository
from tests.fakes.small_cluster import context

from kbpg.common.errors import CredentialsError, InventoryError
from kbpg.inventory.apt_sources import AptSource
from kbpg.inventory.harmful_settings import harmful_settings_warning
from kbpg.steps.images import etcd_image, patroni_image, proxy_images

SOURCE = "{name: vendor, deb: 'https://apt.example/MAJOR CODENAME main', key: key}"
BUILD = f"build: {{apt_sources: [{SOURCE}]}}\n"
KEY = b"\x98\x01\x04"


@pytest.fixture
def image_with(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def image(key, settings=""):
        if key is not None:
            Path("key").write_bytes(key)
        return patroni_image(context(BUILD + settings))

    return image


def test_a_key_changes_only_the_patroni_image(image_with):
    def other_digests(settings):
        return [each.inputs for each in (*proxy_images(context(settings)), etcd_image(context(settings)))]

    assert image_with(KEY).inputs != image_with(KEY + KEY).inputs
    assert other_digests(BUILD) == other_digests("")


@pytest.mark.parametrize("major", [16, 17])
def test_the_source_follows_the_major_version(image_with, major):
    dockerfile = image_with(KEY, f"versions: {{postgresql: {major}}}\n").files()["Dockerfile"].decode()
    assert f"https://apt.example/{major} ${{VERSION_CODENAME}} main" in dockerfile


@pytest.mark.external
@pytest.mark.skipif(not shutil.which("gpg"), reason="needs GnuPG (gnupg)")
def test_public_keys_are_read_in_any_format_and_private_keys_in_none(image_with):
    with apt_repository() as repository:
        armored = repository.new_key("first") + repository.new_key("second")
        binary = repository.gpg("--export")
        commented = repository.gpg("--armor", "--comment=a header", "--export")
        private = [repository.gpg(form, "--export-secret-keys") for form in ("--armor", "--no-armor")]
    for key in (binary, armored, commented.replace(b"\n", b"\r\n"), armored.decode().encode("utf-16")):
        assert image_with(key).files()["apt-keys/kbpg-vendor.gpg"] == binary
        assert image_with(key).inputs == image_with(binary).inputs
    for key in (*private, armored[:100], armored.replace(b"\n\n", b"\n\n\xff"), b"", b"<html>404</html>"):
        with pytest.raises(CredentialsError, match="no public OpenPGP key"):
            image_with(key)


def test_a_missing_key_is_reported(image_with):
    with pytest.raises(CredentialsError, match="key: No such file"):
        image_with(None)


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("//", "//me:hunter2@", "without a login"),
        ("MAJOR", "?token=hunter2", "without a login"),
        ("https", "[trusted=yes] https", "a URL, a suite"),
        (" CODENAME main", "", "a URL, a suite"),
        (SOURCE, f"{SOURCE}, {SOURCE}", "vendor"),
    ],
)
def test_invalid_sources(old, new, error):
    with pytest.raises(InventoryError) as caught:
        context(BUILD.replace(old, new))
    assert error in str(caught.value.lines())
    assert "hunter2" not in str(caught.value.lines())


@given(st.integers(0, 23), st.sampled_from("\"'`$\\\n;#[&|"))
def test_no_syntax_of_the_shell_or_apt_is_accepted(position, character):
    line = "http://a.example:1/b c d"
    with pytest.raises(ValueError, match="deb"):
        AptSource(name="a", deb=line[:position] + character + line[position:], key="key")


def test_pg_search_causes_a_warning():
    inventory = context("databases: [{name: shop, extensions: [pg_search]}]\n").inventory
    assert "stops every replica" in harmful_settings_warning(inventory).detail[0]
