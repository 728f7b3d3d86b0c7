"""A probe's result in `status`, in `diagnose` and before a disruption."""

import os
import subprocess
import time
from dataclasses import replace

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.health_scenario import INVENTORY, Scenario, context

from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.cluster.assessment.promises import Outcome, Promise
from kbpg.cluster.assessment.queries import AssessmentQueries
from kbpg.cluster.assessment.verdict import ClusterVerdict, assess
from kbpg.cluster.assessment.verifications import summarize_promises
from kbpg.cluster.assessment.write_promise import WritableSessionFact, WriteObstaclesFact, pooled_sessions
from kbpg.cluster.disruption import require_node_returns, require_remaining_nodes_connect
from kbpg.common.errors import Refused
from kbpg.engine.facts import ConnectTimeout, LoginRejected, NotKnown
from kbpg.engine.model import Impact, Runtime
from kbpg.engine.transport.host import Output
from kbpg.health.check import Check, Observation
from kbpg.health.checks.promises import CHECKS
from kbpg.health.diagnose import run_checks
from kbpg.health.finding import Severity
from kbpg.health.promise_queries import MAX_OTHER_DATABASES, diagnosis_probes, status_probes
from kbpg.on_host.backup.verdict import BACKUPS, LAST_SEGMENT, Verdict
from kbpg.services.host_probes import MOUNTS_PROBE, ProbeResult, ProbesFact, StoredProbesFact
from kbpg.steps.resources.patroni import DynamicConfig
from kbpg.steps.resources.rolling import OneNodeAtATime, RestartOrder

NODE = ProbesFact("patroni")


@pytest.fixture
def scenario():
    return Scenario()


def fail_probe(scenario, host, probe, peer=""):
    results = scenario.get(host, NODE).results
    scenario.change(host, NODE, results=(ProbeResult(probe, "failed", peer, "the cause"), *results))


def outcome(scenario, promise):
    return summarize_promises(scenario.snapshot().health)[promise].outcome


def faults(scenario):
    return [each.id for each in scenario.diagnose().findings if each.severity > Severity.NOTICE]


def runtime(scenario, report=print):
    facts = scenario.snapshot().facts
    return Runtime("cluster", {}, FakeHost(), scenario.context, facts, lambda queries: None, report)


def first_round(scenario):
    return assess(
        scenario.context, scenario.snapshot().facts, AssessmentQueries.for_cluster(scenario.context)
    )


def make_read_only(scenario):
    scenario.report("db-1", WriteObstaclesFact.for_cluster(scenario.context), {"keybuzz": "database"})


def damage_repository(scenario, subject):
    fact = BackupStateFact("/opt/keybuzz")
    state = scenario.get("db-1", fact)
    scenario.change(
        "db-1", fact, verdicts=(*state.verdicts, Verdict(subject, 1, state.now, "a file is missing"))
    )


@pytest.mark.parametrize(
    ("damage", "promise", "finding"),
    [
        (make_read_only, Promise.WRITES, "writes-fail"),
        (lambda s: fail_probe(s, "db-2", "rewind", "192.0.2.3"), Promise.FAILOVER, "failover-would-fail"),
        (lambda s: fail_probe(s, "db-2", "data"), Promise.RESTART, "restart-would-fail"),
        (lambda s: fail_probe(s, "db-2", MOUNTS_PROBE), Promise.RESTART, "data-hidden"),
        (lambda s: damage_repository(s, BACKUPS), Promise.RESTORE, "restore-would-fail"),
        (lambda s: damage_repository(s, LAST_SEGMENT), Promise.RECORDING, "recording-fails"),
    ],
)
def test_a_failed_probe_degrades_the_cluster(scenario, damage, promise, finding):
    assert outcome(scenario, promise) is Outcome.OK
    damage(scenario)
    assert outcome(scenario, promise) is Outcome.FAILED
    assert scenario.snapshot().health.verdict is ClusterVerdict.DEGRADED
    assert faults(scenario) == [finding]


def test_commits_that_wait_for_a_replica_break_the_promise_of_writes(scenario):
    scenario.change("db-1", scenario.ask.node, replicas=())
    scenario.change("db-1", scenario.ask.postgres, followers=())
    assert scenario.snapshot().health.state.commits_blocked
    assert outcome(scenario, Promise.WRITES) is Outcome.FAILED


