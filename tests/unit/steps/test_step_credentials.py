"""Step 00: passwords are generated once, completed, and never generated for an existing cluster."""

import dataclasses
from pathlib import Path

import pytest
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeDirectory, FakeFile, FakeHost
from tests.fakes.small_cluster import CREDENTIALS, DATABASES, HOSTS, PROXIES
from tests.fakes.steps import ALL_STEPS

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.common.secret import Secret
from kbpg.credentials import file
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.credentials.model import BACKUP_KEY, ExtraSecrets, generate
from kbpg.engine.context import Context
from kbpg.engine.model import CONTROLLER, Status
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.inventory.load import load
from kbpg.services.data_directory import DataFact
from kbpg.services.docker import LABEL_SPEC

PGDATA = "/opt/keybuzz/postgres/data/pgdata"
RECORD = "/opt/keybuzz/kbpg/cluster.json"


class Scenario:
    def __init__(self, directory: Path) -> None:
        path = directory / "inventory.yaml"
        path.write_text(f"cluster: {{name: kb}}\n{HOSTS}")
        inventory = load(path)
        self.context = Context(
            inventory, CREDENTIALS, pki=pki_for_inventory(inventory), capabilities=CAPABILITIES
        )
        self.file = self.context.inventory.credentials_path
        self.hosts = {name: with_docker(FakeHost(name)) for name in (*DATABASES, *PROXIES)}

    def apply(self, limit: str | None = None) -> dict[str, Status]:
        limited = self.context.limited_to({limit} if limit else ())
        run = Run(limited, self.hosts, FakeHost(CONTROLLER))
        self.report = run.apply([ALL_STEPS[0]])
        return {
            outcome.place: outcome.status
            for outcome in sorted(self.report.outcomes, key=lambda each: each.status is Status.FAILED)
            if not outcome.resource.startswith("certificates:")  # tested in test_step_certificates.py
        }

    def write(self, text: str) -> None:
        self.file.parent.mkdir(exist_ok=True)
        self.file.write_text(text)
        self.file.chmod(0o600)


@pytest.fixture
def scenario(tmp_path: Path) -> Scenario:
    return Scenario(tmp_path)


def test_a_missing_file_is_written_once(scenario: Scenario) -> None:
    assert scenario.apply() == {
        **dict.fromkeys((*DATABASES, *PROXIES), Status.OK),
        CONTROLLER: Status.CHANGED,
    }
    assert scenario.file.stat().st_mode & 0o777 == 0o600
    found = file.load(scenario.file)
    assert found is not None
    assert file.complete_credentials(found) == CREDENTIALS
    before = scenario.file.read_bytes()
    assert scenario.apply()[CONTROLLER] is Status.OK
    assert scenario.file.read_bytes() == before


MISSIONS = (
    "# by hand\nPOSTGRES_SUPERUSER=kb_admin\nPOSTGRES_SUPERPASS='one-superuser-password'\n"
    "POSTGRES_APP_USER=kb_app\nPOSTGRES_APP_PASS='two-application-password'\n"
)


def test_file_with_four_basic_entries_is_completed_and_keeps_them(scenario: Scenario) -> None:
    scenario.write(MISSIONS)
    assert scenario.apply()[CONTROLLER] is Status.CHANGED
    assert scenario.file.read_text().startswith(MISSIONS)
    found = file.load(scenario.file)
    assert found is not None
    assert found.missing_names == ()
    assert scenario.apply()[CONTROLLER] is Status.OK


def test_world_readable_file_gets_mode_0600(scenario: Scenario) -> None:
    scenario.apply()
    scenario.file.chmod(0o644)
    assert scenario.apply()[CONTROLLER] is Status.CHANGED
    assert scenario.file.stat().st_mode & 0o777 == 0o600


def test_crlf_and_bom_are_removed_from_the_file(scenario: Scenario) -> None:
    scenario.apply()
    clean = scenario.file.read_text()
    scenario.file.write_bytes(clean.replace("\n", "\r\n").encode("utf-8-sig"))
    assert scenario.apply()[CONTROLLER] == Status.CHANGED
    assert scenario.file.read_bytes() == clean.encode()
    assert scenario.apply()[CONTROLLER] == Status.OK


def born(host: FakeHost) -> None:
    host.files[RECORD] = FakeFile(b'{"cluster": "kb", "system_identifier": "7711"}\n')


def data(host: FakeHost) -> None:
    host.directories[PGDATA] = FakeDirectory("999:999", 0o700)


def container(host: FakeHost, name: str = "patroni", **labels: str) -> None:
    host.containers[name] = {"Name": f"/{name}", "State": {}, "Id": "a" * 64, "Config": {"Labels": labels}}


