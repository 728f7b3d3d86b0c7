"""The supported Patroni releases, and the steps of the image build that concern them."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pysyncobj

from kbpg.inventory.load import parse
from kbpg.services.node_package import NODE_ZIP, node_zip
from kbpg.services.templates import render
from kbpg.steps.images import patch_files

RELEASES = [
    *(f"3.3.{number}" for number in range(6, 12)),
    *(f"4.0.{number}" for number in range(1, 12)),
    *(f"4.1.{number}" for number in range(7)),
    "5.0.0",
]
INVENTORY = parse(
    "{cluster: {name: test}, build: {patch_patroni: true}, "
    "db: [{name: a, address: 192.0.2.1}], proxies: [{name: p, address: 192.0.2.2}]}",
    "inventory.yaml",
)


class Build:
    """A release below `directory`. The other dependencies are those of the tests."""

    def __init__(self, release, directory, *more_packages):
        self.directory = directory
        self.packages = directory / "packages"
        self.zip = directory / NODE_ZIP
        self.environment = {**os.environ, "PYTHONPATH": str(self.packages)}
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile"]
        subprocess.run(
            [*install, "--target", self.packages, f"patroni=={release}", *more_packages], check=True
        )
        shutil.copytree(Path(pysyncobj.__file__).parent, self.packages / "pysyncobj")
        self.zip.write_bytes(node_zip())
        (directory / "patches").mkdir()
        versions = INVENTORY.versions.model_copy(update={"patroni": release})
        for name, content in patch_files(INVENTORY.model_copy(update={"versions": versions})).items():
            (directory / name).write_bytes(content)

    def edit(self, name, old, new):
        path = self.packages / "patroni" / name
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def apply_patches(self):
        return self._run_step_after("COPY patches/")

    def check_hooks(self):
        return self._run_step_after(f"COPY {NODE_ZIP}")

    def _run_step_after(self, instruction):
        dockerfile = render("patroni/Dockerfile.j2", inventory=INVENTORY).replace("\\\n", "")
        script = re.search(f"{instruction}.*\nRUN (.*)", dockerfile)[1]
        script = script.replace("/tmp/", f"{self.directory}/").replace(
            "/usr/local/share", str(self.directory)
        )
        script = re.sub(r"/usr/local/lib/\S+/site-packages", str(self.packages), script)
        script = script.replace("python ", f"{sys.executable} ")
        return subprocess.run(
            ["sh", "-c", script], env=self.environment, capture_output=True, text=True, check=False
        )
