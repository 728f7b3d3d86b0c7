"""The repository's inventory.yaml, with Raft, is installed and fails over. `script/test` runs this."""

import pytest
import yaml
from tests.lab.load import writing

from kbpg.inventory.template import template_path

pytestmark = pytest.mark.postgresql_16


def on_lab_hosts(settings):
    """Replace the lab's settings with the repository's, except those that describe its hosts."""
    lab = dict(settings)
    settings.clear()
    settings |= yaml.safe_load(template_path().read_text())
    settings |= {
        key: lab[key] for key in ("db", "proxies", "ssh", "prepare", "versions", "postgresql", "build")
    }
    del settings["build"]["patch_patroni"], settings["prepare"]["firewall"]


def test_it_is_installed_and_survives_the_loss_of_the_primary(bare):
    bare.edited(bare.inventory, on_lab_hosts)
    bare.apply(timeout=1100)
    bare.await_streaming(180)
    assert bare.json("consensus", "status")["store"] == "raft"
    primary = bare.leader()
    assert "raft-resent-entries.patch" in bare.sh(primary, "docker exec patroni ls /usr/local/share/kbpg")

    with writing(bare) as load:
        bare.lose_primary()
        load.keep_writing_for(1)

    assert bare.leader() != primary
    bare.assert_healthy()