@pytest.mark.parametrize(
    ("trace", "said"),
    [
        (born, f"an ownership record in {RECORD}"),
        (data, f"data in {PGDATA}"),
        (container, "container patroni"),
    ],
)
@pytest.mark.parametrize("limit", [None, "db-1"])
def test_no_passwords_are_generated_for_an_existing_cluster(
    trace: object, said: str, limit: str | None, scenario: Scenario
) -> None:
    """This holds even if the run is limited to another host."""
    trace(scenario.hosts["db-3"])  # type: ignore[operator]
    found = scenario.apply(limit)
    assert found == {
        "db-1": Status.OK,
        "db-2": Status.OK,
        "db-3": Status.FAILED,
        **dict.fromkeys(PROXIES, Status.OK),
        CONTROLLER: Status.NOT_ATTEMPTED,
    }
    (failed,) = scenario.report.outcomes_with_status(Status.FAILED)
    assert failed.lines[0] == f"{scenario.file} is missing, but this host has {said}"
    assert failed.lines[1].startswith("hint: restore the file from a backup")
    assert not scenario.file.exists()


@pytest.mark.parametrize("name", ["haproxy", "pgbouncer"])
@pytest.mark.parametrize("limit", [None, "db-1"])
def test_kbpg_proxy_container_indicates_an_existing_cluster(
    name: str, limit: str | None, scenario: Scenario
) -> None:
    container(scenario.hosts[PROXIES[1]], name, **{LABEL_SPEC: "1f"})
    found = scenario.apply(limit)
    assert {place for place, status in found.items() if status is Status.FAILED} == {PROXIES[1]}
    (failed,) = scenario.report.outcomes_with_status(Status.FAILED)
    assert failed.lines[0] == f"{scenario.file} is missing, but this host has container {name}"
    assert not scenario.file.exists()


def test_foreign_proxy_container_is_ignored(scenario: Scenario) -> None:
    container(scenario.hosts[PROXIES[0]], "haproxy")
    assert scenario.apply()[CONTROLLER] is Status.CHANGED


def test_existing_cluster_passes_with_its_credentials_file(scenario: Scenario) -> None:
    scenario.apply()
    container(scenario.hosts[PROXIES[0]], "haproxy", **{LABEL_SPEC: "1f"})
    for trace in (born, data, container):
        trace(scenario.hosts["db-3"])
    assert set(scenario.apply().values()) == {Status.OK}


def test_claim_without_an_identifier_is_not_a_cluster(scenario: Scenario) -> None:
    scenario.hosts["db-2"].files[RECORD] = FakeFile(b'{"cluster": "kb", "system_identifier": ""}\n')
    assert scenario.apply()[CONTROLLER] is Status.CHANGED


@pytest.mark.parametrize("record", [b"", b"not json", b'{"cluster": "kb"}'])
def test_invalid_record_counts_as_a_cluster(record: bytes, scenario: Scenario) -> None:
    scenario.hosts["db-2"].files[RECORD] = FakeFile(record)
    assert scenario.apply()["db-2"] is Status.FAILED
    assert not scenario.file.exists()


@pytest.mark.parametrize("away", ["db-2", PROXIES[0]])
def test_unreachable_host_blocks_password_generation(away: str, scenario: Scenario) -> None:
    del scenario.hosts[away]
    assert scenario.apply()[away] is Status.FAILED
    assert not scenario.file.exists()


def test_nothing_of_a_password_is_shown(scenario: Scenario) -> None:
    scenario.write(MISSIONS)
    scenario.apply()
    shown = "\n".join(
        line for outcome in scenario.report.outcomes for line in (*outcome.lines, *outcome.commands)
    )
    for field in dataclasses.fields(CREDENTIALS):
        if field.name.endswith("password"):
            assert getattr(CREDENTIALS, field.name).reveal() not in shown


def test_added_role_gets_a_password(scenario: Scenario) -> None:
    for host in scenario.hosts.values():
        host.answers[DataFact] = lambda _host, _question: Output(0, "")
    scenario.apply()
    before = scenario.file.read_text()
    path = scenario.context.inventory.path
    path.write_text(path.read_text() + "roles: [{name: clerk}, {name: team, login: false}]\n")
    inventory = load(path)
    found = file.load(scenario.file, ExtraSecrets.from_inventory(inventory))
    assert found is not None
    assert found.missing_names == ("POSTGRES_ROLE_CLERK_PASS",)
    scenario.context = Context(
        inventory,
        file.complete_credentials(found),
        pki=pki_for_inventory(inventory),
        capabilities=CAPABILITIES,
    )
    statuses = scenario.apply()
    assert Status.CHANGED in statuses.values(), scenario.report.outcomes
    assert not scenario.report.has_failures
    after = scenario.file.read_text()
    assert after.startswith(before)
    assert after.removeprefix(before).count("POSTGRES_ROLE_") == 1
    again = file.load(scenario.file, ExtraSecrets.from_inventory(inventory))
    assert again is not None
    scenario.context = Context(
        inventory,
        file.complete_credentials(again),
        pki=pki_for_inventory(inventory),
        capabilities=CAPABILITIES,
    )
    assert Status.CHANGED not in scenario.apply().values()
    assert scenario.file.read_text() == after