@pytest.mark.parametrize(
    "results", [None, (), (ProbeResult("configuration", "ok"), ProbeResult("data", "OK!"))]
)
def test_a_probe_without_a_valid_result_is_unknown(scenario, results):
    if results is None:
        scenario.silence("db-2", NODE)
    else:
        scenario.change("db-2", NODE, results=results)
    assert outcome(scenario, Promise.RESTART) is outcome(scenario, Promise.FAILOVER) is Outcome.UNKNOWN
    assert scenario.diagnose().unknown == 2
    messages = []
    require_node_returns(runtime(scenario, messages.append), "db-2")
    assert messages[0].startswith("not verified: patroni on db-2")


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (False, Outcome.FAILED),
        (LoginRejected("could not access file"), Outcome.FAILED),
        (LoginRejected('too many connections for role "kb_app"'), Outcome.UNKNOWN),
        (ConnectTimeout("timed out"), Outcome.UNKNOWN),
    ],
)
def test_the_applications_own_session(scenario, answer, expected):
    scenario.report("proxy-2", pooled_sessions(scenario.context)[0], answer)
    assert outcome(scenario, Promise.WRITES) is expected


def test_an_earlier_success_does_not_hide_a_replica_that_is_down(scenario):
    scenario.lost("db-3")
    assert outcome(scenario, Promise.FAILOVER) is Outcome.FAILED


@pytest.mark.parametrize(
    ("failure", "refused"),
    [
        (("db-2", "data"), {"db-2"}),
        (("db-1", "parameters"), {"db-1"}),
        (("db-2", "replication", "192.0.2.3"), {"db-1", "db-2"}),
    ],
)
def test_a_disruption_is_refused_only_for_what_it_relies_on(scenario, failure, refused):
    fail_probe(scenario, *failure)
    for host in scenario.context.db_names:
        if host in refused:
            with pytest.raises(Refused, match=f"stopping {host}"):
                OneNodeAtATime(scenario.context).before_change(
                    runtime(scenario).for_place(host), Impact.RESTART
                )
        else:
            require_node_returns(runtime(scenario), host)


def test_new_parameters_reach_the_start_whose_failure_rolls_them_back(scenario):
    fail_probe(scenario, "db-2", "parameters")
    there = runtime(scenario).for_place("db-2")
    RestartOrder(scenario.context, config=DynamicConfig(scenario.context)).before_change(
        there, Impact.RESTART
    )
    with pytest.raises(Refused):
        RestartOrder(scenario.context).before_change(there, Impact.RESTART)


def test_a_broken_node_may_be_restarted_or_removed(scenario):
    fail_probe(scenario, "db-1", "data")
    require_remaining_nodes_connect(runtime(scenario), "db-1", ["db-2", "db-3"])
    fail_probe(scenario, "db-2", "replication", "192.0.2.3")
    with pytest.raises(Refused):
        require_remaining_nodes_connect(runtime(scenario), "db-1", ["db-2", "db-3"])
    scenario.lost("db-2")
    require_node_returns(runtime(scenario), "db-2")


def test_status_repeats_only_what_has_no_stored_success_and_nothing_during_an_outage(scenario):
    def probed_hosts():
        return set(
            status_probes(scenario.context, scenario.snapshot().facts, first_round(scenario), log_in=False)
        )

    assert probed_hosts() == set()
    fail_probe(scenario, "db-2", "data")
    assert probed_hosts() == {"db-2"}
    scenario.off("db-1")
    assert probed_hosts() == set()


def test_the_logins_of_a_diagnosis_do_not_grow_with_the_databases(scenario):
    databases = ", ".join(f"{{name: d{number}}}" for number in range(40))
    probes = diagnosis_probes(context(f"{INVENTORY}databases: [{databases}]"), first_round(scenario))
    assert sum(isinstance(each, WritableSessionFact) for each in probes["proxy-1"]) == 2 + MAX_OTHER_DATABASES


@pytest.mark.external
def test_a_stored_result_ends_with_its_age_or_a_change_of_its_files(tmp_path):
    def read(fact):
        done = subprocess.run(["sh", "-c", fact.script], capture_output=True, text=True, check=False)
        return fact.parse(Output(done.returncode, done.stdout))

    stored = tmp_path / "stored results"
    fact = StoredProbesFact("test", ("/bin/sh",), 60, str(stored))
    with pytest.raises(NotKnown):
        read(fact)
    stored.write_text("data\tfailed\t\t\x1b[2J\nnoise\n")
    os.utime(stored, (0, time.time() - 5))
    (result,) = read(fact).results
    assert result.detail.isprintable()
    for change in ({"max_age": 1}, {"inputs": (str(tmp_path),)}, {"inputs": (str(tmp_path / "removed"),)}):
        with pytest.raises(NotKnown):
            read(replace(fact, **change))


def test_a_notice_does_not_hide_a_broken_promise(scenario):
    damage_repository(scenario, LAST_SEGMENT)
    notice = Check(
        "backup-gap", "an old gap", Severity.NOTICE, "", "", lambda _: [Observation("cluster", "")]
    )
    assert not run_checks(scenario.snapshot(), [notice, *CHECKS]).healthy
