"""The repairs that diagnose offers, their risks, and the equivalent manual commands."""

import dataclasses

import pytest
from tests.fakes.health_scenario import INVENTORY, Scenario
from tests.unit.health.test_health_findings import (
    asynchronous,
    broken,
    no_database,
    only,
    paused,
    pending,
    two_leaders,
)

from kbpg.cluster.outage.reader import replication_role_facts
from kbpg.engine.model import Impact
from kbpg.health.check import RESTART_RISK
from kbpg.health.checks.remedies import format_psql_command
from kbpg.health.finding import Action, Finding, Severity
from kbpg.health.follow_up import follow_up_queries
from kbpg.services.docker import LABEL_SPEC

RUNNING_OUT = "FATAL:  could not connect to the primary server: password authentication failed for user"


def one(scenario: Scenario, id_: str) -> Finding:
    """Return the one finding of a check."""
    (found,) = scenario.diagnose().findings_with_ids(id_)
    return found


def risk(finding: Finding) -> str:
    assert finding.repair is not None
    return finding.repair.risk


def test_recreating_a_database_warns_that_it_will_be_empty() -> None:
    scenario = Scenario()
    no_database(scenario)
    finding = only(scenario)
    assert "applications will write to the empty database" in risk(finding)
    assert finding.evidence == ("existing database: postgres",)


def test_resetting_a_password_warns_that_current_clients_are_locked_out() -> None:
    scenario = Scenario()
    scenario.role("kb_app", verifier="SCRAM-SHA-256$4096:c2FsdA==$eA==:eA==")
    assert "can no longer log in" in risk(only(scenario))


def test_repair_by_a_step_lists_the_risks_of_the_whole_step() -> None:
    """Step 02 sets a role's password, but would also replace the outdated container."""
    scenario = Scenario()
    scenario.role("kb_admin", verifier="SCRAM-SHA-256$4096:c2FsdA==$eA==:eA==")
    assert RESTART_RISK not in risk(one(scenario, "role-password"))
    scenario.container("db-3", "patroni")["Config"]["Labels"][LABEL_SPEC] = "0123456789ab"
    assert scenario.snapshot().step_impact(2, "cluster") >= Impact.RESTART
    assert scenario.snapshot().step_impact(2, "db-2") is Impact.NONE
    assert risk(one(scenario, "role-password")).endswith(RESTART_RISK)
    assert risk(one(scenario, "container-old")) == RESTART_RISK


def test_leaving_maintenance_mode_has_a_risk() -> None:
    scenario = Scenario()
    paused(scenario)
    finding = only(scenario)
    assert "Patroni takes control again" in risk(finding)
    assert finding.remedy == "kbpg resume"


def test_maintenance_mode_is_not_ended_while_there_are_two_primaries() -> None:
    scenario = Scenario()
    paused(scenario)
    two_leaders(scenario)
    assert one(scenario, "patroni-paused").repair is None
    assert "rewinds" in one(scenario, "patroni-paused").why
    assert "do not restart or resume" in one(scenario, "two-leaders").evidence[-1]


def test_remedy_for_no_primary_in_maintenance_mode_is_resume() -> None:
    scenario = Scenario()
    paused(scenario)
    for name in scenario.context.db_names:
        scenario.change(name, scenario.ask.node, role="replica", replicas=(), receiving=False)
    finding = one(scenario, "no-leader")
    assert finding.seen.endswith("Patroni is in maintenance mode, so there is no automatic failover")
    assert finding.remedy == "kbpg resume"


def test_no_finding_advises_a_resume_that_needs_consent() -> None:
    scenario = Scenario()
    paused(scenario)
    scenario.off("db-1")
    finding = one(scenario, "patroni-paused")
    assert finding.repair is None
    assert finding.remedy == one(scenario, "no-leader").remedy
    assert "resume" not in finding.remedy


def test_a_resume_is_advised_without_one_replica_if_the_other_follows_the_primary() -> None:
    scenario = Scenario()
    paused(scenario)
    scenario.off("db-3")
    _, sender = replication_role_facts(scenario.context)
    assert sender in follow_up_queries(scenario.context, scenario.snapshot().facts)["db-2"]
    scenario.answers["db-2"][sender.key] = ((str(scenario.context.inventory.host("db-1").address),),)
    assert one(scenario, "patroni-paused").remedy == "kbpg resume"


def test_remedy_for_stopped_postgresql_in_maintenance_mode_is_resume() -> None:
    scenario = Scenario()
    scenario.lost("db-2")
    scenario.change("db-2", scenario.ask.node, state="stopped")
    assert "logs --host db-2" in one(scenario, "postgres-down").remedy
    paused(scenario)
    assert one(scenario, "postgres-down").remedy == "kbpg resume"


def test_restart_is_not_offered_while_the_configuration_has_drifted() -> None:
    scenario = Scenario()
    pending(scenario)
    assert one(scenario, "pending-restart").repair is not None
    for name in scenario.context.db_names:
        scenario.report(name, scenario.ask.config, {**scenario.get(name, scenario.ask.config), "ttl": 60})
    assert one(scenario, "pending-restart").repair is None
    assert one(scenario, "drift").repair is not None


def test_unsafe_alter_system_setting_is_reset() -> None:
    scenario = Scenario()
    scenario.report("db-1", scenario.ask.views.settings, (("fsync", "off", None, False),))
    scenario.report("db-1", scenario.ask.views.overridden, (("fsync", "off", "sighup"),))
    finding = only(scenario)
    assert (finding.id, finding.repair and finding.repair.parameters) == ("unsafe-setting", {"name": "fsync"})
    assert risk(finding) == "none"
    assert finding.remedy.endswith(
        """-d postgres -c "alter system reset fsync" -c "select pg_catalog.pg_reload_conf()"'"""
    )


