"""The soak drill's two longest events, which move the data and replace the images."""

import pytest
from tests.lab import snapshots
from tests.lab.backups import BackupCluster
from tests.lab.soak_seeds import soak_command

pytestmark = pytest.mark.layout("backup")

DATA = "/opt/keybuzz/postgres/data"


@pytest.fixture
def cluster(lab):
    """Never a reused one, because the soak test refuses a cluster with tables."""
    return BackupCluster(snapshots.restore(lab.directory, "backup"))


def run_one_event(cluster, name):
    ran = cluster.kbpg(*soak_command(cluster, {name}), timeout=1500)
    print(ran.output)
    assert ran.code == 0, ran.output


def assert_only_copy_is_in(cluster, directory):
    copies = f"ls -d {DATA}.old-* /kbpg-data-* /var/lib/docker/kbpg-data-* 2>/dev/null; true"
    for host in cluster.db:
        data = cluster.sh(host, f"realpath {DATA}")
        assert data.startswith(f"{directory}kbpg-data-")
        assert cluster.sh(host, copies) == data


def test_the_soak_moves_the_data_to_the_spare_volume_and_back(cluster):
    """In between, a host boots with its data on the spare volume, and a killed move leaves a copy."""
    run_one_event(cluster, "move-data")
    assert_only_copy_is_in(cluster, "/var/lib/docker/")

    replica = next(host for host in cluster.db if host != cluster.leader())
    cluster.json("reboot", "--host", replica)
    cluster.sh(replica, "echo '/ / none bind,nofail' >>/etc/fstab")
    cluster.interrupt("move-data.catch-up", "move-data", "--to", "/", "--host", replica)

    run_one_event(cluster, "move-data")
    assert_only_copy_is_in(cluster, "/")


def test_the_soak_replaces_the_images_and_returns_to_the_former_ones(cluster):
    images = "docker inspect --format '{{.Image}}' patroni"
    revision = "docker images -q --filter reference='*:previous' | xargs docker inspect | grep kbpg.revision"
    before = cluster.everywhere(images, cluster.db)
    run_one_event(cluster, "image-update")
    assert cluster.everywhere(images, cluster.db) == before
    assert all("soak-" in labels for labels in cluster.everywhere(revision).values())
