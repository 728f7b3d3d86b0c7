"""What a standby site gets before its source."""

from tests.fakes.small_cluster import context, knowing
from tests.fakes.steps import ALL_STEPS

from kbpg.operations.standby_first import RaisedLimits, steps_before_source
from kbpg.services.patroni import ConfigFact, NodeFact


def test_its_first_steps_change_the_nodes_but_nothing_inside_postgresql():
    titles = {stage.title for step in steps_before_source(ALL_STEPS) for stage in step.stages(context())}
    assert {"not paused", "nodes", "restarts"} <= titles
    assert not {"superuser", "roles", "locked roles"} & titles


def test_limits_are_raised_but_never_lowered_and_nothing_else_changes():
    node, config = NodeFact(8008), ConfigFact(8008)
    parameters = {"max_connections": 300, "max_wal_senders": "30", "jit": "off"}
    answers = {
        node.key: node.parse(200, {"state": "running", "role": "standby_leader"}),
        config.key: {"ttl": 20, "postgresql": {"parameters": parameters}},
    }
    facts = knowing({"db-1": answers}, "cluster")
    resource = RaisedLimits(context(), {"max_connections": 450, "max_wal_senders": 20})
    assert resource.want(facts) == {**resource.have(facts), "postgresql.parameters.max_connections": "450"}