@pytest.mark.parametrize(
    ("host", "expected"), [("db-1", "causes a switchover"), ("db-2", "this replica is unavailable")]
)
def test_resetting_a_parameter_that_needs_a_restart_mentions_the_restart(host: str, expected: str) -> None:
    scenario = Scenario()
    scenario.report(host, scenario.ask.views.overridden, (("shared_buffers", "6GB", "postmaster"),))
    finding = only(scenario)
    assert risk(finding).startswith(expected)
    assert finding.repair is not None
    assert finding.repair.will.endswith("and restart PostgreSQL there through Patroni")
    assert finding.remedy.endswith(f"docker exec patroni patronictl restart test {host} --force'")


def test_override_of_a_parameter_that_patroni_enforces_is_not_reported() -> None:
    row = ("max_connections", "999", "postmaster")
    scenario = Scenario()
    scenario.report("db-2", scenario.ask.views.overridden, (row,))
    assert scenario.diagnose().healthy


def test_parallel_builds_by_alter_system_are_reset_where_they_are_set() -> None:
    scenario = Scenario()
    scenario.report(
        "db-3", scenario.ask.views.settings, (("max_parallel_maintenance_workers", "2", None, False),)
    )
    scenario.report(
        "db-3", scenario.ask.views.overridden, (("max_parallel_maintenance_workers", "2", "user"),)
    )
    ids = {f.id: f for f in scenario.diagnose().findings if f.severity is Severity.WARNING}
    assert set(ids) == {"pgvector-vulnerable", "setting-overridden"}
    assert {f.repair.action for f in ids.values() if f.repair} == {Action.RESET_PARAMETER}


def test_errors_logged_before_the_last_successful_streaming_are_ignored() -> None:
    scenario = Scenario()
    broken("FATAL:  no route to host")(scenario)
    good = "LOG:  started streaming WAL from primary at 0/5000000 on timeline 1"
    scenario.log("db-2", "patroni", f'{RUNNING_OUT} "replicator"', good, "FATAL:  no route to host")
    assert only(scenario).id == "replica-not-streaming"
    assert only(scenario).remedy == "kbpg diagnose repair --host db-2"
    scenario.log(
        "db-2", "patroni", good, "FATAL:  could not connect to the primary server: Connection refused"
    )
    assert only(scenario).seen.endswith("could not connect to the primary server: Connection refused")
    assert "/dev/tcp/192.0.2.1/5432" in only(scenario).remedy
    scenario.log("db-2", "patroni", good, f'{RUNNING_OUT} "replicator"')
    assert only(scenario).id == "replica-password"


@pytest.mark.parametrize("host", ["db-1", "db-2"])
def test_a_changed_container_is_replaced_by_the_step_which_keeps_its_log(host: str) -> None:
    """For what the step does, see `DRIFTS["restart"]` in tests/unit/resources/test_resource_container.py."""
    scenario = Scenario()
    scenario.report(host, scenario.ask.views.available, (("vector", "0.8.0", False),))
    on_host, step = only(scenario).remedy.split(" && ")
    assert step == f"kbpg step 02 --host {host}"
    assert on_host == f"ssh root@192.0.2.{host[-1]} 'docker update --restart=no patroni'"


def test_creating_a_slot_warns_about_wal_retention() -> None:
    scenario = Scenario()
    broken('FATAL:  replication slot "db_2" does not exist')(scenario)
    assert "retains WAL" in risk(only(scenario))


def test_slot_is_not_created_if_all_slots_are_in_use() -> None:
    scenario = Scenario()
    broken('FATAL:  replication slot "db_2" does not exist')(scenario)
    slots = (("db_3", "physical", True, "reserved", 0), ("other", "physical", False, None, None))
    scenario.report("db-1", scenario.ask.views.slots, slots)
    scenario.report("db-1", scenario.ask.views.settings, (("max_replication_slots", "2", None, False),))
    finding = one(scenario, "replica-slot-missing")
    assert finding.repair is None
    assert finding.evidence[-1] == "all 2 replication slots on db-1 are in use: db_3, other"
    assert "pg_drop_replication_slot('" in finding.remedy.replace("""'"'"'""", "'")


def test_remedy_for_manually_disabled_synchronous_mode_is_step_02() -> None:
    scenario = Scenario()
    asynchronous(scenario)
    scenario.change("db-1", scenario.ask.postgres, commits_wait=False)
    assert one(scenario, "synchronous-missing").remedy == "kbpg status"
    for name in scenario.context.db_names:
        scenario.report(
            name, scenario.ask.config, {**scenario.get(name, scenario.ask.config), "synchronous_mode": False}
        )
    assert one(scenario, "synchronous-missing").remedy == "kbpg step 02"


def test_pending_restart_on_the_primary_warns_of_a_switchover() -> None:
    scenario = Scenario()
    scenario.change("db-1", scenario.ask.node, pending_restart=True)
    assert risk(only(scenario)).startswith("causes a switchover")
    scenario.report(
        "db-1",
        scenario.ask.node,
        dataclasses.replace(scenario.get("db-1", scenario.ask.node), pending_restart=False),
    )
    assert scenario.diagnose().healthy


def test_a_remedy_names_the_port_of_the_socket() -> None:
    snapshot = Scenario(INVENTORY + "ports: {postgresql: 5544}\n").snapshot()
    assert " -p 5544 " in format_psql_command(snapshot, "db-1", "select 1")
