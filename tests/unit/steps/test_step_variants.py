"""The steps as operations vary them: for an adoption, disaster recovery and a restored copy."""

from tests.fakes.small_cluster import context
from tests.fakes.steps import ALL_STEPS

from kbpg.capabilities.backup.resources.initial_restore import InitialData
from kbpg.capabilities.backup.steps.restored import roles_step
from kbpg.capabilities.backup.steps.s07_backup import steps_with_initial_data
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.applying.install import _all_steps
from kbpg.engine.facts import SqlFact
from kbpg.engine.options import Options
from kbpg.on_host.backup.planner import Target
from kbpg.services.patroni import NodeFact

CONTEXT = context(
    "backup: {repositories: [{type: directory, path: /srv/b}], encrypt: false}\ndatabases: [{name: shop}]\n"
)


def titles(step):
    return [stage.title for stage in step.stages(CONTEXT)]


def sql_queries(step):
    items = (item for stage in step.stages(CONTEXT) for item in stage.items)
    required = (pair for item in items for pair in item.resource.required_facts(item.place, CONTEXT))
    return [(host, fact) for host, fact in required if isinstance(fact, SqlFact)]


def test_adoption_flag_reaches_the_steps():
    assert "adopt" not in titles(ALL_STEPS[2])
    assert "adopt" in [
        title
        for step in _all_steps(Options(capabilities=CAPABILITIES), adopting=True)
        for title in titles(step)
    ]


def test_disaster_recovery_requires_empty_hosts_and_restores_before_patroni_starts():
    step = steps_with_initial_data(InitialData("latest", Target()), CAPABILITIES)[2]
    required = [stage.title for stage in step.stages(CONTEXT) if stage.requirement]
    assert "db hosts are empty" in required
    assert "no interrupted restore" in set(titles(ALL_STEPS[2])) - set(required)
    assert titles(step).index("restore") < titles(step).index("nodes")


def test_restored_copy_is_the_only_node_that_is_read_although_it_is_not_the_primary():
    assert {(host, fact.only_if) for host, fact in sql_queries(roles_step("db-2"))} == {("db-2", None)}
    assert {"upgrade leftovers", "databases", "grants"} <= set(titles(roles_step("db-2")))


def test_further_databases_are_read_only_on_the_primary():
    facts = [fact for step in ALL_STEPS for _, fact in sql_queries(step) if fact.login.database == "shop"]
    primary, replica = (
        NodeFact(8008).parse(200, {"state": "running", "role": role}) for role in ("primary", "replica")
    )
    assert {(fact.only_if.test(primary), fact.only_if.test(replica)) for fact in facts} == {(True, False)}
