"""Rebuilds after PGDG has dropped the cluster's pgBackRest, and packages that no source offers."""

import uuid

import pytest
from tests.lab.backups import REPOSITORY, REPOSITORY_HOST, BackupCluster
from tests.lab.harness import DB, PROXIES
from tests.lab.load import writing
from tests.lab.package_repository import package_repository
from tests.lab.pgdg import future_pgdg
from tests.lab.releases import FORMAT_6, use_base_image_with_ca_bundle
from tests.lab.taking_over import install_and_await_backup
from tests.lab.windows import open_window

from kbpg.inventory.load import load

pytestmark = [pytest.mark.layout("backup"), pytest.mark.postgresql_16]

RUN = ("maintenance", "run", "--now")


def test_an_earlier_releases_cluster_keeps_its_version_until_its_images_are_updated(bare, tmp_path):
    cluster = BackupCluster(bare)
    use_base_image_with_ca_bundle(cluster)
    cluster.postpone_scheduled_backups()
    install_and_await_backup(cluster, FORMAT_6, tmp_path, timeout=900)
    (backup,) = cluster.backups()
    table = cluster.create_table(1)

    with future_pgdg(load(cluster.inventory).images.pgvector) as pgdg:
        newer = pgdg.later(minor=1)
        pgdg.offer([newer], archived=[pgdg.version])
        open_window(cluster, ["images"])
        plan = cluster.json("plan", code=3)
        assert "pgBackRest" not in " ".join(plan["notes"])
        with writing(cluster):
            cluster.apply()
        assert set(cluster.pgbackrest_versions()) == {pgdg.version}
        cluster.insert(table, 2)
        cluster.assert_healthy()

        with writing(cluster):
            cluster.json("images", "update", "--no-pull")
    assert set(cluster.pgbackrest_versions()) == {newer}
    cluster.insert(table, 3)
    cluster.archive()
    restored = cluster.restore_table(table, "latest")
    assert (restored["recovered"]["backup"], restored["values"]) == (backup, [1, 2, 3])
    cluster.assert_healthy()


def test_disaster_recovery_offers_a_newer_version_if_no_source_has_the_clusters(cluster):
    """Another package changes the image, as a newer kbpg would."""
    cluster = BackupCluster(cluster)
    table = cluster.create_table(1)
    cluster.archive()
    cluster.erase(*DB)
    cluster.sh(REPOSITORY_HOST, f"find {REPOSITORY}/archive -type f -exec touch -d '1 minute ago' {{}} +")
    cluster.set("build", packages=["tree"])

    with future_pgdg(load(cluster.inventory).images.pgvector) as pgdg:
        newer = pgdg.later(minor=1)
        pgdg.offer([newer])
        before = cluster.started()
        error = cluster.fails("restore", "--from-nothing")
        assert f"no source offers pgBackRest {pgdg.version}" in error
        assert "set build.revision to a new value" in error
        assert cluster.started() == before

        cluster.set("build", revision=uuid.uuid4().hex)
        cluster.json("restore", "--from-nothing")
    cluster.assert_rows_on_every_node(table, [1])
    assert set(cluster.pgbackrest_versions()) == {newer}
    cluster.archive()


def test_a_missing_package_stops_plan_and_apply_but_not_the_updates_of_other_images(cluster):
    cluster = BackupCluster(cluster)
    before = cluster.started()
    cluster.set("build", packages=["jq=0.0.1-1"])
    for command in ("plan", "apply-all"):
        assert "no source offers jq=0.0.1-1; the available versions are: 1." in cluster.fails(command)
    assert cluster.started() == before
    cluster.set("build", packages=[])
    open_window(cluster, ["images"])
    cluster.postpone_scheduled_backups()
    cluster.apply()

    with (
        future_pgdg(load(cluster.inventory).images.pgvector) as pgdg,
        package_repository(cluster, bases=("debian",)) as repository,
    ):
        pgdg.offer([])
        version = repository.publish_update()
        assert "no source offers pgBackRest" in " ".join(cluster.json(*RUN, code=1)["run"]["reason"])
        assert {repository.installed_version(host) for host in PROXIES} == {version}
        assert "no source offers pgBackRest" in str(cluster.findings()["image-not-updated"])

        pgdg.offer([pgdg.version])
        cluster.json(*RUN)
    assert "image-not-updated" not in cluster.findings()
    cluster.assert_healthy()
