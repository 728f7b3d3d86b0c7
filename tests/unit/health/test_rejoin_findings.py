"""A former primary that is being rewound must be left alone; one that cannot be rewound is still reinitialized."""

from datetime import UTC, datetime

import pytest
from tests.fakes.health_scenario import Scenario

from kbpg.health.finding import Action, Finding, Severity
from kbpg.services.data_directory import data_directory_fact
from kbpg.services.host_probes import DataProbeFact, ProbeResult
from kbpg.services.replica_wal import ControlPositionFact, Position, WalFiles, WalFilesFact

FORKED = "LOG:  new timeline 2 forked off current database system timeline 1 before current recovery point 0/50000A0"
RECOVERY = "INFO: doing crash recovery in a single user mode"
RECOVERY_FAILED = "ERROR: Crash recovery finished with code=1"
NO_CHECKPOINT = "PANIC:  could not locate a valid checkpoint record"
STANDBY = "INFO: starting as a secondary"
REWIND = "INFO: running pg_rewind from db-1"
REWOUND = "INFO: pg_rewind exit code=0"
REWIND_FAILED = ("INFO: pg_rewind exit code=1", "ERROR: Failed to rewind from healthy primary: db-1")
STREAMING = "LOG:  started streaming WAL from primary at 0/5000000 on timeline 2"
INCONSISTENT = (
    "FATAL:  the database system is not yet accepting connections",
    "DETAIL:  Consistent recovery state has not been yet reached.",
)


def former_primary(state: str, *log: str) -> Scenario:
    scenario = Scenario()
    scenario.lost("db-2")
    scenario.change("db-2", scenario.ask.node, state=state)
    if state != "running":
        scenario.mute("db-2")
    scenario.log("db-2", "patroni", *log)
    return scenario


def only_fault(scenario: Scenario) -> Finding:
    (found,) = (each for each in scenario.diagnose().findings if each.severity > Severity.NOTICE)
    return found


@pytest.mark.parametrize(
    ("state", "log", "phase"),
    [
        ("stopped", (RECOVERY, f"{RECOVERY} in progress"), "crash recovery is running"),
        ("stopped", (RECOVERY, STANDBY, FORKED, REWIND), "pg_rewind is running"),
        ("stopping", (FORKED, REWIND, FORKED, f"{REWIND} in progress"), "pg_rewind is running"),
        (
            "stopped",
            (FORKED, REWIND, "INFO: Waiting for checkpoint on db-1 before rewind"),
            "pg_rewind is running",
        ),
        ("stopped", (FORKED, REWIND, *REWIND_FAILED, REWIND), "pg_rewind is running"),
        ("starting", (FORKED, REWIND, REWOUND, STANDBY), "PostgreSQL is starting"),
        ("starting", (FORKED, REWIND, REWOUND, STANDBY, STREAMING, *INCONSISTENT), "PostgreSQL is starting"),
    ],
)
def test_a_rejoining_node_is_waited_for(state: str, log: tuple[str, ...], phase: str) -> None:
    found = only_fault(former_primary(state, *log))
    assert (found.id, found.severity, found.repair) == ("replica-rejoining", Severity.WARNING, None)
    assert found.seen.endswith(phase)
    assert found.remedy.startswith("wait")


@pytest.mark.parametrize(("seconds", "expected"), [(5, "replica-rejoining"), (60, "replica-diverged")])
def test_patroni_gets_time_to_notice_the_divergence(seconds: int, expected: str) -> None:
    scenario = former_primary("running", RECOVERY, STANDBY, FORKED)
    scenario.container("db-2", "patroni")["State"]["StartedAt"] = "2026-01-02T03:04:05Z"
    scenario.taken = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC).timestamp() + seconds
    assert [each.id for each in scenario.diagnose().findings if each.id.startswith("replica-")] == [expected]


def test_pg_control_is_not_corrupt_while_pg_rewind_rewrites_it() -> None:
    scenario = former_primary("stopped", FORKED, REWIND)
    scenario.change(
        "db-2", data_directory_fact(scenario.context.inventory), readable=False, system_identifier=""
    )
    assert only_fault(scenario).id == "replica-rejoining"


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        ((FORKED, REWIND, *REWIND_FAILED), "replica-diverged"),
        ((REWIND, STANDBY, FORKED), "replica-diverged"),
        ((REWIND, REWOUND, STANDBY, FORKED), "replica-diverged"),
        ((REWIND, REWOUND, STANDBY, NO_CHECKPOINT), "replica-no-checkpoint"),
        ((RECOVERY, RECOVERY_FAILED, NO_CHECKPOINT, RECOVERY), "replica-no-checkpoint"),
    ],
)
def test_a_node_that_failed_to_rejoin_is_reinitialized(log: tuple[str, ...], expected: str) -> None:
    scenario = former_primary("stopped", *log)
    for host in ("db-1", "db-3"):
        scenario.change(host, scenario.ask.node, timeline=2, current_lsn=0x6000000)
    files = WalFiles(16 << 20, frozenset(), {"00000002.history": "1\t0/5000000\tpromoted"})
    scenario.answers["db-1"][WalFilesFact(scenario.context.superuser_login()).key] = files
    scenario.answers["db-2"][ControlPositionFact().key] = Position(1, 0x50000A0)
    fault = "the WAL with the last checkpoint, at 0/5000028, is missing or damaged"
    scenario.answers["db-2"][DataProbeFact().key] = ProbeResult("data", "unknown", "", fault)
    found = only_fault(scenario)
    assert (found.id, found.severity) == (expected, Severity.CRITICAL)
    assert found.repair
    assert found.repair.action is Action.REINITIALIZE


def test_errors_from_before_a_successful_rewind_no_longer_apply() -> None:
    ready = "LOG:  database system is ready to accept read-only connections"
    assert only_fault(former_primary("running", FORKED, REWIND, REWOUND, ready)).id == "replica-not-streaming"
