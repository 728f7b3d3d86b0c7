"""The acceptance checks that need only a snapshot, on healthy and broken clusters."""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest
from tests.fakes.health_scenario import INVENTORY, Scenario
from tests.fakes.validation_scenario import CONFIG, READ, found, pretended, results, scenario, subject

from kbpg.common.errors import Exit, HostError, Unreachable
from kbpg.credentials.model import generate
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport import sql
from kbpg.health.acceptance.access import check_scram_only, check_wrong_password_refused
from kbpg.health.acceptance.attempts import AttemptFailed
from kbpg.health.acceptance.check import (
    NO_REPLICA,
    AcceptanceCheck,
    CheckOutcome,
    CheckVerdict,
    verdict_from_problems,
)
from kbpg.health.acceptance.run import ALL_CHECKS, run_checks, validate
from kbpg.health.acceptance.subject import make_pgbouncer_config_fact
from kbpg.health.queries import SqlQueries

CHECKLIST = (
    "3 PostgreSQL nodes configured",
    "primary elected and active",
    "replicas streaming, lag 0",
    "Patroni REST API reachable on port 8008",
    "Raft quorum 3/3",
    "database keybuzz",
    "extension vector 0.8.1 on primary and replicas",
    "2 HAProxy active",
    "5432 listening",
    "routing to the primary",
    "health checks active",
    "2 PgBouncer active on 6432",
    "SCRAM",
    "pool configured",
    "transaction mode",
    "connection string works with kb_app, direct",
    "connection string works with kb_app, pooled",
    "connection string works with kb_admin, direct",
    "connection string works with kb_admin, pooled",
    "credentials file complete, 0600",
    "write through 6432",
    "write through 5432",
    "writes visible on every replica",
    "vector query with an HNSW index",
    "wrong password refused",
    "MD5 and plaintext authentication refused",
    "query cancellation through either PgBouncer",
    "read-only endpoint 5433 refuses writes",
    "read-only database keybuzz_ro on 6432 refuses writes",
)


def test_the_list_has_every_line_of_the_checklist() -> None:
    words = subject().title_variables
    titles = [check.title.format(**words) for check in ALL_CHECKS]
    assert set(CHECKLIST) <= set(titles)
    assert len({check.id for check in ALL_CHECKS}) == len(ALL_CHECKS)


def test_checks_come_after_their_prerequisites() -> None:
    seen: set[str] = set()
    for check in ALL_CHECKS:
        assert set(check.needs) <= seen, check.id
        seen.add(check.id)


def test_a_healthy_cluster_passes_with_evidence() -> None:
    found = results()
    assert set(found) == READ
    wrong = {r.id: r.summary for r in found.values() if r.outcome is not CheckOutcome.PASSED}
    assert wrong == {}
    assert all(r.evidence for r in found.values())


Break = Callable[[Scenario], None]


def _config(**values: str) -> Break:
    def change(scenario: Scenario) -> None:
        scenario.answers["proxy-2"][make_pgbouncer_config_fact(scenario.context).key] = {**CONFIG, **values}

    return change


def _second_leader(scenario: Scenario) -> None:
    scenario.change("db-2", scenario.ask.node, role="primary")


def _stale(scenario: Scenario) -> None:
    members = scenario.get("db-3", scenario.members_fact)
    roles = [dataclasses.replace(m, role="leader" if m.name == "db-2" else "replica") for m in members]
    scenario.report("db-3", scenario.members_fact, tuple(roles))


def _no_replica(scenario: Scenario) -> None:
    scenario.change("db-1", scenario.ask.postgres, commits_wait=False)


def _other_system(scenario: Scenario) -> None:
    scenario.report("db-3", scenario.ask.views.identifier, (("1",),))


def _older(scenario: Scenario) -> None:
    scenario.report("db-2", scenario.ask.extensions, (("vector", "0.7.4"),))


def _away(scenario: Scenario) -> None:
    status = scenario.get("db-1", scenario.ask.member)
    scenario.change(
        "db-1", scenario.ask.member, partners=dict.fromkeys(status.partners, False), has_quorum=False
    )


