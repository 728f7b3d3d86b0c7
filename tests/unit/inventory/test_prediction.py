"""Predicted recovery times, compared with measurements, and predicted data loss."""

from pathlib import Path

import pytest

from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.inventory.prediction import (
    PRIMARY_FAULTS,
    Fault,
    predict_data_loss,
    predict_recovery_time,
    predict_recovery_times,
)

HOSTS = """\
db:
  - {name: a, address: 192.0.2.1}
  - {name: b, address: 192.0.2.2}
  - {name: c, address: 192.0.2.3}
proxies:
  - {name: p, address: 192.0.2.11}
"""
SLOW = "timers: {ttl: 30, loop_wait: 10, retry_timeout: 10, primary_start_timeout: 0}\n"


def inventory(directory: Path, more: str = "", cluster: str = "name: test") -> Inventory:
    path = directory / "inventory.yaml"
    path.write_text(f"cluster: {{{cluster}}}\n{more}{HOSTS}")
    return load(path)


# Longest gap between two acknowledged writes, one client through PgBouncer and HAProxy
QUICK = {
    Fault.CRASH: (2.2,),
    Fault.POWER: (21.0, 23.0),
    Fault.NETWORK: (22.0,),
    Fault.SWITCHOVER: (2.2, 3.4, 6.2),
}
DEFAULTS = {Fault.CRASH: (7.6,), Fault.POWER: (29.0,), Fault.NETWORK: (27.8,), Fault.SWITCHOVER: (16.1,)}


@pytest.mark.parametrize(("timers", "measured"), [("", QUICK), (SLOW, DEFAULTS)], ids=["20/2/5", "30/10/10"])
def test_measurements_lie_within_the_prediction(
    tmp_path: Path, timers: str, measured: dict[Fault, tuple[float, ...]]
) -> None:
    found = {recovery.fault: recovery for recovery in predict_recovery_times(inventory(tmp_path, timers))}
    assert set(found) == set(PRIMARY_FAULTS)
    for fault, gaps in measured.items():
        for gap in gaps:
            assert found[fault].best_case_seconds <= gap <= found[fault].worst_case_seconds, (
                fault,
                gap,
                found[fault].formula,
            )


def test_a_power_loss_costs_the_ttl_plus_election_promotion_and_routing(tmp_path: Path) -> None:
    power = predict_recovery_time(inventory(tmp_path, "build: {patch_patroni: true}\n"), Fault.POWER)
    # ttl 20, loop_wait 2; election 1.3 to 1.7; promotion 0.2 to 1; HAProxy 500 ms + 250 ms, PgBouncer 0.6 s
    assert power.best_case_seconds == pytest.approx(18 + 1.3 + 0.2 + 0.25)
    assert power.worst_case_seconds == pytest.approx(20 + 1.7 + 1 + 0.5 + 0.25 + 0.6)
    assert power.best_case_seconds < power.typical_seconds < power.worst_case_seconds
    assert power.summary == f"{power.typical_seconds:.1f} s (19–25)"
    assert power.formula.startswith("leader lock expiry 18–20 s + ")


def test_instant_replaces_a_dead_primary_in_twelve_seconds(tmp_path: Path) -> None:
    instant = inventory(tmp_path, "failover: instant\n")
    assert predict_recovery_time(instant, Fault.POWER).typical_seconds <= 12.5
    assert predict_recovery_time(instant, Fault.NETWORK).typical_seconds <= 12.5


def test_the_shipped_inventory_has_the_default_timers(tmp_path: Path) -> None:
    """Those are the ones that the lab tests with starved CPUs."""
    shipped = load(Path(__file__).parents[3] / "inventory.yaml")
    assert shipped.timers == inventory(tmp_path).timers


def test_a_lost_replica_stalls_commits_only_with_a_named_synchronous_standby(tmp_path: Path) -> None:
    old = inventory(tmp_path, "versions: {patroni: '3.3.11'}\n")
    assert predict_recovery_time(old, Fault.REPLICA).worst_case_seconds == 20 + 2
    assert predict_recovery_time(inventory(tmp_path), Fault.REPLICA).worst_case_seconds < 2
    off = inventory(tmp_path, "versions: {patroni: '3.3.11'}\n", "name: test, synchronous: 'off'")
    assert predict_recovery_time(off, Fault.REPLICA).worst_case_seconds < 2


def test_slower_health_checks_are_counted(tmp_path: Path) -> None:
    slow = "haproxy: {check_interval: 3000, check_fast_interval: 1000, check_rise: 3}\n"
    quick = predict_recovery_times(inventory(tmp_path))
    late = predict_recovery_times(inventory(tmp_path, slow))
    for a, b in zip(quick, late, strict=True):
        assert b.worst_case_seconds - a.worst_case_seconds == pytest.approx(3.0 + 2 * 1.0 - 0.75)


def test_a_crashed_primary_may_be_restarted_before_a_failover(tmp_path: Path) -> None:
    patient = inventory(tmp_path, "timers: {primary_start_timeout: 300}\n")
    crash = next(r for r in predict_recovery_times(patient) if r.fault is Fault.CRASH)
    assert crash.worst_case_seconds > 300
    assert crash.best_case_seconds < 1


@pytest.mark.parametrize(
    ("mode", "replicas", "lost", "words"),
    [
        ("quorum", None, 0, "no acknowledged commits"),
        ("quorum", 2, 0, "no acknowledged commits"),
        ("quorum", 0, None, "currently has no synchronous standby"),
        ("strict", None, 0, "writes stop"),
        ("strict", 0, None, "currently has no synchronous standby"),
        ("off", 0, None, "up to 1048576 bytes of WAL plus 20 s of writes"),
    ],
)
def test_predicted_data_loss_of_a_failover(
    tmp_path: Path, mode: str, replicas: int | None, lost: int | None, words: str
) -> None:
    loss = predict_data_loss(inventory(tmp_path, cluster=f"name: test, synchronous: '{mode}'"), replicas)
    assert loss.bytes == lost
    assert words in loss.text


def test_json_has_null_for_an_unmeasured_time(tmp_path: Path) -> None:
    first = predict_recovery_times(inventory(tmp_path))[0]
    assert first.to_json()["measured_seconds"] is None
    assert first.to_json(2.2)["measured_seconds"] == 2.2
