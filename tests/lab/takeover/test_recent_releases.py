"""Clusters of the last three releases are taken over while clients write, and their backups restore."""

import pytest
from tests.lab.backups import BackupCluster
from tests.lab.load import writing
from tests.lab.releases import FORMAT_6, FORMAT_7, FORMAT_8, use_base_image_with_ca_bundle
from tests.lab.taking_over import assert_only_pgbouncers_restart_was_noticed, install_and_await_backup

pytestmark = pytest.mark.postgresql_16


@pytest.mark.layout("monitored")
@pytest.mark.parametrize("release", [FORMAT_6, FORMAT_7, FORMAT_8])
def test_no_row_is_lost_and_the_old_backup_restores(bare, tmp_path, release):
    cluster = BackupCluster(bare)
    if release == FORMAT_6:
        use_base_image_with_ca_bundle(cluster)
    install_and_await_backup(cluster, release, tmp_path, timeout=900)
    cluster.sql("select pg_sleep(1)")  # pgBackRest records whole seconds
    table = cluster.create_table(1)
    target = cluster.now()
    cluster.insert(table, 2)

    with writing(cluster) as load:
        cluster.apply()

    print(load.seen())
    assert_only_pgbouncers_restart_was_noticed(load.seen())
    assert cluster.json("plan")["changes"] == []
    assert cluster.restored_rows(table, target) == [1]
    cluster.assert_healthy()
