"""Step 00: creating and renewing the CA and certificates, on fake hosts."""

import dataclasses
from pathlib import Path

import pytest
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeFile, FakeHost
from tests.fakes.pki_scenario import DAY, NOW
from tests.fakes.small_cluster import CREDENTIALS, DATABASES, HOSTS, PROXIES
from tests.fakes.steps import ALL_STEPS

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.common.errors import CredentialsError
from kbpg.credentials.certificate_store import Pki, require_saved_to_disk
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.engine.context import Context
from kbpg.engine.model import CONTROLLER, Status
from kbpg.engine.run import Run
from kbpg.inventory.load import load

OWN = "certificates:"
TRUSTED = {"db-2": "/opt/keybuzz/patroni/tls/ca.crt", "px-1": "/opt/keybuzz/pgbouncer/tls/ca.crt"}


class Scenario:
    """A controller and five empty hosts."""

    def __init__(self, directory: Path, settings: str = "") -> None:
        path = directory / "inventory.yaml"
        path.write_text(f"cluster: {{name: kb}}\n{settings}\n{HOSTS}")
        self.inventory = load(path)
        self.directory = self.inventory.pki_path
        self.hosts = {name: with_docker(FakeHost(name)) for name in (*DATABASES, *PROXIES)}
        self.pki = pki_for_inventory(self.inventory, now=NOW)

    def apply(self, pki: Pki | None = None, limit: str = "", *, plan: bool = False) -> dict[str, Status]:
        """Run step 00, and return the outcome of each certificate resource, by place and kind."""
        limited = frozenset({limit} if limit else ())
        context = Context(
            self.inventory, CREDENTIALS, pki=pki or self.pki, capabilities=CAPABILITIES
        ).limited_to(limited)
        run = Run(context, self.hosts, FakeHost(CONTROLLER))
        self.report = run.plan([ALL_STEPS[0]]) if plan else run.apply([ALL_STEPS[0]])
        own = [each for each in self.report.outcomes if each.resource.startswith(OWN)]
        self.lines = [line for each in own for line in each.lines]
        kinds = {f"{OWN}{self.directory}": "files", f"{OWN}as read": "as read", f"{OWN}lost": "lost"}
        return {f"{each.place} {kinds[each.resource]}": each.status for each in own}

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.directory.glob("*")}

    def trusted_by(self, host: str) -> None:
        self.hosts[host].files[TRUSTED[host]] = FakeFile(self.pki.ca)


@pytest.fixture
def scenario(tmp_path: Path) -> Scenario:
    return Scenario(tmp_path)


def test_certificates_are_written_once(scenario: Scenario) -> None:
    planned = scenario.apply(plan=True)
    assert planned[f"{CONTROLLER} files"] is Status.DIFFERS
    assert not scenario.directory.exists()
    assert scenario.apply()[f"{CONTROLLER} files"] is Status.CHANGED
    assert set(scenario.files()) == set(scenario.pki.file_contents())
    assert scenario.directory.stat().st_mode & 0o777 == 0o700
    before = scenario.files()
    again = scenario.apply(pki_for_inventory(scenario.inventory, now=NOW + DAY))
    assert set(again.values()) == {Status.OK}
    assert scenario.files() == before


def test_expiring_certificates_are_listed_and_renewed(scenario: Scenario) -> None:
    scenario.apply()
    before = scenario.files()
    later = pki_for_inventory(scenario.inventory, now=NOW + 380 * DAY)
    assert scenario.apply(later, plan=True)[f"{CONTROLLER} files"] is Status.DIFFERS
    assert "db-1.crt" in "\n".join(scenario.lines)
    assert scenario.apply(later)[f"{CONTROLLER} files"] is Status.CHANGED
    changed = {name for name, content in scenario.files().items() if content != before[name]}
    assert changed == {f"{name}.crt" for name in (*DATABASES, *PROXIES, "kbpg")}