def with_backups(scenario: Scenario) -> None:
    """Enable backups in the inventory, and read the credentials file as a session does."""
    path = scenario.context.inventory.path
    path.write_text(f"cluster: {{name: kb}}\nbackup: {{repositories: [{{type: host}}]}}\n{HOSTS}")
    inventory = load(path)
    found = file.load(scenario.file, ExtraSecrets.from_inventory(inventory))
    assert found is not None
    scenario.context = Context(
        inventory,
        file.complete_credentials(found),
        pki=pki_for_inventory(inventory),
        capabilities=CAPABILITIES,
    )


def test_enabling_backups_generates_a_backup_key(scenario: Scenario) -> None:
    scenario.apply()
    before = scenario.file.read_text()
    with_backups(scenario)
    assert scenario.apply()[CONTROLLER] is Status.CHANGED
    key = scenario.context.credentials.external[BACKUP_KEY].reveal()
    assert scenario.file.read_text() == f"{before}# added by kbpg\nBACKUP_KEY='{key}'\n"


@pytest.mark.parametrize("limit", [None, "db-1"])
def test_no_backup_key_is_generated_for_existing_backups(limit: str | None, scenario: Scenario) -> None:
    scenario.apply()
    before = scenario.file.read_text()
    with_backups(scenario)
    scenario.hosts["db-2"].files["/opt/keybuzz/backup/pgbackrest.conf"] = FakeFile(b"repo1-cipher-pass=x")
    assert scenario.apply(limit)["db-2"] is Status.FAILED
    (failed,) = scenario.report.outcomes_with_status(Status.FAILED)
    assert "has no BACKUP_KEY, but this host already takes backups" in failed.lines[0]
    assert failed.lines[1].startswith("hint: restore the line BACKUP_KEY=… from your copy")
    assert scenario.file.read_text() == before
    scenario.write(f"{before}BACKUP_KEY=x\n")
    with_backups(scenario)
    assert Status.FAILED not in scenario.apply().values()


def test_backup_key_in_use_is_not_replaced(scenario: Scenario) -> None:
    scenario.apply()
    scenario.write(f"{scenario.file.read_text()}BACKUP_KEY=mistyped\n")
    with_backups(scenario)
    assert Status.FAILED not in scenario.apply().values()
    scenario.hosts["db-2"].files["/opt/keybuzz/backup/pgbackrest.conf"] = FakeFile(b"repo1-cipher-pass=x\n")
    assert scenario.apply("db-1")["db-2"] is Status.FAILED
    (failed,) = scenario.report.outcomes_with_status(Status.FAILED)
    assert "differs from the key that this host encrypts backups with" in failed.lines[0]


def test_file_without_passwords_is_refused_for_an_existing_cluster(scenario: Scenario) -> None:
    path = scenario.context.inventory.path
    path.write_text(f"cluster: {{name: kb}}\nbackup: {{repositories: [{{type: host}}]}}\n{HOSTS}")
    inventory = load(path)
    scenario.write("BACKUP_KEY=x\n")
    credentials = generate(
        "kb_admin", "kb_app", ExtraSecrets.from_inventory(inventory), {BACKUP_KEY: Secret("x")}
    )
    scenario.context = Context(
        inventory, credentials, pki=pki_for_inventory(inventory), capabilities=CAPABILITIES
    )
    data(scenario.hosts["db-3"])
    assert scenario.apply()["db-3"] is Status.FAILED
    (failed,) = scenario.report.outcomes_with_status(Status.FAILED)
    assert failed.lines[0].startswith(f"{scenario.file} has no cluster passwords, but this host has data")
    assert scenario.file.read_text() == "BACKUP_KEY=x\n"
    scenario.hosts["db-3"].directories.clear()
    assert scenario.apply()[CONTROLLER] is Status.CHANGED
    assert scenario.file.read_text().startswith("BACKUP_KEY=x\n# added by kbpg\nPOSTGRES_SUPERUSER=")