def _misrouted(scenario: Scenario) -> None:
    scenario.report("proxy-1", scenario.ask.views.primary, ((True, "192.0.2.2"),))


def _unchecked(scenario: Scenario) -> None:
    servers = scenario.get("proxy-1", scenario.ask.haproxy)
    changed = [
        dataclasses.replace(s, status="no check", check="") if s.name == "db-3" else s for s in servers
    ]
    scenario.report("proxy-1", scenario.ask.haproxy, tuple(changed))


def _session_pool(scenario: Scenario) -> None:
    pool = {"database": "keybuzz", "user": "reports", "pool_mode": "session"}
    scenario.change("proxy-1", scenario.ask.pooler, pools=(pool,))


@pytest.mark.parametrize(
    ("fault", "failed", "words"),
    [
        (_second_leader, "leader", "db-1 and db-2 each claim to be the primary"),
        (_stale, "leader", "db-3 reports db-2 as the primary"),
        (_no_replica, "synchronous", "RPO is not 0"),
        (_other_system, "nodes", "2 different system identifiers"),
        (_older, "extension", "db-2: pgvector in the database is 0.7.4, but the inventory specifies 0.8.1"),
        (lambda w: w.report("db-1", w.ask.extensions, ()), "extension", "vector is not installed"),
        (
            lambda w: w.report("db-2", w.ask.views.available, ()),
            "extension",
            "db-2: pgvector on disk is none",
        ),
        (lambda w: w.silence("db-2", w.ask.views.available), "extension", "db-2: no answer"),
        (lambda w: w.silence("proxy-1", w.ask.views.primary), "haproxy-route", "proxy-1: no answer"),
        (_away, "raft", "Raft has no quorum"),
        (_misrouted, "haproxy-route", "proxy-1: port 5432 routes to db-2, which is read-only"),
        (_unchecked, "haproxy-checks", "server db-3 in backend primary has no health check"),
        (_session_pool, "pgbouncer-mode", "keybuzz/reports is in session mode"),
        (_config(auth_type="md5"), "pgbouncer-scram", "proxy-2: auth_type is md5"),
        (_config(pool_mode="session"), "pgbouncer-mode", "proxy-2: pool_mode is session"),
        (_config(max_client_conn="100 or 6000"), "pgbouncer-pool", "max_client_conn is 100 or 6000"),
        (_config(default_pool_size="20"), "pgbouncer-pool", "default_pool_size is 20, expected 50"),
        (lambda w: w.stop("proxy-1", "haproxy"), "haproxy", "proxy-1: container haproxy is exited"),
        (lambda w: w.stop("proxy-1", "haproxy"), "haproxy-port", "proxy-1: nothing answers there"),
        (lambda w: w.stop("proxy-2", "pgbouncer"), "pgbouncer", "proxy-2: container pgbouncer is exited"),
        (lambda w: w.stop("db-3", "patroni"), "rest", "db-3: nothing answers there"),
        (lambda w: w.change("db-2", w.ask.node, version="3.3.6"), "rest", "Patroni 3.3.6, expected 5.0.0"),
        (lambda w: w.change("db-1", w.ask.node, paused=True), "rest", "Patroni is paused"),
        (lambda w: w.off("proxy-1"), "haproxy", "no answer from proxy-1:22"),
    ],
)
def test_a_fault_fails_its_check(fault: Break, failed: str, words: str) -> None:
    broken = scenario()
    fault(broken)
    result = results(broken)[failed]
    assert result.outcome is CheckOutcome.FAILED
    assert words in "\n".join((result.summary, *result.evidence))


@pytest.mark.parametrize(
    ("version", "summary"),
    [
        ("16rc1 (Debian 16~rc1-1)", "3 nodes, PostgreSQL 16, one system identifier"),
        ("17beta2", "db-2: PostgreSQL 17beta2, expected 16"),
    ],
)
def test_a_prerelease_has_a_major_version(version, summary):
    cluster = scenario()
    cluster.change("db-2", cluster.ask.postgres, version=version)
    assert results(cluster)["nodes"].summary == summary


