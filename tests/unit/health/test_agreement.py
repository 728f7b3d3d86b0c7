"""`status`, `diagnose`, `validate`, the rollout gate and the metrics reach the same verdict."""

from dataclasses import replace
from itertools import combinations

import pytest
from tests.fakes import validation_scenario
from tests.fakes.fake_host import FakeHost

from kbpg.capabilities.backup.services.archiver import Archiver, ArchiverFact
from kbpg.capabilities.monitoring.metrics import metrics_from_diagnosis
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.problem import Problem, ProblemKind
from kbpg.cluster.assessment.verdict import ClusterVerdict
from kbpg.common.errors import NotConverged
from kbpg.engine.facts import FactTimeout, LoginRejected
from kbpg.engine.model import Impact, Runtime
from kbpg.health.acceptance.check import CheckOutcome
from kbpg.health.diagnose import all_checks
from kbpg.health.status import build_status, status_queries
from kbpg.services.consensus import consensus_store
from kbpg.services.haproxy import DirectUsageFact
from kbpg.services.machine import Disk
from kbpg.services.patroni import ProbeReport, StreamingReplica
from kbpg.steps.resources.rolling import OneNodeAtATime

FIRST, SECOND, THIRD = (f"192.0.2.{number}:7000" for number in (1, 2, 3))


def change(host, fact, **values):
    return lambda scenario: scenario.change(host, getattr(scenario.ask, fact), **values)


def answer(host, fact, value):
    return lambda scenario: scenario.report(host, getattr(scenario.ask, fact), value)


def standbys(*states):
    replicas = (StreamingReplica(f"db-{number}", "streaming", each) for number, each in enumerate(states, 2))
    return change("db-1", "node", replicas=tuple(replicas))


def server(backend, name, status):
    def apply(scenario):
        servers = scenario.get("proxy-1", scenario.ask.haproxy)
        changed = (replace(s, status=status) if (s.proxy, s.name) == (backend, name) else s for s in servers)
        scenario.report("proxy-1", scenario.ask.haproxy, tuple(changed))

    return apply


def member_disk(**values):
    def apply(scenario):
        fact = consensus_store(scenario.context).disk_fact()
        scenario.report("db-3", fact, replace(Disk(fact.path, free=1 << 30), **values))

    return apply


def unmounted_volume(scenario):
    fact = status_queries(scenario.context, ()).volumes
    scenario.report("db-3", fact, dict.fromkeys(fact.paths, "/opt"))


def no_quorum(scenario):
    for name in scenario.context.db_names:
        scenario.change(name, scenario.ask.member, has_quorum=False)


def archiving_stuck(scenario):
    scenario.report(
        "db-1", ArchiverFact(scenario.context.superuser_login()), Archiver("A6", "A7", 3, 99, 99, 900)
    )


