"""An incident is one finding, which names its cause. The lab tests run the remedies."""

import shlex

import pytest
from tests.fakes.health_scenario import GB, Scenario

from kbpg.cluster.assessment.write_promise import WriteObstaclesFact
from kbpg.health.finding import Severity
from kbpg.health.incident_queries import (
    DiskContentsFact,
    DiskEntry,
    NotifyBacklog,
    OldTable,
    UsedSequence,
)
from kbpg.health.queries import DiskUsage
from kbpg.services.haproxy import DirectUsageFact
from kbpg.services.patroni import ProbeReport
from kbpg.services.prepared_transactions import Prepared
from kbpg.services.sessions import Backend

DATA = "/opt/keybuzz/postgres/data"


@pytest.fixture
def scenario():
    return Scenario()


def only(scenario, expected):
    found = [each for each in scenario.diagnose().findings if each.severity > Severity.NOTICE]
    assert [each.id for each in found] == [expected]
    assert found[0].repair is None, "only the operator may do this"
    return found[0]


def session(pid, application="shop", state="active", **more):
    return Backend(pid, "kb_app", "keybuzz", application, state, "2026-01-01 00:00:00+00", **more)


def test_a_hung_postmaster_explains_every_failing_route(scenario):
    scenario.change("db-1", scenario.ask.node, progress=ProbeReport("postmaster", 9, no_failover="it is off"))
    scenario.mute("db-1")
    for view in (scenario.ask.views.primary, scenario.ask.views.pooled):
        scenario.silence("proxy-1", view)
    assert only(scenario, "primary-stalled").remedy == "kbpg failover fence --yes"
    assert scenario.snapshot().health.verdict == "down"


def test_no_failover_is_suggested_if_all_disks_hang(scenario):
    for name in scenario.context.db_names:
        scenario.change(name, scenario.ask.node, progress=ProbeReport("disk", 30))
    first = scenario.diagnose().findings[0]
    assert (first.id, "dmesg" in first.remedy) == ("primary-stalled", True)


def test_a_past_fencing_is_only_a_notice(scenario):
    scenario.change("db-2", scenario.ask.node, progress=ProbeReport(fencings=1))
    found = scenario.diagnose()
    assert found.healthy
    assert found.findings_with_ids("primary-fenced")


@pytest.mark.parametrize(("head", "remedy"), [(7, "where pid = 7 and"), (0, "rollback prepared 'a''b'")])
def test_a_new_lock_queue_explains_a_pool_that_does_not_respond(scenario, head, remedy):
    views = scenario.ask.views
    readers = [session(pid, blocked_by=(8,)) for pid in range(100, 150)]
    scenario.report("db-1", views.sessions, [*readers, session(8, blocked_by=(head,)), session(7)])
    scenario.report(
        "db-1", views.prepared, [Prepared("other", "keybuzz", 9, False), Prepared("a'b", "keybuzz", 1, True)]
    )
    assert scenario.diagnose().healthy, "a short wait is normal"
    scenario.silence("proxy-1", views.pooled)
    found = only(scenario, "lock-queue")
    assert "blocks 51 sessions" in found.seen
    assert remedy in found.remedy


def test_a_leaking_applications_name_stays_text(scenario):
    leaked = [session(pid, "x'; $(reboot)", "idle") for pid in range(1000, 1120)]
    scenario.report("db-1", scenario.ask.views.sessions, [session(5), *leaked])
    scenario.report("proxy-1", DirectUsageFact(8404), {"limit": 125, "primary": 121, "replicas": 0})
    remedy = only(scenario, "direct-connections-full").remedy
    assert shlex.split(remedy)[5].endswith("application_name = 'x''; $(reboot)' and state = 'idle'")
    assert " -c '" in remedy


