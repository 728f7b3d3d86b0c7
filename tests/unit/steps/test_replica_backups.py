"""What `backup.from_replica` changes on the hosts."""

import json

import pytest
from tests.fakes.small_cluster import context

from kbpg.capabilities.backup.services.pgbackrest import AGENT_SETTINGS_FILE, render_backup_files
from kbpg.steps.resources.firewall import port_rules


def cluster(from_replica):
    repositories = "[{type: host}, {type: directory, path: /srv/backup}]"
    return context(
        f"backup: {{repositories: {repositories}, encrypt: false, from_replica: {from_replica}}}\n"
    )


def test_only_db_hosts_are_admitted():
    given = cluster(True)
    host = given.inventory.first_db
    servers = json.loads(render_backup_files(given, host)[AGENT_SETTINGS_FILE])["replica_backups"]
    assert servers["clients"] == given.db_names
    assert servers["repositories"] == [2]


@pytest.mark.parametrize("from_replica", [True, False])
def test_the_port_has_a_firewall_rule_while_it_is_used(from_replica):
    inventory = cluster(from_replica).inventory
    assert (8433 in [rule.port for rule in port_rules(inventory, inventory.first_db)]) is from_replica
