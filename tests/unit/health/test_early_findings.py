"""A critical finding is reported while other hosts are awaited, unless a late answer could refute it."""

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.health_scenario import Scenario

from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.health.batch import QUERY_TIMEOUT
from kbpg.health.diagnose import EARLY_CHECK_IDS, EarlyFindings, checks_for, diagnose_cluster
from kbpg.health.slowness import DIAGNOSIS_TIMEOUTS

NEVER = 1e9


@pytest.fixture
def early_findings(clock, monkeypatch):
    """Return the id, host and simulated time of each, if the scripts of db-3 take `delay` seconds."""
    monkeypatch.setattr("kbpg.health.query_threads.run_in_background", clock.run_in_background)

    def diagnose(scenario, delay):
        def gather(readers, known, queries):
            ((host, facts),) = queries.items()
            if host == "db-3" and isinstance(facts[0], ShellFact):
                clock.block(delay)
            answers = scenario.answers[host]
            known.put(host, {fact.key: answers.get(fact.key, NotKnown("no answer")) for fact in facts})

        monkeypatch.setattr("kbpg.health.query_threads.gather", gather)
        reported = []
        early = EarlyFindings(lambda finding: reported.append((finding.id, finding.host, clock.now)))
        names = set(scenario.context.host_names) - set(scenario.unreachable)
        hosts = {name: FakeHost(name) for name in names}
        final = diagnose_cluster(scenario.context, hosts, scenario.unreachable, observer=early.examine)
        assert {each[:2] for each in reported} <= {(each.id, each.host) for each in final.findings}
        return reported

    return diagnose


def test_findings_do_not_wait_for_a_hung_host(early_findings):
    scenario = Scenario()
    scenario.off("proxy-2")
    scenario.stop("proxy-1", "pgbouncer")
    assert early_findings(scenario, NEVER) == [
        ("host-unreachable", "proxy-2", 0),
        ("container-stopped", "proxy-1", QUERY_TIMEOUT),
        ("host-unreachable", "db-3", DIAGNOSIS_TIMEOUTS.silence),
    ]


def test_a_host_that_answers_late_is_not_reported(early_findings):
    assert early_findings(Scenario(), QUERY_TIMEOUT + 3) == []


def test_the_early_checks_exist():
    assert EARLY_CHECK_IDS.issubset(check.id for check in checks_for(Scenario().context))
