"""The key of an apt source is part of the image's digest, so a recovered directory needs it."""

import pyrage
import pytest
from tests.fakes.fake_host import FakeFile
from tests.unit.cli import test_recover
from tests.unit.cli.test_recover import BASE, OWN, SHARED, context_of

from kbpg.credentials.apt_keys import apt_key_copies
from kbpg.steps.images import patroni_image

pytestmark = pytest.mark.slow
disaster = test_recover.disaster


def test_an_apt_key_survives_recover_encryption_and_pull(disaster, monkeypatch):
    (disaster.old / "vendor.gpg").write_bytes(b"\x98\x01\x04")
    build = "build: {apt_sources: [{name: vendor, deb: 'https://apt.example ./', key: vendor.gpg}]}\n"
    (disaster.old / "common.yaml").write_text(SHARED + build)
    original = context_of(disaster.old / "b.d/inventory.yaml")
    disaster.kbpg(f"-i {original.inventory.path} apply-all")
    for name, content in apt_key_copies(original.inventory).items():
        disaster.hosts["b-db"].files[f"{BASE}/patroni/{name}"] = FakeFile(content)
    disaster.recover()
    identity = pyrage.x25519.Identity.generate()
    monkeypatch.setenv("KBPG_AGE_IDENTITY", str(identity))
    for command in (f"credentials encrypt {identity.to_public()}", "inventory diff", "inventory pull"):
        disaster.kbpg(f"{OWN} {command}")
    assert patroni_image(context_of("b/inventory.yaml")).inputs == patroni_image(original).inputs
