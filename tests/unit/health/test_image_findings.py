"""Findings about the images' age, stand-ins, and PgBouncer's package."""

import time
from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.fakes.health_scenario import INVENTORY, Scenario
from tests.fakes.shell_answers import answers_of

from kbpg.cluster.records.applied import APPLIED_STATE, AppliedRecord
from kbpg.cluster.records.image_updates import ImageUpdates, UpdateCheck
from kbpg.engine.facts import NotKnown
from kbpg.health.checks.image_builds import DAY, FIXED_PGBOUNCER_RELEASED
from kbpg.health.finding import Severity
from kbpg.health.queries import BuildTimeFact, PgbouncerPackageFact
from kbpg.inventory.model import Inventory
from kbpg.services.docker import ImagesFact
from kbpg.services.templates import templates_directory
from kbpg.steps.images import PGBOUNCER_IMAGE, pgbouncer_image

BUILT = BuildTimeFact(PGBOUNCER_IMAGE)
BEFORE_THE_FIX = FIXED_PGBOUNCER_RELEASED.timestamp() - DAY
AFTER_THE_FIX = FIXED_PGBOUNCER_RELEASED.timestamp() + DAY


def days_ago(days):
    return time.time() - days * DAY


def record_check(scenario, at, inputs=None):
    """Only one host has the record, and it is from another `build.revision`."""
    check = UpdateCheck(inputs=inputs or pgbouncer_image(scenario.context).inputs, at=at)
    updates = ImageUpdates(build_revision="other", checks={PGBOUNCER_IMAGE: check})
    text = AppliedRecord(cluster=scenario.context.inventory.cluster.name, images=updates).to_text()
    scenario.report("db-2", APPLIED_STATE.fact(scenario.context), Mock(text=text, digest="1"))


def findings(scenario, name):
    diagnosis = scenario.diagnose()
    assert not diagnosis.findings_with_ids("check-failed")
    return diagnosis.findings_with_ids(name)


def test_an_old_image_is_a_notice_with_the_command_and_the_maintenance_window():
    scenario = Scenario()
    scenario.report("proxy-1", BUILT, days_ago(400))
    (finding,) = findings(scenario, "image-old")
    assert finding.seen == f"not built or checked for updates for 400 days: {PGBOUNCER_IMAGE}"
    assert finding.remedy == "kbpg images update"
    assert "docs/maintenance.md" in finding.why
    assert scenario.diagnose().healthy


@pytest.mark.parametrize(
    ("built", "checked", "is_old"),
    [
        (44.9, None, False),
        (45.1, None, True),
        (100, 44, False),
        (100, 46, True),
        (1, 100, False),
        (100, -0.5, False),
        (100, -300, True),
        (-300, None, False),
        (100, float("inf"), True),
        (100, float("nan"), True),
    ],
)
def test_the_age_counts_from_the_later_of_the_build_and_the_check(built, checked, is_old):
    scenario = Scenario()
    scenario.report("proxy-1", BUILT, days_ago(built))
    if checked is not None:
        record_check(scenario, days_ago(checked))
    assert bool(findings(scenario, "image-old")) == is_old


def test_the_check_of_another_build_does_not_count():
    scenario = Scenario()
    scenario.report("proxy-1", BUILT, days_ago(100))
    record_check(scenario, days_ago(1), inputs="before a rollback")
    assert findings(scenario, "image-old")


def test_an_unreadable_history_is_unknown():
    scenario = Scenario()
    scenario.silence("proxy-1", BUILT)
    assert not findings(scenario, "image-old")
    assert scenario.diagnose().unknown


def build_time(directory, *history):
    (directory / "history").write_text("\n".join(history))
    (directory / "docker").write_text(f"#!/bin/sh\ncat {directory}/history\n")
    (directory / "docker").chmod(0o755)
    return BUILT.parse(answers_of([BUILT], programs=directory)[BUILT.key])


@pytest.mark.external
def test_the_build_time_is_that_of_the_cached_upgrade(tmp_path):
    upgrade = (templates_directory() / "docker/upgrade.Dockerfile.j2").read_text().replace("\n", " ")
    rebuilt = "1970-02-01T00:00:00Z /bin/sh -c #(nop)  LABEL kbpg.inputs=1"
    label = "1970-01-01T02:00:10+02:00 /bin/sh -c #(nop)  LABEL kbpg.revision="
    base = "1970-01-01T00:00:01Z /bin/sh -c apt-get upgrade"
    assert build_time(tmp_path, rebuilt, f"1970-01-01T00:00:20Z {upgrade}", label, base) == 20
    assert build_time(tmp_path, rebuilt, label) == 10
    with pytest.raises(NotKnown):
        build_time(tmp_path, base)