WAITING = {**validation_scenario.POOL, "cl_waiting": 4, "maxwait": 3}
LEAK = {"limit": 125, "primary": 0, "replicas": 125}
GHOST = {FIRST: True, SECOND: True, "192.0.2.9:7000": True}
FAILING_THREAD = ProbeReport(failing_threads={"check_wal": "KeyError"})
TIMEOUT = FactTimeout("no response within 2 s")
BOTH, OTHER, NONE = {"db-2", "db-3"}, {"db-2"}, set()
FAULTS = {
    "stalled replay": (lambda s: s.lag("db-3", 8192, 45.0), "replica-lag", OTHER),
    "hung disk": (change("db-1", "node", progress=ProbeReport("disk", 9)), "primary-stalled", BOTH),
    "hung receiver": (change("db-3", "node", progress=ProbeReport("receiver", 9)), "node-stalled", OTHER),
    "failing thread": (change("db-3", "node", progress=FAILING_THREAD), "patroni-thread-failing", NONE),
    "unmounted volume": (unmounted_volume, "volume-unmounted", NONE),
    "lock queue": (change("db-1", "postgres", lock_waiters=9), "lock-queue", NONE),
    "no connections": (change("db-1", "postgres", connections=(565, 565)), "connections-full", NONE),
    "leak": (lambda s: s.report("proxy-1", DirectUsageFact(8404), LEAK), "direct-connections-full", NONE),
    "far behind": (lambda s: s.lag("db-3", 1 << 30), "replica-lag", OTHER),
    "paused replay": (change("db-3", "postgres", replay_paused=True), "replica-replay-paused", OTHER),
    "not streaming": (lambda s: s.lost("db-3"), "replica-not-streaming", OTHER),
    "dead connection": (change("db-3", "node", receiving=False), "replica-not-streaming", OTHER),
    "old timeline": (change("db-1", "node", timeline=2), "replica-timeline", NONE),
    "no synchronous standby": (standbys("async", "async"), "synchronous-missing", BOTH),
    "local commits": (change("db-1", "postgres", commits_wait=False), "synchronous-missing", NONE),
    "no primary": (change("db-1", "node", role="replica"), "no-leader", BOTH),
    "read-only primary": (change("db-1", "postgres", read_only=True), "no-leader", NONE),
    "two leaders": (change("db-3", "node", role="primary"), "two-leaders", BOTH),
    "promoted by hand": (change("db-3", "postgres", read_only=False), "two-leaders", BOTH),
    "stale view": (
        lambda scenario: scenario.report("db-3", scenario.members_fact, ()),
        "leader-disagreement",
        NONE,
    ),
    "maintenance mode": (change("db-1", "node", paused=True), "patroni-paused", NONE),
    "no quorum": (no_quorum, "raft-no-quorum", BOTH),
    "isolated member": (change("db-3", "member", has_quorum=False), "raft-isolated", OTHER),
    "cut link": (change("db-3", "member", partners={FIRST: False, SECOND: True}), "raft-unreachable", OTHER),
    "member behind": (change("db-3", "member", log_failure="behind"), "consensus-log-failing", OTHER),
    "member's disk full": (member_disk(free=4096), "consensus-log-failing", OTHER),
    "member without inodes": (member_disk(inodes=0), "consensus-log-failing", OTHER),
    "member's disk read-only": (member_disk(read_only=True), "consensus-log-failing", OTHER),
    "extra member": (change("db-3", "member", partners=GHOST), "raft-ghost", NONE),
    "missing member": (change("db-3", "member", partners={FIRST: True}), "raft-member-missing", NONE),
    "no write route": (server("primary", "db-1", "DOWN"), "haproxy-no-leader", NONE),
    "two write routes": (server("primary", "db-2", "UP"), "haproxy-route-wrong", NONE),
    "no reads": (server("replicas", "db-3", "MAINT"), "haproxy-replica-down", NONE),
    "paused PgBouncer": (change("proxy-1", "pooler", is_paused=True), "pgbouncer-paused", NONE),
    "full pool": (change("proxy-1", "pooler", pools=(WAITING,)), "pgbouncer-waiting", NONE),
    "stuck archiving": (archiving_stuck, "archive-failing", NONE),
    "rejected login": (answer("db-3", "postgres", LoginRejected("no entry")), "postgres-silent", NONE),
    "hung PostgreSQL": (answer("db-3", "postgres", TIMEOUT), "postgres-silent", NONE),
    "hung member": (answer("db-3", "member", TIMEOUT), "raft-silent", OTHER),
    "hung Patroni": (answer("db-3", "node", TIMEOUT), "patroni-silent", OTHER),
    "hung Patroni on the primary": (answer("db-1", "node", TIMEOUT), "patroni-silent", BOTH),
    "hung HAProxy": (answer("proxy-1", "haproxy", TIMEOUT), "haproxy-silent", NONE),
    "stopped PgBouncer": (lambda s: s.stop("proxy-1", "pgbouncer"), "container-stopped", NONE),
    "replica off": (lambda s: s.off("db-3"), "host-unreachable", OTHER),
    "proxy off": (lambda s: s.off("proxy-1"), "host-unreachable", NONE),
}
"""Each fault, its finding, and the replicas that must not be restarted meanwhile."""


def broken(*faults):
    scenario = validation_scenario.scenario()
    for fault in faults:
        fault(scenario)
    return scenario


