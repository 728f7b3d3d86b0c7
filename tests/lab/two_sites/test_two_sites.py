"""Major upgrades with a standby site and a replica-only host, while clients write through both sites."""

import pytest
from tests.lab import site_upgrade as steps
from tests.lab.backups import BackupCluster, until
from tests.lab.layouts import power

pytestmark = pytest.mark.postgresql_16


@pytest.fixture
def bare(bare):
    return BackupCluster(bare)


def test_a_live_upgrade_and_its_undo_lose_no_row(bare):
    """The replica-only host is a read replica in the upgrade that is undone, and delayed in the second."""
    source, standby = sites = steps.install_for_live_upgrade(bare, replica_only=True)
    with steps.writing_at_both(sites) as clients:
        steps.kill_the_cutover(source, standby, clients)
        steps.cut_over(source, standby, clients)
        steps.assert_replica_serves_reads(source, 18)
        steps.undo(source, standby, clients)
        steps.assert_replica_serves_reads(source, 16)

        steps.delay_the_replica(source)
        steps.check_announces_the_gaps(source, steps.REPLICA, "site second")
        steps.cut_over(source, standby, clients)
        steps.finish_without_the_standby(source, standby, clients)
        steps.finish(source, standby, clients)
        steps.assert_delayed_replica_is_behind(source)
        steps.switch_sites_and_back_up(source, standby, clients)


def test_a_promotion_after_the_cutover_fences_the_new_version(bare):
    source, standby = sites = steps.install_for_live_upgrade(bare, replica_only=True)
    table = source.create_table(1)
    with steps.writing_at_both(sites) as clients:
        steps.cut_over(source, standby, clients)
    for host in source.db:
        power("kill", host)

    assert "--ignore-unfinished" in standby.fails("site", "promote", "--force")
    standby.json("site", "promote", "--force", "--ignore-unfinished")
    standby.insert(table, 2)
    assert standby.query(steps.VERSION, 6432) == 16

    for host in source.db:
        power("start", host)
    until(lambda: is_fenced(source), 120, "both versions to be fenced")

    for host in source.db:
        source.sh(host, "docker ps -aq | xargs docker rm -f")
    standby.edited(standby.inventory, lambda settings: settings.pop("site"))
    standby.apply()
    standby.create_table(1)
    steps.await_rows(standby, table, [1, 2])


def is_fenced(site):
    """A replica whose start was under way may run until Patroni's next cycle."""
    roles = site.roles()
    in_recovery = [steps.query_node(site, host, "select pg_is_in_recovery()") for host in roles]
    assert "f" not in in_recovery
    return list(roles.values()) == ["demoted"] * len(site.db) and not any(in_recovery)