def test_replica_that_is_down_does_not_fail_the_primary_check() -> None:
    broken = scenario()
    broken.stop("db-3", "patroni")
    found = results(broken)
    assert found["leader"].outcome is CheckOutcome.PASSED
    assert found["nodes"].outcome is CheckOutcome.FAILED


def test_checks_that_need_a_primary_are_skipped_without_one() -> None:
    broken = scenario()
    for name in broken.context.db_names:
        broken.change(name, broken.ask.node, role="replica")
    found = results(broken)
    assert found["leader"].summary == "there is no primary"
    assert found["haproxy-route"].outcome is CheckOutcome.SKIPPED
    assert found["haproxy-route"].summary == "requires: primary elected and active"


@pytest.mark.parametrize(
    ("values", "words"),
    [({"mode": 0o644}, "mode is 0644, expected 0600"), ({"values": {}}, "RAFT_PASS")],
)
def test_a_credentials_file_must_be_complete_and_private(values: dict[str, Any], words: str) -> None:
    result = results(file=found(**values))["credentials"]
    assert result.outcome is CheckOutcome.FAILED
    assert words in result.summary


def test_readable_private_key_fails_the_credentials_check() -> None:
    broken = scenario()
    exposed = {Path("credentials/pki/ca.key"): 0o640}
    pki = dataclasses.replace(broken.context.pki, exposed=exposed)
    broken.context = dataclasses.replace(broken.context, pki=pki)
    result = results(broken)["credentials"]
    assert result.outcome is CheckOutcome.FAILED
    assert "credentials/pki/ca.key: has mode 0640, expected 0600" in result.summary


@pytest.mark.parametrize("method", ["md5", "password", "trust"])
def test_a_weak_rule_is_named(method: str) -> None:
    broken = scenario()
    rules = SqlQueries(broken.context).rules
    broken.report("db-2", rules, (("host", "all", "kb_app", "192.0.2.11", method, ""),))
    verdict = check_scram_only(subject(broken))
    lines = (verdict.summary, *verdict.evidence)
    assert f"db-2: pg_hba.conf allows {method} authentication for kb_app from 192.0.2.11" in lines
    assert "db-1: pg_hba_file_rules: 1 scram-sha-256" in lines


def test_a_role_with_another_password_is_named() -> None:
    broken = scenario()
    broken.role("kb_app", verifier="md5" + "0" * 32)
    verdict = check_scram_only(subject(broken))
    assert "role kb_app has no SCRAM password" in (verdict.summary, *verdict.evidence)


@pytest.mark.parametrize(("superuser_access", "attempts"), [("true", 8), ("false", 6)])
def test_wrong_password_is_tried_only_where_the_role_may_log_in(monkeypatch, superuser_access, attempts):
    def refuse(host, login, **options):
        is_unknown = superuser_access == "false" and (login.user, login.port) == ("kb_admin", 6432)
        raise psycopg.OperationalError("no such user" if is_unknown else "SASL authentication failed")

    monkeypatch.setattr(sql, "connect", refuse)
    cluster = Scenario(f"{INVENTORY}pgbouncer: {{superuser_access: {superuser_access}}}\n")
    connected = dataclasses.replace(subject(cluster), hosts=dict.fromkeys(cluster.context.proxy_names))
    verdict = check_wrong_password_refused(connected)
    assert verdict.outcome is CheckOutcome.PASSED
    assert verdict.summary == f"refused in {attempts} of {attempts} attempts"


# --- running the checks ---------------------------------------------------------------------------------


def _check(
    examine: Callable[[Any], CheckVerdict], ident: str = "one", needs: tuple[str, ...] = ()
) -> AcceptanceCheck:
    return AcceptanceCheck(ident, f"title of {ident}", "group", examine, needs)


