"""A build argument that may be a secret reaches the build, but no command line, image history or journal."""

import io
import os
import subprocess
import tarfile

import pytest

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.credentials.model import generate
from kbpg.engine.context import Context
from kbpg.engine.journal import Redactor
from kbpg.inventory.build_args import is_public
from kbpg.inventory.load import parse
from kbpg.steps import images

TOKEN = "ghp_it's a $token 0123456789"
INVENTORY = f"""\
cluster: {{name: test}}
build: {{args: {{GITHUB_PAT: "{TOKEN}", PIP_CERT: /etc/ca.crt}}, packages: [jq]}}
db: [{{name: db, address: 192.0.2.1}}]
proxies: [{{name: proxy, address: 192.0.2.2}}]
"""


@pytest.fixture
def context(tmp_path):
    inventory = parse(INVENTORY, tmp_path / "inventory.yaml")
    return Context(
        inventory, generate("kb_admin", "kb_app"), pki=pki_for_inventory(inventory), capabilities=CAPABILITIES
    )


@pytest.mark.parametrize(
    ("name", "value", "public"),
    [
        ("HTTPS_PROXY", "http://proxy.example:3128/", True),
        ("no_proxy", "localhost,.example.com", True),
        ("PIP_INDEX_URL", "https://pypi.example/simple", True),
        ("HTTPS_PROXY", "http://me:secret@proxy.example", False),
        ("PIP_INDEX_URL", "https://pypi.example/TOKEN/simple", False),
        ("GITHUB_PAT", "word", False),
    ],
)
def test_only_known_names_with_harmless_values_are_public(name, value, public):
    assert is_public(name, value) == public


@pytest.mark.external
def test_docker_gets_the_value_in_its_environment(context, tmp_path):
    spec, docker = images.patroni_image(context), tmp_path / "docker"
    docker.write_text('#!/bin/sh\nprintf %s "$GITHUB_PAT" >&2; cat\n')
    docker.chmod(0o755)
    path = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    ran = subprocess.run(
        spec.build_command(), input=spec.build_input(), env=path, capture_output=True, check=True
    )
    assert ran.stderr.decode() == TOKEN
    with tarfile.open(fileobj=io.BytesIO(ran.stdout)) as tar:
        assert "Dockerfile" in tar.getnames()
    assert "GITHUB_PAT" in spec.build_command()
    assert "ghp_" not in " ".join(spec.build_command()) + repr(spec.options)
    assert Redactor.from_context(context).mask(f"error: {TOKEN}") == "error: ***"


def test_no_shipped_stage_declares_it(context):
    builders = (images.patroni_image, images.keepalived_image, images.etcd_image, images.exporters_image)
    for spec in (*(each(context) for each in builders), *images.proxy_images(context)):
        last_stage = spec.files()["Dockerfile"].decode().rpartition("\nFROM ")[2]
        assert "GITHUB_PAT" not in last_stage, spec.name
