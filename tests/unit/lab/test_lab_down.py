"""`lab down` when Docker refuses to remove the network."""

from unittest.mock import Mock

import pytest

from kbpg.drills.lab import lab
from kbpg.drills.lab.docker import DockerError


@pytest.fixture
def attached(monkeypatch, tmp_path):
    """The containers on the network."""

    def docker(*words, **_):
        if words[:2] == ("network", "rm"):
            raise DockerError("the network has active endpoints")
        return "id"

    containers = {}
    monkeypatch.setattr(lab, "require_daemon", lambda: None)
    monkeypatch.setattr(lab, "docker", docker)
    monkeypatch.setattr(lab, "rename_old_stand_ins", Mock())
    monkeypatch.setattr(lab, "inspect", lambda *_: [{"Containers": containers}])
    (tmp_path / lab.INVENTORY).touch()
    return containers


@pytest.mark.usefixtures("attached")
def test_an_empty_network_is_reported(tmp_path):
    messages = []
    lab.down(tmp_path, report=messages.append)
    assert "restart Docker" in messages[-1]


@pytest.mark.usefixtures("attached")
def test_the_stand_ins_of_an_earlier_release_lose_the_public_names(tmp_path):
    lab.down(tmp_path)
    lab.rename_old_stand_ins.assert_called_once()


def test_a_network_in_use_is_an_error_but_the_inventory_is_removed(attached, tmp_path):
    attached["other"] = {}
    with pytest.raises(DockerError):
        lab.down(tmp_path)
    assert not (tmp_path / lab.INVENTORY).exists()
