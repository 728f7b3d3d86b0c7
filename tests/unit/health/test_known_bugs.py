"""pgBackRest in the notice about versions with known bugs."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
from tests.fakes import health_scenario
from tests.fakes.health_scenario import INVENTORY, Scenario
from tests.unit.local.test_documents import anchors

from kbpg.capabilities.backup.health.known_bugs import SERVICE_VERSION
from kbpg.common.secret import Secret
from kbpg.credentials.model import BACKUP_KEY
from kbpg.health.finding import Finding, Severity

ENCRYPTED = INVENTORY.replace("encrypt: false", "encrypt: true")
UNENCRYPTED = INVENTORY + "# other tests must not share this scenario, which has a backup key\n"
NO_BACKUPS = re.sub("backup: .*\n", "", UNENCRYPTED)


@pytest.fixture(autouse=True)
def _backup_key(monkeypatch: pytest.MonkeyPatch) -> None:
    credentials = replace(health_scenario.CREDENTIALS, external={BACKUP_KEY: Secret("the-backup-key")})
    monkeypatch.setattr(health_scenario, "CREDENTIALS", credentials)


def running(version: str | None, inventory: str = ENCRYPTED) -> Scenario:
    """Return a cluster in which db-2 has this version, whichever the inventory selects."""
    scenario = Scenario(inventory)
    scenario.answers["db-2"][SERVICE_VERSION.key] = version
    return scenario


def notices(scenario: Scenario) -> dict[str, Finding]:
    return {each.subject: each for each in scenario.diagnose().findings_with_ids("pgvector-vulnerable")}


@pytest.mark.parametrize("version", ["2.55.1", "2.59.2", "2.59.2+git1"])
def test_a_version_that_can_generate_weak_subkeys_is_a_notice(version: str) -> None:
    notice = notices(running(version))["pgbackrest"]
    assert notice.severity is Severity.NOTICE
    assert notice.evidence == (f"db-2 runs {version}",)


@pytest.mark.parametrize("version", ["2.59.3", "2.60.0", "2.100.0", "3.0.0~rc1", None])
def test_a_fixed_version_or_a_missing_agent_is_not_reported(version: str | None) -> None:
    diagnosis = running(version).diagnose()
    assert not diagnosis.findings_with_ids("check-failed")
    assert "pgbackrest" not in {each.subject for each in diagnosis.findings_with_ids("pgvector-vulnerable")}


@pytest.mark.parametrize("inventory", [UNENCRYPTED, NO_BACKUPS], ids=["plain", "none"])
def test_a_cluster_without_an_encrypted_repository_is_not_affected(inventory: str) -> None:
    assert "pgbackrest" not in notices(running("2.55.1", inventory))


def test_a_host_whose_version_is_unknown_does_not_hide_another() -> None:
    scenario = running("2.55.1")
    scenario.silence("db-1", SERVICE_VERSION)
    assert notices(scenario)["pgbackrest"].evidence == ("db-2 runs 2.55.1",)


def test_pgvector_keeps_its_own_notice() -> None:
    assert notices(running("2.55.1"))[""].remedy.startswith("set versions.pgvector")


def test_the_remedy_names_sections_that_exist() -> None:
    sections = re.findall(r"([\w/]+\.md)#([\w-]+)", notices(running("2.55.1"))["pgbackrest"].remedy)
    assert len(sections) == 2
    for page, section in sections:
        assert section in anchors(Path(__file__).parents[3] / page)