@pytest.mark.parametrize(
    ("view", "rows", "cause"),
    [
        ("sessions", [session(6, xmin_age=300_010), session(7, xid_age=300_000)], "pid 7 "),
        ("sessions", [session(7, xid_age=50)], "vacuum has not frozen it"),
        ("prepared", [Prepared("g", "keybuzz", 300_000, False)], "prepared transaction 'g'"),
        ("horizons", [("old", False, 300_000, 0)], "replication slot old"),
        ("horizons", [("catalogs_only", True, 0, 300_000)], "vacuum has not frozen it"),
        ("horizons", [("db_2", False, 300_000, 0)], "hot_standby_feedback of db-2"),
    ],
)
def test_what_holds_the_horizon(scenario, view, rows, cause):
    table = OldTable("keybuzz", "public.t", False, None, "autovacuum_freeze_max_age", 300_000, 100_000)
    scenario.report("db-1", scenario.ask.views.old_tables[1], [table])
    scenario.report("db-1", getattr(scenario.ask.views, view), rows)
    found = only(scenario, "freeze-overdue")
    assert cause in found.seen
    assert "vacuum (freeze) public.t" in found.remedy


def test_an_invalid_database_of_the_inventory_explains_the_failed_logins(scenario):
    error = 'FATAL:  cannot connect to invalid database "keybuzz"'
    for host, facts in scenario.named.items():
        for fact in facts.values():
            if getattr(getattr(fact, "login", None), "database", "") in ("keybuzz", "keybuzz_ro"):
                scenario.silence(host, fact, error)
    scenario.report("db-1", WriteObstaclesFact.for_cluster(scenario.context), {"keybuzz": "invalid"})
    scenario.report("db-1", scenario.ask.views.invalid_databases, [("keybuzz",)])
    found = only(scenario, "database-missing")
    assert "database keybuzz is invalid" in found.seen
    assert "cluster: an application cannot write" in found.explains


@pytest.mark.parametrize(("used", "severity"), [(0.8, Severity.WARNING), (0.96, Severity.CRITICAL)])
def test_a_sequence_near_its_limit(scenario, used, severity):
    scenario.report(
        "db-1",
        scenario.ask.views.sequences[1],
        [UsedSequence("keybuzz", "s", [["t", "id", "app"]], 9, 10, used)],
    )
    assert only(scenario, "sequence-limit").severity is severity


@pytest.mark.parametrize(
    ("name", "is_file", "remedy"),
    [
        ("dump.sql", True, f"rm -- {DATA}/dump.sql"),
        ("pgdata.before-1", False, "restore discard"),
        ("pgdata/pg_wal", False, f"rm -- {DATA}/.reserve"),
        ("pgdata.diverged-1", False, f"rm -- {DATA}/.reserve"),
    ],
)
def test_a_full_data_volume(scenario, name, is_file, remedy):
    scenario.change("db-1", scenario.ask.node, progress=ProbeReport("full", 2))
    scenario.report(
        "db-1", scenario.ask.usage_on_db, [DiskUsage("/opt/keybuzz", GB, GB), DiskUsage(DATA, 99 * GB, 0)]
    )
    entries = [DiskEntry(50 * GB, f"{DATA}/{name}", is_file), DiskEntry(GB, f"{DATA}/.reserve", True)]
    scenario.report("db-1", DiskContentsFact(DATA), entries)
    found = only(scenario, "disk-full")
    assert name in found.evidence[0]
    assert remedy in found.remedy


@pytest.mark.parametrize(
    ("not_reading", "in_transaction", "seen", "remedy"),
    [
        ([7], [8], "pid 7 (kb_app in keybuzz, shop; active) does not read them", "where pid = 7 and"),
        ([], [8, 7], "pid 8 (kb_app in keybuzz, shop; active) probably", "where pid = 8 and"),
        ([99], [], "(12% of the queue)", "kbpg top"),
    ],
)
def test_unread_notifications_name_their_listener(scenario, not_reading, in_transaction, seen, remedy):
    scenario.report("db-1", scenario.ask.views.sessions, [session(7), session(8)])
    backlog = NotifyBacklog(0.125, GB, 600, not_reading, in_transaction)
    scenario.report("db-1", scenario.ask.views.notify_queue, [backlog])
    found = only(scenario, "notify-queue")
    assert found.severity is Severity.WARNING
    assert seen in found.seen
    assert remedy in found.remedy


@pytest.mark.parametrize(("seconds", "expected"), [(5, []), (600, [Severity.CRITICAL])])
def test_a_nearly_full_notification_queue_is_critical_unless_it_is_a_burst(scenario, seconds, expected):
    scenario.report("db-1", scenario.ask.views.notify_queue, [NotifyBacklog(0.9, 7 * GB, seconds, [], [])])
    assert [each.severity for each in scenario.diagnose().findings_with_ids("notify-queue")] == expected
