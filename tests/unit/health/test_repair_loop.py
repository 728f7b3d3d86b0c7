"""The repair loop: one finding at a time, each repair at most once, and a new diagnosis after each."""

from dataclasses import dataclass, field, replace

import pytest

from kbpg.common.errors import HostError, Refused
from kbpg.engine.model import CLUSTER
from kbpg.health.check import HOST_FAULT
from kbpg.health.diagnose import Diagnosis
from kbpg.health.finding import Action, Finding, Repair, Severity
from kbpg.health.repair import FINDING_CLEAR_TIMEOUT, RepairAttempt, RepairLoop, RepairVerdict

pytestmark = pytest.mark.usefixtures("clock")


def finding(id_: str, host: str = "db-2", *, can: bool = True, step: str = "02") -> Finding:
    repair = Repair(Action.APPLY_STEP, host, f"mend {id_}", parameters={"step": step}) if can else None
    return Finding(id_, Severity.CRITICAL, host, id_, "seen", "why", "remedy", repair=repair)


@dataclass
class Scenario:
    """Findings that persist until their repair has run. `stubborn` ones remain, and repairs raise `errors`."""

    findings: list[Finding]
    stubborn: set[str] = field(default_factory=set)
    errors: dict[str, Exception] = field(default_factory=dict)
    declined: set[str] = field(default_factory=set)
    comes: dict[str, list[Finding]] = field(default_factory=dict)
    done: list[str] = field(default_factory=list)
    attempts: list[RepairAttempt] = field(default_factory=list)
    looks: int = 0

    def examine(self) -> Diagnosis:
        self.looks += 1
        return Diagnosis(tuple(self.findings), 1)

    def act(self, repair: Repair) -> str:
        name = repair.will.removeprefix("mend ")
        self.done.append(name)
        if name in self.errors:
            raise self.errors[name]
        if name not in self.stubborn:
            self.findings = [each for each in self.findings if each.id != name] + self.comes.pop(name, [])
        return f"mended {name}"

    def confirm_repair(self, found: Finding, repair: Repair) -> bool:
        return found.id not in self.declined

    def report_attempt(self, attempt: RepairAttempt) -> None:
        self.attempts.append(attempt)

    def run(self) -> list[tuple[str, RepairVerdict]]:
        course = RepairLoop(self.examine, self.act, self)
        diagnosis, attempts = course.run()
        assert attempts == self.attempts
        assert diagnosis.findings == tuple(self.findings)
        return [(attempt.finding.id, attempt.verdict) for attempt in attempts]


def names(*findings: Finding) -> list[Finding]:
    return list(findings)


def test_findings_are_repaired_in_the_order_of_the_diagnosis() -> None:
    scenario = Scenario(names(finding("a"), finding("b", "db-3")))
    assert scenario.run() == [("a", RepairVerdict.FIXED), ("b", RepairVerdict.FIXED)]
    assert scenario.done == ["a", "b"]


def test_finding_without_a_repair_is_left_alone() -> None:
    scenario = Scenario(names(finding("a", can=False)))
    assert scenario.run() == []
    assert scenario.done == []


def test_ineffective_repair_is_reported_and_not_retried(clock) -> None:
    scenario = Scenario(names(finding("a"), finding("b", "db-3")), stubborn={"a"})
    assert scenario.run() == [("a", RepairVerdict.USELESS), ("b", RepairVerdict.FIXED)]
    assert scenario.done == ["a", "b"]
    assert clock.now > FINDING_CLEAR_TIMEOUT


def test_a_slow_diagnosis_does_not_judge_a_repair_by_its_first_second(clock):
    class Slow(Scenario):
        def examine(self):
            current = super().examine()
            clock.now += FINDING_CLEAR_TIMEOUT + 1
            return Diagnosis((finding("a"),), 1) if self.looks == 2 else current

    assert Slow([finding("a")]).run() == [("a", RepairVerdict.FIXED)]


