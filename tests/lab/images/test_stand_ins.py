"""Stand-ins under the public names, as earlier releases left them, never reach a real cluster."""

import re
import shutil
import subprocess
import uuid

import pytest
import yaml
from tests.lab.harness import DB, PROXIES

from kbpg.drills.lab.docker import docker, inspect
from kbpg.drills.lab.images import rename_old_stand_ins
from kbpg.drills.lab.lab import KNOWN_HOSTS, SSH_KEY_FILE
from kbpg.drills.lab.standin import stand_in_name
from kbpg.inventory.template import Answers, NamedAddress, render_inventory

REFUSAL = "cannot build on the stand-ins that a lab has left"


@pytest.fixture
def public_names(bare):
    stand_ins = bare.settings["build"].get("images", {}).values()
    names = [name.removeprefix(stand_in_name("")) for name in stand_ins]
    if not names or inspect("image", *names):
        pytest.skip("needs a lab on stand-ins that have only their own names")
    yield names
    rename_old_stand_ins(print)


def leave_behind(names):
    for name in names:
        docker("tag", stand_in_name(name), name)


def write_new_inventory(lab, directory):
    """Without its public half, the key does not identify a lab. No host has images of this revision."""
    db, proxies = (
        tuple(NamedAddress(name, lab.addresses[name]) for name in names) for names in (DB, PROXIES)
    )
    settings = yaml.safe_load(render_inventory(Answers("shop", db, proxies)))
    settings |= {section: lab.settings[section] for section in ("ssh", "prepare", "versions", "postgresql")}
    settings["build"]["revision"] = uuid.uuid4().hex
    for name in (SSH_KEY_FILE, KNOWN_HOSTS):
        shutil.copy(lab.directory / name, directory)
    (directory / "inventory.yaml").write_text(yaml.safe_dump(settings))
    return directory / "inventory.yaml"


def test_a_new_inventory_is_refused_until_the_stand_ins_are_removed(bare, public_names, tmp_path):
    inventory = write_new_inventory(bare, tmp_path)
    leave_behind(public_names)

    for command in (["plan"], ["apply-all", "--yes"]):
        ran = bare.kbpg(*command, inventory=inventory)
        output = " ".join(ran.output.split())
        assert (ran.code, REFUSAL in output) == (1, True), output
    assert not bare.containers(DB[0])

    (remedy,) = set(re.findall(r"`(docker rmi [^`]+)`", output))
    subprocess.run(remedy.split(), check=True)
    assert not inspect("image", *public_names)
    assert REFUSAL not in " ".join(bare.kbpg("plan", inventory=inventory).output.split())


def test_renaming_frees_the_public_names_and_keeps_the_images(public_names):
    own_names = [stand_in_name(name) for name in public_names]
    before = [image["Id"] for image in inspect("image", *own_names)]
    leave_behind(public_names)
    docker("rmi", *own_names)

    rename_old_stand_ins(print)

    assert not inspect("image", *public_names)
    assert [image["Id"] for image in inspect("image", *own_names)] == before
