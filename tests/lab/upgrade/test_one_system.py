"""Two sites and a delayed replica go through their usual changes, while clients write through both sites."""

import pytest
from tests.lab import shared_changes as changes
from tests.lab import site_upgrade as upgrade

pytestmark = pytest.mark.postgresql_16


def test_no_row_is_lost_from_a_new_application_to_a_site_switchover(bare, tmp_path):
    bare.edit(roles=[*bare.settings["roles"], changes.CERTIFICATE_ROLE])
    source, standby = sites = upgrade.install_for_live_upgrade(bare, delay=upgrade.DELAY, replica_only=True)
    with upgrade.writing_at_both(sites) as clients:
        changes.add_application(standby, sites, "shop")
        changes.rotate_passwords(source, sites, "role", "shop")
        changes.revoke_certificate(standby, sites, tmp_path)
        upgrade.assert_serves(sites, clients, 16)

        upgrade.check_announces_the_gaps(source, upgrade.REPLICA, "site second")
        upgrade.cut_over(source, standby, clients)
        upgrade.finish(source, standby, clients)
        upgrade.assert_delayed_replica_is_behind(source)

        upgrade.switch_sites_and_back_up(source, standby, clients)
        changes.assert_writes_everywhere(sites, **changes.role_login(source, "shop"))
