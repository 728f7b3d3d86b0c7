"""A host has the cluster's files, but Docker was removed from it."""

import pytest
from tests.fakes.health_scenario import INVENTORY, Scenario

from kbpg.engine.transport.host import Output
from kbpg.health.finding import Severity, step_repair
from kbpg.services.machine import SystemFact


@pytest.mark.parametrize(
    ("may_install", "repair"),
    [("true", step_repair("01", "db-2", "install Docker on db-2")), ("false", None)],
)
def test_missing_docker_explains_the_missing_containers(may_install, repair):
    scenario = Scenario(INVENTORY.replace("prepare: {", f"prepare: {{install_docker: {may_install}, "))
    containers = scenario.containers("db-2")
    scenario.deaf("db-2", "patroni")
    scenario.answers["db-2"][containers.key] = containers.parse(Output(45, "", ""))
    scenario.change("db-2", SystemFact(), docker="missing")
    (finding,) = [each for each in scenario.diagnose().findings if each.severity > Severity.NOTICE]
    assert (finding.id, finding.seen) == ("docker-down", "Docker is not installed")
    assert finding.remedy.endswith("step 01 --host db-2")
    assert finding.repair == repair
