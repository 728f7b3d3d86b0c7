"""WAL is archived at every point of a change of pgBackRest's version, with a repository on a proxy."""

import pytest
from tests.lab.backups import REPOSITORY_HOST, BackupCluster
from tests.lab.load import writing
from tests.lab.releases import FORMAT_5, use_base_image_with_ca_bundle
from tests.lab.taking_over import install_and_await_backup

from kbpg.inventory.pgbackrest import OLDEST_CHOSEN, OLDEST_PINNED

pytestmark = [pytest.mark.layout("backup"), pytest.mark.postgresql_16]

OLD, NEW = OLDEST_PINNED, OLDEST_CHOSEN


def interrupt_after_the_repository_server(cluster):
    changes = [each for each in cluster.json("plan", code=3)["changes"] if each["step"].startswith("07")]
    resources = [(each["place"], each["resource"]) for each in changes]
    fixes = 1 + resources.index((REPOSITORY_HOST, "container:pgbackrest"))
    cluster.interrupt(f"apply.fix:{fixes + 1}", "step", "07")


def test_archiving_survives_interruptions_and_a_failover(bare, tmp_path):
    """The earlier release's archive_command cannot run the new version at all."""
    cluster = BackupCluster(bare)
    cluster.set("build", patch_patroni=False)  # that release has no `auto`
    use_base_image_with_ca_bundle(cluster)
    install_and_await_backup(cluster, FORMAT_5, tmp_path, timeout=600)
    (old_backup,) = cluster.backups()
    table = cluster.create_table(1)

    assert "pgBackRest" not in " ".join(cluster.json("plan", code=3)["notes"])
    cluster.set("versions", pgbackrest=NEW)
    assert f"pgBackRest changes from {OLD} to {NEW}" in " ".join(cluster.json("plan", code=3)["notes"])
    assert "on only some hosts" in cluster.fails("apply-all", "--host", REPOSITORY_HOST)

    with writing(cluster):
        cluster.json("step", "02")
        assert cluster.pgbackrest_versions() == (NEW, OLD, OLD)
        cluster.archive()
        cluster.insert(table, 2)
        cluster.lose_primary()
        cluster.await_primary()
        cluster.archive()

        interrupt_after_the_repository_server(cluster)
        assert cluster.pgbackrest_versions() == (NEW, OLD, NEW)
        cluster.insert(table, 3)
        cluster.archive(90)

        cluster.apply()
    assert cluster.pgbackrest_versions() == (NEW, NEW, NEW)
    cluster.archive()
    assert cluster.json("backup", "list")["gaps"] == []
    restored = cluster.restore_table(table, "latest")
    assert (restored["recovered"]["backup"], restored["values"]) == (old_backup, [1, 2, 3])
    cluster.assert_healthy()
