import pytest
from tests.lab.backups import PROXY, BackupCluster
from tests.lab.harness import DB


@pytest.fixture
def cluster(cluster):
    return BackupCluster(cluster)


@pytest.fixture
def clone(cluster, tmp_path):
    """An inventory with the source's cluster name and db hosts, and its repository on the other proxy."""
    clone = BackupCluster(cluster)
    clone.directory, clone.inventory = tmp_path, tmp_path / "inventory.yaml"
    clone.inventory.write_text(cluster.inventory.read_text())
    clone.list_hosts(DB, [PROXY])
    clone.set(
        "ssh",
        **{key: str(cluster.directory / cluster.settings["ssh"][key]) for key in ("key", "known_hosts")},
    )
    return clone
