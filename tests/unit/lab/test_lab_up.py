"""`lab up` and an inventory that already exists."""

from ipaddress import IPv4Network
from unittest.mock import ANY, Mock

import pytest

from kbpg.__main__ import run_command_line
from kbpg.common.errors import UsageError
from kbpg.drills.lab import lab
from kbpg.drills.lab.images import BuildSettings
from kbpg.drills.lab.profiles import STABLE, TESTING
from kbpg.inventory.consensus import NewConsensus
from kbpg.inventory.load import load

SUBNET = IPv4Network("172.29.77.0/24")


@pytest.fixture
def edited(tmp_path, monkeypatch):
    results = {
        **dict.fromkeys(("require_daemon", "ensure_host_image", "_start_host_containers")),
        "rename_old_stand_ins": None,
        "ensure_base_images": "0.8.7",
        "find_network_of_lab": Mock(subnet=SUBNET),
        "create_network": SUBNET,
        "_existing_hosts_by_container": {},
        "_inspect_lab_containers": [],
        "detect_build_settings": BuildSettings(),
        "_wait_for_ssh_host_key": "ssh-ed25519 AAAA",
    }
    for name, result in results.items():
        monkeypatch.setattr(lab, name, Mock(return_value=result))
    path = lab.up(tmp_path)
    path.write_text(path.read_text().replace("consensus: etcd", "consensus: raft"))
    return path


@pytest.mark.parametrize("more", ["", "ports:\n  postgresql: 5434\n", "not: [yaml\n"])
def test_running_lab_keeps_its_inventory(edited, more):
    text = edited.read_text() + more
    edited.write_text(text)
    assert lab.up(edited.parent).read_text() == text


def test_a_newer_major_version_only_provides_the_image_for_an_upgrade(edited, capsys):
    """An inventory without the key has PostgreSQL 16."""
    text = edited.read_text().replace("pgvector: 0.8.7", "pgvector: 0.8.6").replace("  postgresql: 18\n", "")
    edited.write_text(text)
    assert run_command_line(["lab", "up", "--dir", str(edited.parent), "--postgresql", "18"]) == 0
    assert edited.read_text() == text
    lab.ensure_base_images.assert_called_with(ANY, 18, "0.8.6", "3.15")
    assert capsys.readouterr().err.endswith(
        f"keeps PostgreSQL 16, and now has the image for 18; try: kbpg -i {edited} upgrade check --to 18\n"
    )


def test_a_new_lab_has_the_requested_version_and_refuses_an_older_one(edited):
    lab.ensure_base_images.return_value = "0.8.6"
    running, lab.find_network_of_lab.return_value = lab.find_network_of_lab.return_value, None
    versions = load(lab.up(edited.parent, major=17)).versions
    assert (versions.postgresql, versions.pgvector) == (17, "0.8.6")
    lab.find_network_of_lab.return_value = running
    with pytest.raises(UsageError, match="already has PostgreSQL 17"):
        lab.up(edited.parent, major=16)


def test_only_a_new_lab_renames_the_stand_ins_of_an_earlier_release(edited):
    lab.rename_old_stand_ins.reset_mock()
    lab.up(edited.parent)
    lab.rename_old_stand_ins.assert_not_called()
    lab.find_network_of_lab.return_value = None
    lab.up(edited.parent)
    lab.rename_old_stand_ins.assert_called_once()


def test_an_inventory_is_a_labs_only_with_the_labs_key(edited, tmp_path_factory):
    assert load(edited).is_lab
    copy = tmp_path_factory.mktemp("production") / edited.name
    copy.write_text(edited.read_text())
    assert not load(copy).is_lab
    copy.with_name("id_ed25519.pub").write_text("ssh-ed25519 AAAA ann@kbpg-lab\n")
    assert not load(copy).is_lab


def test_new_lab_replaces_a_leftover_inventory(edited):
    lab.find_network_of_lab.return_value = None
    assert load(lab.up(edited.parent)).consensus == "etcd"


def test_another_consensus_store_changes_only_that_key(edited):
    expected = edited.read_text().replace("consensus: raft", "consensus: etcd")
    assert lab.up(edited.parent, consensus=NewConsensus.ETCD).read_text() == expected


def test_testing_profile_logs_in_through_sudo(edited):
    assert load(edited).ssh.user == "root"
    lab.find_network_of_lab.return_value = None
    assert load(lab.up(edited.parent, profile=TESTING)).ssh.user == "kbpg"


def test_existing_lab_keeps_its_profile(edited):
    lab._inspect_lab_containers.return_value = [{"Config": {"Image": TESTING.image}}]
    lab.up(edited.parent, extra=["more"])
    assert TESTING.image in lab._start_host_containers.call_args.args
    with pytest.raises(UsageError, match="have the profile testing"):
        lab.up(edited.parent, profile=STABLE)
