"""Run an earlier release of kbpg as its users did: with its own locked dependencies."""

import subprocess
import sys
from pathlib import Path

from tests.lab.harness import DB, ENVIRONMENT, killed_on_exit

from kbpg.drills.lab.images import PYTHON
from kbpg.drills.lab.standin import local_name

FORMAT_1, FORMAT_2, FORMAT_3, FORMAT_4 = "76ffc42", "1d8b9d5", "60160ab", "98a6183b"
FORMAT_5, FORMAT_6, FORMAT_7, FORMAT_8 = "bced4ff0", "869668cc", "6cb6b6a0", "209f59be"
"""The release that each format is tested with."""


def interpreter_for(source):
    """Releases before 0.8.0 ran on the distribution's Python."""
    needs_ours = 'requires-python = ">=3.15"' in (source / "pyproject.toml").read_text()
    return sys.executable if needs_ours else "/usr/bin/python3"


def running_with(source, cluster, *words):
    argv = [interpreter_for(source), "-m", "kbpg", "-i", cluster.inventory, *words]
    environment = {**ENVIRONMENT, "PYTHONPATH": f"{source}/src:{source}/packages"}
    return killed_on_exit(subprocess.Popen(argv, env=environment, cwd=source))


def extract_release(commit, source):
    archive = subprocess.check_output(["git", "-C", Path(__file__).parents[2], "archive", commit])
    subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
    install = [
        sys.executable,
        "-m",
        "pip",
        "--python",
        interpreter_for(source),
        "install",
        "--quiet",
        "--no-compile",
    ]
    subprocess.run([*install, "--target=packages", "--requirement=requirements.lock"], cwd=source, check=True)


def use_base_image_with_ca_bundle(cluster):
    """In earlier releases, PgBouncer does not start without a CA bundle, which the Debian image lacks."""
    cluster.set_images(debian=local_name(PYTHON))


def install_release(cluster, commit, source):
    def remove_newer_keys(settings):
        del settings["cluster"]["protect"], settings["roles"], settings["haproxy"]
        settings["build"].pop("patch_patroni", None)
        if not settings["cluster"]["failsafe_mode"]:
            del settings["cluster"]["failsafe_mode"]

    extract_release(commit, source)
    use_base_image_with_ca_bundle(cluster)
    cluster.edited(cluster.inventory, remove_newer_keys)
    with running_with(source, cluster, "apply-all") as process:
        assert process.wait(600) == 0
    assert not cluster.exists(DB[0], "/opt/keybuzz/kbpg/applied.json"), "the current source was run"
    cluster.await_streaming(60)