@pytest.mark.parametrize("is_lab", [False, True])
def test_a_stand_in_is_reported_outside_a_lab(monkeypatch, is_lab):
    scenario = Scenario()
    monkeypatch.setattr(Inventory, "is_lab", is_lab)
    fact = ImagesFact((PGBOUNCER_IMAGE,))
    image = scenario.get("proxy-1", fact)[PGBOUNCER_IMAGE]
    scenario.report("proxy-1", fact, {PGBOUNCER_IMAGE: replace(image, is_stand_in=True)})
    remedies = [each.remedy for each in findings(scenario, "image-stand-in")]
    assert remedies == ([] if is_lab else ["kbpg images update"])


@pytest.mark.parametrize(
    ("version", "built", "severity"),
    [
        ("1.26.2-1.pgdg13+1", BEFORE_THE_FIX, None),
        ("1.27.0-1", AFTER_THE_FIX, None),
        ("1.26.1-1.pgdg13+1", BEFORE_THE_FIX, Severity.WARNING),
        ("1.26.1-1", AFTER_THE_FIX, Severity.NOTICE),
        ("1.26.0-1.pgdg13+1", AFTER_THE_FIX, Severity.WARNING),
        ("1.24.1-1+deb13u3", BEFORE_THE_FIX, Severity.WARNING),
        ("1.24.1-1+deb13u3", AFTER_THE_FIX, Severity.NOTICE),
        ("1.24.1-1+deb13u2", AFTER_THE_FIX, Severity.WARNING),
        ("1.24.1-1.pgdg13+5", AFTER_THE_FIX, Severity.WARNING),
        ("\x1b[H", AFTER_THE_FIX, Severity.WARNING),
    ],
)
def test_a_vulnerable_pgbouncer_is_a_warning_unless_the_build_found_no_fix(version, built, severity):
    scenario = Scenario()
    scenario.report("proxy-1", BUILT, built)
    scenario.report("proxy-2", PgbouncerPackageFact(), version)
    found = [(each.host, each.severity) for each in findings(scenario, "pgbouncer-vulnerable")]
    assert found == ([("proxy-2", severity)] if severity else [])


@pytest.mark.parametrize("superuser_access", [True, False])
def test_an_update_that_finds_no_fix_leaves_a_notice_with_the_mitigation(superuser_access):
    scenario = Scenario(f"{INVENTORY}pgbouncer: {{superuser_access: {superuser_access}}}\n")
    scenario.report("proxy-1", BUILT, BEFORE_THE_FIX)
    scenario.report("proxy-1", PgbouncerPackageFact(), "1.26.1-1")
    assert [each.remedy for each in findings(scenario, "pgbouncer-vulnerable")] == ["kbpg images update"]

    record_check(scenario, AFTER_THE_FIX)
    (finding,) = findings(scenario, "pgbouncer-vulnerable")
    assert "on 2026-12-18, no source that the build reached offered 1.26.2" in finding.seen
    assert ("superuser_access: false" in finding.remedy) == superuser_access
    assert scenario.diagnose().healthy


def test_a_demo_on_cached_images_stays_healthy(monkeypatch):
    scenario = Scenario()
    monkeypatch.setattr(Inventory, "is_lab", True)
    scenario.report("proxy-1", BUILT, BEFORE_THE_FIX)
    scenario.report("proxy-1", PgbouncerPackageFact(), "1.26.1-1")
    assert [each.severity for each in findings(scenario, "pgbouncer-vulnerable")] == [Severity.NOTICE]


def test_an_image_without_a_package_record_is_from_an_earlier_release():
    scenario = Scenario()
    scenario.report("proxy-1", PgbouncerPackageFact(), "")
    assert [each.remedy for each in findings(scenario, "pgbouncer-vulnerable")] == ["kbpg apply-all"]


@pytest.mark.parametrize(("superuser_access", "user"), [(True, "kb_admin"), (False, "pgbouncer_auth")])
def test_the_mitigation_leaves_kbpg_a_login_without_the_applications_password(
    monkeypatch, superuser_access, user
):
    context = Scenario(f"{INVENTORY}pgbouncer: {{superuser_access: {superuser_access}}}\n").context
    monkeypatch.setattr("kbpg.engine.context.is_verifier", lambda _: True)
    login = context.pooled_login()
    assert (login.user, login.database) == (user, "postgres")
