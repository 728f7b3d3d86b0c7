"""The same kbpg keeps working after PGDG has dropped the cluster's pgBackRest, and published others."""

import uuid

import pytest
from tests.lab.backups import BackupCluster, until
from tests.lab.pgdg import future_pgdg
from tests.lab.windows import open_window

from kbpg.drills.lab.docker import docker
from kbpg.inventory.load import load

pytestmark = pytest.mark.layout("backup")


def removed(pgdg):
    pgdg.offer([], archived=[pgdg.version])
    return pgdg.version


def newer_patch(pgdg):
    pgdg.offer([pgdg.later(patch=1)], archived=[pgdg.version])
    return pgdg.later(patch=1)


def newer_minor(pgdg):
    pgdg.offer([pgdg.later(minor=1)], archived=[pgdg.version, pgdg.later(patch=1)])
    return pgdg.later(minor=1)


def broken(pgdg):
    newest = pgdg.later(minor=2)
    pgdg.offer([newest], archived=[pgdg.version, pgdg.later(minor=1)], broken={newest: "restoring"})
    return pgdg.later(minor=1)


def replace_a_host(cluster):
    host = cluster.replicas()[0]
    cluster.erase(host)
    cluster.sh(
        host,
        "docker rmi $(docker images --format '{{.Repository}}:{{.Tag}}' | grep -v '^lab-cache\\|<none>')",
    )
    assert f"to {host}" in cluster.apply().output


def install_a_new_cluster(cluster):
    """No machine has an image that was built from this name of the base image."""
    base = f"lab-cache:{uuid.uuid4().hex}"
    docker("tag", load(cluster.inventory).images.pgvector, base)
    cluster.wipe()
    cluster.set_images(pgvector=base)
    output = cluster.apply().output
    docker("rmi", base)
    until(lambda: cluster.json("backup", "list")["backups"], 120, "the first backup")
    return " ".join(output.split())


@pytest.mark.parametrize("publish", [removed, newer_patch, newer_minor, broken])
def test_a_host_replacement_an_unattended_update_and_a_new_install_succeed(cluster, publish):
    cluster = BackupCluster(cluster)
    open_window(cluster, ["images"])
    cluster.postpone_scheduled_backups()
    table = cluster.create_table(1)
    (backup,) = cluster.backups()

    with future_pgdg(load(cluster.inventory).images.pgvector) as pgdg:
        newest_working = publish(pgdg)

        replace_a_host(cluster)
        assert set(cluster.pgbackrest_versions()) == {pgdg.version}

        cluster.assert_healthy()
        cluster.json("maintenance", "run", "--now")
        assert set(cluster.pgbackrest_versions()) == {newest_working}
        cluster.insert(table, 2)
        cluster.archive()
        restored = cluster.restore_table(table, "latest")
        assert (restored["recovered"]["backup"], restored["values"]) == (backup, [1, 2])
        cluster.assert_healthy()

        output = install_a_new_cluster(cluster)
        assert set(cluster.pgbackrest_versions()) == {newest_working}
        assert ("has failed the self-test: restoring" in output) == (publish is broken)
        cluster.archive()
