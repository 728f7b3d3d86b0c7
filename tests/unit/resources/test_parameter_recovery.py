"""Which parameters are corrected in a degraded cluster, and which log lines show a failed start."""

import pytest
from tests.fakes.small_cluster import context, looking

from kbpg.cluster.startup import FailedStartsFact
from kbpg.services.patroni import ConfigFact, NodeFact, NodeStatus
from kbpg.services.startup_log import startup_error
from kbpg.steps.resources.parameter_recovery import StartupParameters, unapplied_parameters_fact

FATAL = "FATAL:  could not map anonymous shared memory"


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        (
            [f"[7] {FATAL}", "[7] HINT:  less", "INFO: pg_controldata:", "DETAIL:  other"],
            [FATAL, "HINT:  less"],
        ),
        ([FATAL, "LOG:  database system is ready to accept read-only connections"], []),
        ([FATAL, "FATAL:  the database system is starting up", "DETAIL:  other"], [FATAL]),
        (["LOG:  invalid value for x", "FATAL:  errors"], ["FATAL:  errors", "LOG:  invalid value for x"]),
        (["postgres: a must be less than b"], ["postgres: a must be less than b"]),
    ],
)
def test_startup_error(log, expected):
    assert startup_error(log) == expected


@pytest.mark.parametrize(
    ("starts", "unapplied", "helps", "expected"),
    [
        ([[FATAL]], (), True, {"shared_buffers": "1GB"}),
        ([[FATAL]], (), False, {"huge_pages": "on"}),
        ([[FATAL]], (("huge_pages",),), False, {}),
        ([], (), False, {"huge_pages": "on"}),
    ],
)
def test_unverified_values_stay_only_if_they_help(clock, monkeypatch, starts, unapplied, helps, expected):
    values, port, resource = (
        {"huge_pages": "on"},
        context().inventory.ports.patroni,
        StartupParameters(context()),
    )

    def in_cluster():
        return {name: value for name, value in values.items() if value}

    def answers(host):
        runs = host != "db-2" or (helps and not values["huge_pages"])
        state, role = "running" if runs else "start failed", "primary" if host == "db-1" else "replica"
        return {
            NodeFact(port).key: NodeStatus(state, role, 1, "4", "7", False, False, False, ()),
            ConfigFact(port).key: {"postgresql": {"parameters": in_cluster()}},
            unapplied_parameters_fact(context()).key: unapplied,
            FailedStartsFact().key: starts,
        }

    desired = {"postgresql": {"parameters": {"shared_buffers": "1GB"}}}
    monkeypatch.setattr(resource, "_desired_config", lambda facts: desired)
    monkeypatch.setattr(
        resource, "_send_patch", lambda runtime, body: values.update(body["postgresql"]["parameters"])
    )
    runtime = looking({}, context(), answers)
    assert resource.correct(runtime) == ("huge_pages" not in expected)
    assert in_cluster() == expected
