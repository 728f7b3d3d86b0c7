from tests.fakes.small_cluster import context

from kbpg.services.layout import RAFT_VOTER
from kbpg.steps.resources.preflight.ports import ListeningSocket, PortsInUse, find_port_conflicts
from kbpg.steps.s01_prepare import host_requirements


def test_the_voter_on_a_host_that_missed_the_end_of_a_migration_is_no_port_conflict():
    given = context()
    needs = host_requirements(given, given.inventory.first_db)
    containers = {name: {"Id": name} for fact in needs.containers_facts for name in fact.names}
    ports = PortsInUse((ListeningSocket("192.0.2.1", 7000, "python3", 262, (RAFT_VOTER,)),))
    assert find_port_conflicts(needs.ports, ports, containers) == []
