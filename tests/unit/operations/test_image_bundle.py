"""What `kbpg images save` and `load` refuse."""

import json
import os
import tarfile

import pytest
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context

from kbpg.common.errors import KbpgError
from kbpg.engine.gather import make_cluster_runtime
from kbpg.operations import image_bundle
from kbpg.operations.images import cluster_images
from kbpg.services.pgbackrest_version import Installed
from kbpg.steps.images import patroni_image
from kbpg.steps.resources import image_build


@pytest.mark.parametrize(
    ("architecture", "truncated", "message"),
    [
        ("arm64", False, "has arm64 images, but the hosts are amd64"),
        ("amd64", False, "does not have this inventory's"),
        ("amd64", True, "is incomplete"),
    ],
)
def test_an_unsuitable_file_is_refused(tmp_path, monkeypatch, architecture, truncated, message):
    monkeypatch.setattr(image_bundle, "hosts_architecture", lambda runtime: "amd64")
    (tmp_path / image_bundle.MANIFEST).write_text(json.dumps({"architecture": architecture, "images": {}}))
    (tmp_path / image_bundle.ARCHIVE).write_bytes(b"x" * 50_000)
    path = tmp_path / "images.tar"
    with tarfile.open(path, "w") as tar:
        for name in (image_bundle.MANIFEST, image_bundle.ARCHIVE):
            tar.add(tmp_path / name, name)
    if truncated:
        os.truncate(path, 25_000)

    with pytest.raises(KbpgError, match=message):
        image_bundle.load(make_cluster_runtime(context(), {}, FakeHost("controller")), path)


def test_images_that_a_lab_has_built_are_not_saved(tmp_path, monkeypatch):
    cluster, controller = context(), FakeHost("controller")
    with_docker(controller)
    inputs = {name: spec.inputs for name, (spec, _) in cluster_images(cluster).items()}
    for name in (*inputs, cluster.inventory.images.debian):
        labels = {"kbpg.stand-in": "1", "kbpg.inputs": inputs.get(name, "")}
        controller.images[name] = {"RepoTags": [name], "Config": {"Labels": labels}, "Architecture": "amd64"}
    monkeypatch.setattr(image_bundle.image, "docker_architecture", lambda host: "amd64")
    with pytest.raises(KbpgError, match="cannot build on the stand-ins"):
        image_bundle.save(cluster, controller, tmp_path / "images.tar", print)


def test_a_file_with_another_pgbackrest_than_the_clusters_is_refused(tmp_path, monkeypatch):
    cluster = context("backup: {repositories: [{type: host}], encrypt: false}\n")
    name = patroni_image(cluster).name
    running = (Installed("db-1", "pgbackrest", "2.60.0", name, ""),)
    monkeypatch.setattr(image_bundle, "hosts_architecture", lambda runtime: "amd64")
    monkeypatch.setattr(image_build, "installed_versions", lambda inventory, facts: running)
    runtime = make_cluster_runtime(cluster, {}, FakeHost("controller"))
    inputs = {name: spec.inputs for name, (spec, _) in cluster_images(cluster).items()}

    def load(version):
        manifest = {"architecture": "amd64", "images": inputs, "pgbackrest": {name: version}}
        (tmp_path / "manifest").write_text(json.dumps(manifest))
        with tarfile.open(tmp_path / "images.tar", "w") as tar:
            for member in (image_bundle.MANIFEST, image_bundle.ARCHIVE):
                tar.add(tmp_path / "manifest", member)
        return image_bundle.load(runtime, tmp_path / "images.tar")

    assert load("2.60.0") == []
    with pytest.raises(KbpgError, match=r"has pgBackRest 2\.61\.0, but the cluster runs 2\.60\.0"):
        load("2.61.0")
