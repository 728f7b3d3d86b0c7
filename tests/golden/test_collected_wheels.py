"""A lab whose containers cannot reach PyPI installs Patroni and its etcd client from collected wheels."""

import json
from dataclasses import asdict, replace

import pytest
from tests.fakes.small_cluster import context
from tests.golden.containers import docker

from kbpg.drills.lab.images import detect_build_settings
from kbpg.drills.lab.standin_postgresql import PG16_14
from kbpg.engine.transport.controller import LocalHost
from kbpg.inventory.majors import NEW_CLUSTER_PYTHON
from kbpg.steps.images import patroni_image
from kbpg.steps.resources.image_build import build_image

pytestmark = [pytest.mark.docker, pytest.mark.timeout(900)]

IMAGE = "kbpg-wheels-test:image"
REFUSING_PROXY = {"httpsProxy": "http://127.0.0.1:1", "noProxy": "debian.org"}
"""Docker's client passes it to containers and builds."""


def test_both_stages_that_run_pip_are_built(tmp_path, monkeypatch):
    (tmp_path / "config.json").write_text(json.dumps({"proxies": {"default": REFUSING_PROXY}}))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    build = detect_build_settings(tmp_path, PG16_14.tag, print)
    assert build.wheels

    versions = f"versions: {{python: '{NEW_CLUSTER_PYTHON}'}}"  # that of the stand-in in `build`
    spec = patroni_image(context(f"consensus: etcd\n{versions}\nbuild: {json.dumps(asdict(build))}\n"))
    # The classic builder also builds the stages before its target
    spec = replace(spec, name=IMAGE, options=(*spec.options, "--target", "etcd"), allows_stand_ins=True)
    try:
        build_image(LocalHost(), spec, print)
        installed = docker("run", "--rm", "--network", "none", IMAGE, "ls", "/etcd").stdout.split()
        assert {b"etcd", b"dns"} <= set(installed)
    finally:
        docker("rmi", IMAGE)
