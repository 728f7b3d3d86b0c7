"""A cluster that an earlier release installed is taken over while clients write."""

import pytest
from tests.lab.backups import PROXY, BackupCluster
from tests.lab.harness import DB
from tests.lab.load import writing
from tests.lab.releases import (
    FORMAT_4,
    FORMAT_5,
    extract_release,
    running_with,
    use_base_image_with_ca_bundle,
)
from tests.lab.snapshots import as_earlier_releases_wrote
from tests.lab.taking_over import (
    assert_only_pgbouncers_restart_was_noticed,
    install_and_await_backup,
    take_over,
)

pytestmark = pytest.mark.postgresql_16


@pytest.fixture
def bare(bare):
    return BackupCluster(bare)


@pytest.mark.layout("monitored")
def test_format_4_gets_supervised_proxies(bare, tmp_path):
    bare.unset("query_history")  # unknown to that release
    bare.edited(bare.inventory, as_earlier_releases_wrote)
    use_base_image_with_ca_bundle(bare)
    extract_release(FORMAT_4, tmp_path)
    with running_with(tmp_path, bare, "apply-all") as process:
        assert process.wait(600) == 0
    assert not bare.exists(PROXY, "/opt/keybuzz/haproxy/supervise.sh"), "the current source was run"
    bare.await_streaming(60)

    assert_only_pgbouncers_restart_was_noticed(take_over(bare))

    assert bare.exists(PROXY, "/opt/keybuzz/haproxy/supervise.sh")


@pytest.mark.layout("monitored")
def test_format_5_stays_on_raft_keeps_its_backups_and_migrates_to_etcd(bare, tmp_path):
    bare.edited(bare.inventory, as_earlier_releases_wrote)
    bare.edit(failover="fast")
    bare.set("cluster", failsafe_mode=True)
    use_base_image_with_ca_bundle(bare)
    install_and_await_backup(bare, FORMAT_5, tmp_path, timeout=900)
    assert bare.sh(DB[0], "docker exec patroni pgbackrest version").split()[1] == "2.55.1"
    bare.sql("select pg_sleep(1)")  # pgBackRest records whole seconds
    table = bare.create_table(1)
    target = bare.now()
    bare.insert(table, 2)

    print(take_over(bare))

    assert bare.json("consensus", "status")["store"] == "raft"
    assert "raft-resent-entries.patch" in bare.sh(DB[0], "docker exec patroni ls /usr/local/share/kbpg")
    assert bare.restored_rows(table, target) == [1]

    bare.edit(consensus="etcd")
    with writing(bare) as load:
        bare.apply()
    print(load.seen())
    assert (load.seen().errors, bare.json("consensus", "status")["store"]) == ((), "etcd")
    assert bare.json("backup", "list")["gaps"] == []
    bare.assert_healthy()
