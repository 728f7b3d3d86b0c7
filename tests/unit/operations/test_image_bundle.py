"""Files that `kbpg images load` refuses."""

import json
import os
import tarfile

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context

from kbpg.common.errors import KbpgError
from kbpg.engine.gather import make_cluster_runtime
from kbpg.operations import image_bundle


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