def test_nothing_secret_is_shown(scenario: Scenario) -> None:
    scenario.apply(plan=True)
    scenario.apply()
    scenario.apply(pki_for_inventory(scenario.inventory, now=NOW, renew=True), plan=True)
    assert "outdated" in "\n".join(scenario.lines)
    shown = "\n".join(line for each in scenario.report.outcomes for line in (*each.lines, *each.commands))
    secrets = [line for key in scenario.pki.private_keys() for line in key.reveal().splitlines()[1:-1]]
    assert secrets
    assert not [line for line in secrets if line in shown]


@pytest.mark.parametrize("host", TRUSTED)
@pytest.mark.parametrize("limit", ["", "db-1"])
def test_no_ca_is_created_while_hosts_trust_one(scenario: Scenario, host: str, limit: str) -> None:
    scenario.trusted_by(host)
    assert scenario.apply(limit=limit)[f"{host} lost"] is Status.FAILED
    text = "\n".join(scenario.lines)
    assert f"{scenario.directory}/ca.key is missing, but this host has" in text
    assert TRUSTED[host] in text
    assert "backup" in text
    assert not scenario.directory.exists()
    assert not scenario.inventory.credentials_path.exists()


def test_hosts_that_trust_the_existing_ca_pass(scenario: Scenario) -> None:
    scenario.apply()
    for host in TRUSTED:
        scenario.trusted_by(host)
    assert set(scenario.apply().values()) == {Status.OK}
    (scenario.directory / "db-2.crt").unlink()
    assert (
        scenario.apply(pki_for_inventory(scenario.inventory, now=NOW))[f"{CONTROLLER} files"]
        is Status.CHANGED
    )


def test_unreachable_host_fails_only_without_a_ca(scenario: Scenario) -> None:
    away = scenario.hosts.pop("px-2")
    assert scenario.apply(limit="db-1")["px-2 lost"] is Status.FAILED
    assert not scenario.directory.exists()
    scenario.hosts["px-2"] = away
    scenario.apply()
    del scenario.hosts["px-2"]
    assert set(scenario.apply(limit="db-1").values()) == {Status.OK}


def test_concurrent_first_runs_create_one_ca(scenario: Scenario) -> None:
    other = pki_for_inventory(scenario.inventory, now=NOW)
    scenario.apply()
    before = scenario.files()
    assert scenario.apply(other)[f"{CONTROLLER} as read"] is Status.FAILED
    assert "run the same command again" in "\n".join(scenario.lines)
    assert scenario.files() == before


def test_concurrent_renewal_is_not_undone(scenario: Scenario) -> None:
    scenario.apply()
    read = pki_for_inventory(scenario.inventory, now=NOW)
    scenario.apply(pki_for_inventory(scenario.inventory, now=NOW, renew=True))
    before = scenario.files()
    assert scenario.apply(read)[f"{CONTROLLER} as read"] is Status.FAILED
    assert scenario.files() == before


def test_two_concurrent_renewals_both_succeed(scenario: Scenario) -> None:
    scenario.apply()
    one, two = (pki_for_inventory(scenario.inventory, now=NOW, renew=True) for _ in range(2))
    scenario.apply(one)
    assert scenario.apply(two)[f"{CONTROLLER} files"] is Status.CHANGED
    assert pki_for_inventory(scenario.inventory, now=NOW) == dataclasses.replace(two, fresh=frozenset())


def test_user_supplied_certificates_are_not_managed(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path)
    scenario.trusted_by("db-2")
    own = dataclasses.replace(scenario.pki, ca_key=None, fresh=frozenset())
    assert scenario.apply(own) == {}
    assert not scenario.directory.exists()


def test_unsaved_certificates_must_not_reach_a_host(scenario: Scenario) -> None:
    with pytest.raises(CredentialsError, match=r"ca\.crt, ca\.key, db-1\.crt") as caught:
        require_saved_to_disk(scenario.pki, scenario.directory)
    assert caught.value.hint == "run kbpg step 00 first"
    scenario.apply()
    require_saved_to_disk(pki_for_inventory(scenario.inventory, now=NOW), scenario.directory)
    require_saved_to_disk(
        pki_for_inventory(scenario.inventory, now=NOW + 390 * DAY, early=False), scenario.directory
    )