def test_same_repair_runs_only_once_per_host() -> None:
    """A second finding with the same repair shows that the repair does not help."""
    scenario = Scenario(names(finding("a")), comes={"a": [finding("b"), finding("c", step="01")]})
    assert scenario.run() == [("a", RepairVerdict.FIXED), ("c", RepairVerdict.FIXED)]


def test_finding_that_appears_after_a_repair_is_repaired_too() -> None:
    scenario = Scenario(names(finding("a")), comes={"a": [finding("b", "db-3")]})
    assert scenario.run() == [("a", RepairVerdict.FIXED), ("b", RepairVerdict.FIXED)]


def test_a_refusal_and_a_failure_do_not_stop_the_others() -> None:
    errors: dict[str, Exception] = {"a": Refused("no leader"), "b": HostError("db-3", "disk full")}
    scenario = Scenario(names(finding("a"), finding("b", "db-3"), finding("c", "db-1")), errors=errors)
    assert scenario.run() == [
        ("a", RepairVerdict.REFUSED),
        ("b", RepairVerdict.FAILED),
        ("c", RepairVerdict.FIXED),
    ]
    assert [attempt.error for attempt in scenario.attempts[:2]] == list(errors.values())


def test_declined_repair_is_not_run() -> None:
    scenario = Scenario(names(finding("a")), declined={"a"})
    assert scenario.run() == [("a", RepairVerdict.DECLINED)]
    assert scenario.done == []


def test_finding_that_clears_despite_an_error_counts_as_repaired() -> None:
    scenario = Scenario(names(finding("a")))
    real = scenario.act

    def act(repair: Repair) -> str:
        real(repair)
        raise HostError("db-2", "the connection was lost")

    scenario.act = act  # type: ignore[method-assign]
    assert scenario.run() == [("a", RepairVerdict.FIXED)]


@pytest.mark.parametrize(
    ("of", "lost", "verdict"),
    [
        ("db-2", "db-2", RepairVerdict.FAILED),
        ("db-2", "db-3", RepairVerdict.FIXED),
        (CLUSTER, "db-2", RepairVerdict.FAILED),
    ],
)
@pytest.mark.parametrize("fault", HOST_FAULT)
def test_finding_hidden_by_the_loss_of_its_host_does_not_count_as_repaired(
    of: str, lost: str, verdict: RepairVerdict, fault: str
) -> None:
    """The repair failed together with the connection, so its effect is unverified."""
    scenario = Scenario(names(finding("a", of)))

    def act(repair: Repair) -> str:
        scenario.findings = [finding(fault, lost, can=False)]
        raise HostError(lost, "the connection was lost")

    scenario.act = act  # type: ignore[method-assign]
    assert scenario.run() == [("a", verdict)]


def test_successful_repair_counts_even_if_a_host_is_unreachable() -> None:
    away = finding("host-unreachable", can=False)
    assert Scenario(names(finding("a"), away)).run() == [("a", RepairVerdict.FIXED)]


def test_healthy_cluster_is_diagnosed_once() -> None:
    scenario = Scenario([])
    assert scenario.run() == []
    assert scenario.looks == 1


def test_an_attempt_as_json() -> None:
    attempt = RepairAttempt(
        finding("a"), RepairVerdict.REFUSED, error=Refused("no leader", hint="look"), seconds=1.23456
    )
    document = attempt.to_json()
    assert document["verdict"] == "refused"
    assert document["error"] == ["no leader", "hint: look"]
    assert document["seconds"] == 1.235


def test_finding_downgraded_to_a_notice_counts_as_repaired() -> None:
    """The vulnerable pgvector is a warning while parallel index builds are on, and a notice afterwards."""
    scenario = Scenario(
        names(finding("a")), comes={"a": [replace(finding("a", can=False), severity=Severity.NOTICE)]}
    )
    assert scenario.run() == [("a", RepairVerdict.FIXED)]
