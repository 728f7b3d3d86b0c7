"""Which findings may stand for others."""

import pytest
from tests.fakes.health_scenario import Scenario

from kbpg.health.check import Check, Observation
from kbpg.health.diagnose import run_checks
from kbpg.health.finding import Severity


def failing(name, severity, *causes):
    return Check(name, name, severity, "why", "remedy", lambda _: [Observation("db-1", name)], causes)


@pytest.mark.parametrize(
    ("effect", "listed"), [(Severity.NOTICE, {"cause"}), (Severity.WARNING, {"cause", "effect"})]
)
def test_a_notice_explains_only_notices(effect, listed):
    checks = [failing("cause", Severity.NOTICE), failing("effect", effect, "cause")]
    assert {each.id for each in run_checks(Scenario().snapshot(), checks).findings} == listed