def status_of(scenario):
    ask = status_queries(scenario.context, ())
    for name in scenario.context.db_names:
        scenario.answers[name][ask.member.key] = scenario.get(name, scenario.ask.member)
    for name in scenario.context.proxy_names:
        scenario.answers[name] |= {ask.haproxy_port.key: True, ask.pgbouncer_port.key: True}
    return build_status(scenario.context, scenario.snapshot().facts, ask, scenario.unreachable).health


def verdicts(scenario, diagnosis):
    """Return whether each command calls the cluster healthy."""
    findings = metrics_from_diagnosis(diagnosis, diagnosis.snapshot, {}, finished=0)[0]
    results = validation_scenario.results(scenario).values()
    return {
        "status": status_of(scenario).verdict is ClusterVerdict.HEALTHY,
        "diagnose": diagnosis.healthy,
        "validate": all(each.outcome is CheckOutcome.PASSED for each in results),
        "metrics": all(labels["severity"] == "notice" for labels, _ in findings.samples),
    }


@pytest.fixture
def refused_restarts(clock, monkeypatch):
    monkeypatch.setattr("kbpg.engine.model.POLL_INTERVAL", 60.0)
    monkeypatch.setattr("kbpg.steps.resources.rolling.await_rewind", lambda runtime, host: None)

    def is_refused(scenario, node):
        facts = scenario.snapshot().facts.for_place(node)
        runtime = Runtime(
            node, {}, FakeHost("controller"), scenario.context, facts, lambda wanted: None, print
        )
        try:
            OneNodeAtATime(scenario.context).before_change(runtime, Impact.RESTART)
        except NotConverged:
            return True
        return False

    return lambda scenario: {node for node in BOTH if is_refused(scenario, node)}


@pytest.mark.parametrize(("size", "seconds"), [(0, None), (16 << 20, 9.9), (0, 500.0)])
def test_all_accept_a_healthy_cluster(size, seconds, refused_restarts):
    scenario = broken(lambda s: s.lag("db-3", size, seconds))
    assert set(verdicts(scenario, scenario.diagnose()).values()) == {True}
    assert refused_restarts(scenario) == NONE


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_all_report_a_fault(name, refused_restarts):
    fault, finding, refused = FAULTS[name]
    scenario = broken(fault)
    diagnosis = scenario.diagnose()
    assert [command for command, healthy in verdicts(scenario, diagnosis).items() if healthy] == []
    assert diagnosis.findings[0].id == finding
    assert refused_restarts(scenario) == refused


@pytest.mark.slow
@pytest.mark.parametrize("names", list(combinations(FAULTS, 2))[::37], ids=" and ".join)
def test_one_fault_does_not_hide_another(names, refused_restarts):
    scenario = broken(*(FAULTS[name][0] for name in names))
    assert set(verdicts(scenario, scenario.diagnose()).values()) == {False}
    assert refused_restarts(scenario) >= FAULTS[names[0]][2] | FAULTS[names[1]][2]


def test_unmounted_volume_explains_the_other_faults_of_its_host():
    scenario = broken(unmounted_volume, answer("db-3", "node", TIMEOUT))
    faults = [each.id for each in scenario.diagnose().findings if each.host == "db-3"]
    assert faults == ["volume-unmounted"]


def test_standby_that_is_not_synchronous_yet_only_delays_restarts(refused_restarts):
    scenario = broken(standbys("quorum", "async"))
    assert set(verdicts(scenario, scenario.diagnose()).values()) == {True}
    assert refused_restarts(scenario) == OTHER


def test_problem_that_its_check_overlooks_is_still_reported(monkeypatch):
    problem = Problem(ProblemKind(("disk-full",)), "db-2", "db-2 cannot write")
    monkeypatch.setattr("kbpg.cluster.assessment.verdict.find_problems", lambda state: [problem])
    scenario = broken()
    diagnosis = scenario.diagnose()
    assert set(verdicts(scenario, diagnosis).values()) == {False}
    assert (diagnosis.findings[0].id, diagnosis.findings[0].seen) == ("disk-full", "db-2 cannot write")


def test_every_kind_names_existing_findings():
    assert {each for kind in rules.all_kinds() for each in kind.findings} <= {
        check.id for check in all_checks(CAPABILITIES)
    }
