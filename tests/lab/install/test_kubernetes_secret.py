"""psql in a container that has only what the manual's Deployment takes from the Secret."""

import os
import subprocess

import pytest
from tests.fakes.kubernetes import environment_and_files
from tests.lab.commands import run

from kbpg.services.layout import patroni_image_name

pytestmark = pytest.mark.layout("single")


def test_a_pod_connects_across_a_rotation_and_a_new_ca(cluster, tmp_path):
    def print_secret():
        return run(cluster, "uri", "--show-password", "--secret", "shop-db").out

    def connect(manifest):
        environment, files = environment_and_files(manifest)
        ((path, content),) = files.items()
        (tmp_path / "mounted").write_text(content)
        argv = ["docker", "run", "--rm", "--network=host", f"--volume={tmp_path}/mounted:{path}:ro"]
        argv += [f"--env={name}" for name in environment]
        argv += [
            patroni_image_name(cluster.major),
            "sh",
            "-c",
            'psql "$DATABASE_URL" -Atc "select user" 2>&1',
        ]
        return subprocess.run(argv, env=os.environ | environment, capture_output=True, text=True).stdout

    first = print_secret()
    assert connect(first) == "kb_app\n"
    run(cluster, "credentials", "rotate", "app", "--yes")
    assert "authentication failed" in connect(first)

    run(cluster, "credentials", "replace-ca", "--yes")
    updated = print_secret()
    assert connect(updated) == "kb_app\n"
    run(cluster, "credentials", "replace-ca", "finish", "--yes")
    assert connect(updated) == "kb_app\n"
    assert "certificate verify failed" in connect(first)