def _raising(error: Exception) -> Callable[[Any], CheckVerdict]:
    def examine(_: Any) -> CheckVerdict:
        raise error

    return examine


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (NotKnown("Docker is not responding"), "Docker is not responding"),
        (AttemptFailed("not there after 5 s"), "not there after 5 s"),
        (HostError("db-1", "connection lost"), "db-1: connection lost"),
        (psycopg.OperationalError("connection failed: FATAL:  no more"), "no more"),
        (ConnectionRefusedError("nothing answers"), "nothing answers"),
        (KeyError("State"), "unexpected response: KeyError: 'State'"),
    ],
)
def test_error_fails_only_its_own_check(error: Exception, words: str) -> None:
    passing = _check(lambda _: verdict_from_problems([], "fine", ["line"]), "two")
    first, second = run_checks(subject(), [_check(_raising(error)), passing])
    assert (first.outcome, first.summary) == (CheckOutcome.FAILED, words)
    assert second.outcome is CheckOutcome.PASSED


def test_a_check_that_needs_a_failed_or_skipped_one_is_skipped() -> None:
    never = _check(_raising(AssertionError("was made")), "two", ("one",))
    third = _check(_raising(AssertionError("was made")), "three", ("two",))
    found = run_checks(subject(), [_check(_raising(AttemptFailed("no"))), never, third])
    assert [r.outcome for r in found] == [CheckOutcome.FAILED, CheckOutcome.SKIPPED, CheckOutcome.SKIPPED]
    assert found[2].summary == "requires: title of two"


def test_secrets_in_check_results_are_masked() -> None:
    whole = subject()
    password = whole.context.credentials.app_password.reveal()
    leaking = _check(lambda _: verdict_from_problems([f"password={password}"], "", [f"as '{password}'"]))
    (result,) = run_checks(whole, [leaking])
    assert password not in result.summary + "".join(result.evidence)
    assert "***" in result.summary


def test_previous_password_is_masked_during_an_unfinished_rotation() -> None:
    former = generate("kb_admin", "kb_app")
    whole = subject()
    whole = dataclasses.replace(whole, context=whole.context.with_previous_credentials(former))
    password = former.superuser_password.reveal()
    (result,) = run_checks(whole, [_check(lambda _: verdict_from_problems([f"password={password}"], "", []))])
    assert result.summary == "password=***"


def test_single_problem_is_the_summary_and_several_are_counted() -> None:
    one = verdict_from_problems(["a is wrong"], "fine", ["line"])
    assert (one.summary, one.evidence) == ("a is wrong", ("line",))
    two = verdict_from_problems(["a is wrong", "b is wrong"], "fine", ["line"])
    assert (two.summary, two.evidence) == (
        "a is wrong, and 1 more",
        ("a is wrong", "b is wrong", "line"),
    )


def test_validation_finishes_and_fails_with_all_hosts_unreachable() -> None:
    context = scenario().context
    lost = {h.name: Unreachable(h.name, "no answer") for h in context.inventory.hosts}
    said: list[str] = []
    found_ = validate(context, found(), {}, lost, said.append)
    assert found_.exit_code is Exit.FAILED
    outcomes = {result.id: result.outcome for result in found_.results}
    assert [ident for ident, outcome in outcomes.items() if outcome is CheckOutcome.PASSED] == ["credentials"]
    assert outcomes["write-pooled"] is CheckOutcome.SKIPPED
    assert said[0] == "querying the hosts"
    assert len(said) == 1 + len(ALL_CHECKS)


def test_skipped_check_does_not_count_as_passed() -> None:
    whole = pretended()
    assert whole.all_passed
    assert whole.exit_code is Exit.OK
    skipped = dataclasses.replace(whole.results[0], outcome=CheckOutcome.SKIPPED)
    rest = dataclasses.replace(whole, results=(skipped, *whole.results[1:]))
    assert not rest.all_passed
    assert rest.exit_code is Exit.FAILED


def test_a_check_that_does_not_apply_is_skipped_without_failing_whatever_its_summary() -> None:
    reworded = dataclasses.replace(NO_REPLICA, summary="other words")
    (result,) = run_checks(subject(), [_check(lambda _: reworded)])
    assert result.to_json()["outcome"] == "skipped"
    assert dataclasses.replace(pretended(), results=(result,)).exit_code is Exit.OK
