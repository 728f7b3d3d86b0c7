"""The Prometheus text format, and the metrics derived from a diagnosis."""

import dataclasses
import re
from datetime import UTC, datetime, timedelta

from tests.fakes.health_scenario import Scenario
from tests.unit.health.test_health_findings import DAY, NOW, shows, waiting

from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.capabilities.monitoring.metrics import Metric, metrics_from_diagnosis, render_metrics
from kbpg.drills.measurements import DrillMeasurement
from kbpg.health.diagnose import run_checks
from kbpg.inventory.monitoring import Monitoring

SAMPLE = re.compile(r'(\w+)(?:\{((?:\w+="(?:[^"\\\n]|\\[\\"n])*",?)*)\})? (\S+)')


def same(value: str) -> str:
    return value


def samples(page: str) -> dict[tuple[str, str], float]:
    """Return a page's samples by name and labels. Every line must be a sample or a comment."""
    found = dict[tuple[str, str], float]()
    for line in page.splitlines():
        if line.startswith("# "):
            continue
        match = SAMPLE.fullmatch(line)
        assert match, line
        assert (match[1], match[2] or "") not in found, line
        found[match[1], match[2] or ""] = float(match[3])
    return found


def page(scenario: Scenario) -> dict[tuple[str, str], float]:
    snapshot = scenario.snapshot()
    return samples(
        render_metrics(metrics_from_diagnosis(run_checks(snapshot), snapshot, {}, finished=1.5), same)
    )


def test_labels_are_escaped_and_duplicate_samples_are_merged() -> None:
    labels = {"x": 'a "b" \\ c\nd'}
    metrics = [
        Metric("m", "About it.", ((labels, 1), (labels, 2), ({}, 1797636138.25))),
        Metric("none", "", ()),
    ]
    assert render_metrics(metrics, same) == (
        '# HELP m About it.\n# TYPE m gauge\nm{x="a \\"b\\" \\\\ c\\nd"} 2\nm 1797636138.25\n'
    )


def test_secrets_are_masked() -> None:
    assert "secret" not in render_metrics(
        [Metric("m", "", (({"x": "a secret"}, 1),))], lambda t: t.replace("secret", "***")
    )


def test_metrics_of_a_healthy_cluster() -> None:
    scenario = Scenario()
    drilled = DrillMeasurement("leader-power-cut", 21.5, 0, "2026-12-01T00:00:00Z", 1)
    snapshot = scenario.snapshot()
    snapshot.inventory = snapshot.inventory.model_copy(update={"monitoring": Monitoring(check_every=120)})
    metrics = metrics_from_diagnosis(
        run_checks(snapshot), snapshot, {"leader-power-cut": drilled}, finished=1797636138.0
    )
    found = samples(render_metrics(metrics, same))
    assert found["kbpg_check_finished_seconds", ""] == 1797636138
    assert found["kbpg_check_every_seconds", ""] == 120
    assert found["kbpg_recovery_measured_seconds", 'fault="leader-power-cut"'] == 21.5
    usual, worst = (
        found["kbpg_recovery_predicted_seconds", f'fault="leader-power-cut",case="{case}"']
        for case in ("usual", "worst")
    )
    assert 0 < usual < worst
    now = datetime.now(UTC).timestamp()
    assert 0 < now - found["kbpg_backup_newest_seconds", ""] < 2 * 86400


def test_the_newest_backup_is_that_of_the_repository_that_is_behind() -> None:
    scenario, fact = Scenario(), BackupStateFact("/opt/keybuzz")
    seen = scenario.get("db-1", fact)
    (good,) = seen.own_stanza.backups
    older, oldest = (
        dataclasses.replace(good, repository=2, ended=good.ended - timedelta(days=n)) for n in (3, 4)
    )
    stanza = dataclasses.replace(seen.own_stanza, backups=(oldest, older, good))
    scenario.report("db-1", fact, dataclasses.replace(seen, stanzas=(stanza,)))
    assert abs(page(scenario)["kbpg_backup_newest_seconds", ""] - older.ended.timestamp()) < 1


def test_certificate_expiry_is_exported() -> None:
    scenario = Scenario()
    shows(scenario, "db-1", NOW + 10 * DAY)
    assert page(scenario)["kbpg_certificate_expires_seconds", 'name="db-1"'] == (NOW + 10 * DAY).timestamp()


def test_finding_labels_stay_stable_while_details_change() -> None:
    """An alert fires only after its labels have been stable for some time."""
    scenario = Scenario()
    waiting(scenario)
    first, before = page(scenario), scenario.diagnose().findings
    pooler = scenario.get("proxy-1", scenario.ask.pooler)
    pools = tuple({**row, "cl_waiting": 8, "maxwait": 33} for row in pooler.pools)
    scenario.change("proxy-1", scenario.ask.pooler, pools=pools)
    assert scenario.diagnose().findings != before
    assert page(scenario) == first
