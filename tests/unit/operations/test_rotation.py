"""Password rotation on an in-memory cluster: the order, the effect on clients, and a kill at every step."""

import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict
from tests.fakes.client_traffic import session_row
from tests.fakes.failpoints import every_phase, killed_at
from tests.fakes.rotation_scenario import INVENTORY, Killed, Scenario, build, secrets_in
from tests.fakes.small_cluster import DATABASES, PROXIES, context
from tests.fakes.steps import ALL_STEPS

from kbpg.__main__ import run_command_line
from kbpg.cli.session import read_context
from kbpg.common.errors import CredentialsError, NotConverged, Refused
from kbpg.common.secret import Secret
from kbpg.credentials import rotation, scram
from kbpg.credentials.file import ParsedCredentialsFile, complete_credentials, load
from kbpg.credentials.model import ExtraSecrets
from kbpg.engine.canary import WriteCanary
from kbpg.engine.model import Status
from kbpg.inventory.types import POOLER_ROLE
from kbpg.operations.password_rotation import PasswordRotationPhase
from kbpg.steps import s02_patroni
from kbpg.steps.rotation import ALL_ROTATION_STEPS, APPLICATIONS_STEP, DB_HOST_PASSWORDS_STEP
from kbpg.steps.selection import StageId, select_stages

pytestmark = pytest.mark.slow

USERS = {
    "kb_admin": "superuser_password",
    "kb_app": "app_password",
    "replicator": "replication_password",
    "rewind_user": "rewind_password",
    POOLER_ROLE: "pgbouncer_password",
}


@pytest.fixture
def scenario(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scenario:
    return build(tmp_path, monkeypatch)


def rotate(scenario: Scenario, *words: str, resume: bool = False) -> int:
    from kbpg.cli.building.credentials import rotate_passwords

    return rotate_passwords(scenario.options, words, resume=resume)


def killed_at_change(scenario: Scenario, moment: tuple[int, str], *words: str) -> str:
    """Rotate and get killed at `moment`, and return the unchanged old file. The guard resumes PgBouncer."""
    before, scenario.kill = scenario.path.read_text(), moment
    try:
        code = rotate(scenario, *words)
    except Killed:
        assert scenario.path.read_text() == before
    else:
        pytest.fail(f"it was to be killed, and ended with {code}")
    scenario.kill = None
    scenario.paused.clear()
    return before


def assert_in_force(scenario: Scenario, before: str, *names: str) -> None:
    """Assert that exactly the passwords in `names` are new, that they work, and that nothing differs."""
    found, new = _found(scenario), scenario.path.read_text()
    assert not rotation.pending_file_path(scenario.path).exists()
    changed = {
        line.partition("=")[0]
        for line, other in zip(new.splitlines(), before.splitlines(), strict=True)
        if line != other
    }
    assert changed == {rotation.ROTATABLE_PASSWORDS.get(name, name) for name in names}
    credentials = complete_credentials(found)
    for user, field in USERS.items():
        assert scram.verifier_matches(scenario.roles[user], getattr(credentials, field)), user
    assert scram.verifier_matches(scenario.roles["reporting"], credentials.roles["reporting"])
    assert set(scenario.poolers.values()) == {credentials.pgbouncer_password.reveal()}
    through_pooler = {user: scenario.roles[user] for user in ("kb_admin", "kb_app", "reporting")}
    assert list(scenario.logins.values()) == [through_pooler] * len(PROXIES)
    assert set(scenario.patronis.values()) == {credentials.rest_password.reveal()}
    assert set(scenario.rafts.values()) == {credentials.raft_password.reveal()}
    assert scenario.paused == set()
    context, _ = read_context(scenario.options, credentials_exist=True)
    assert context.credentials.previous is None
    report = scenario.run(context).plan(ALL_ROTATION_STEPS)
    assert [each.lines for each in report.outcomes if each.status is not Status.OK] == []


TOGETHER = (*(word for word in rotation.ROTATABLE_PASSWORDS if word != "raft"), "role", "reporting")
ACTS = 42
"""The number of changes in a rotation of these passwords, which one test verifies. Raft's is tested separately."""
EVERY = (*TOGETHER[:-2], "POSTGRES_ROLE_REPORTING_PASS")


def test_rotation_selects_existing_stages_by_title() -> None:
    """The gates are requirements. Only the stage for the inventory's own roles may be missing, if it has none."""
    (plain, own) = context(), context("roles: [{name: reporting}]\n")
    gates = [stage.title for stage in DB_HOST_PASSWORDS_STEP.stages(plain) if stage.requirement]
    assert gates == [stage.title for stage in s02_patroni.stages(plain) if stage.requirement] != []
    assert [stage.title for stage in APPLICATIONS_STEP.stages(plain)] == ["role"]
    assert [stage.title for stage in APPLICATIONS_STEP.stages(own)] == ["role", "roles"]
    with pytest.raises(KeyError, match="not paused at all"):
        select_stages(s02_patroni.stages(plain), ("not paused at all",))


def test_all_passwords_are_rotated_in_order(scenario: Scenario, capsys: pytest.CaptureFixture[str]) -> None:
    before = scenario.path.read_text()
    assert rotate(scenario, "all") == 0
    assert_in_force(scenario, before, *EVERY, "raft")
    order = [act.replace("px-1", "px").replace("px-2", "px") for act in scenario.acts]
    raft = order.index("db-2: restart") - 1
    assert [act for act in order[raft:] if "restart" in act] == [
        "db-2: restart",
        "db-1: restart as leader",
        "db-3: restart",
    ]
    order = order[:raft]
    first = {act: number for number, act in reversed(list(enumerate(order)))}
    last = {act: number for number, act in enumerate(order)}
    assert last["alter replicator"] < first["db-1: write secrets.yml"] < first["db-1: reload"]
    assert last["db-3: reload"] < first["px: write userlist.txt"] < first["px: PAUSE"]
    assert first["px: PAUSE"] < first["alter pgbouncer_auth"] < first["px: kill -HUP 1 pgbouncer"]
    assert (
        first["px: kill -HUP 1 pgbouncer"] < first["px: RESUME"] < last["px: PAUSE"] < first["alter kb_app"]
    )
    assert last["alter reporting"] < last["px: write userlist.txt"] < last["px: kill -HUP 1 pgbouncer"]
    shown = "".join(capsys.readouterr())
    assert not [
        secret for secret in secrets_in(before) + secrets_in(scenario.path.read_text()) if secret in shown
    ]


@pytest.mark.parametrize("word", rotation.ROTATABLE_PASSWORDS)
def test_rotating_one_password_keeps_the_others(scenario: Scenario, word: str) -> None:
    before = scenario.path.read_text()
    assert rotate(scenario, word) == 0
    assert_in_force(scenario, before, word)
    assert sorted(act for act in scenario.acts if "RESUME" in act) == (
        [f"{name}: RESUME" for name in PROXIES] if word in ("app", "pgbouncer", "raft") else []
    )


def test_client_logins_never_fail_during_a_pgbouncer_password_rotation(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    met: list[str] = []
    plain = Scenario.act

    def act(self: Scenario, text: str) -> object:
        met.extend(filter(None, map(self.client_login_error, PROXIES)))
        return plain(self, text)

    monkeypatch.setattr(Scenario, "act", act)
    assert rotate(scenario, "pgbouncer") == 0
    assert met == []


def test_a_pool_can_grow_whenever_its_clients_are_not_paused(scenario, monkeypatch):
    """PgBouncer opens a server connection with the password of the role's last client."""
    last_login = dict.fromkeys(PROXIES, complete_credentials(_found(scenario)).app_password)
    lets_in, act, stuck = Scenario.lets_in, Scenario.act, []

    def remember_keys(self, host, login, password):
        error = lets_in(self, host, login, password)
        if not error and (login.user, login.port) == ("kb_app", 6432):
            last_login[host] = password
        return error

    def grow_pools(self, text):
        running = (name for name in PROXIES if name not in self.paused or text == f"{name}: RESUME")
        stuck.extend(
            text for name in running if not scram.verifier_matches(self.roles["kb_app"], last_login[name])
        )
        return act(self, text)

    monkeypatch.setattr(Scenario, "lets_in", remember_keys)
    monkeypatch.setattr(Scenario, "act", grow_pools)
    assert rotate(scenario, "app") == 0
    assert stuck == []


def test_the_printed_command_shows_the_new_password_and_the_roles_database(tmp_path, monkeypatch, capsys):
    owned = f"{INVENTORY}databases: [{{name: reports, owner: reporting}}]\n"
    monkeypatch.setattr("tests.fakes.rotation_scenario.INVENTORY", owned)
    scenario = build(tmp_path, monkeypatch)
    assert rotate(scenario, "role", "reporting") == 0
    [command] = re.findall(r"kbpg (.*uri .*)", "".join(capsys.readouterr()))

    assert run_command_line(shlex.split(command)) == 0
    uri = conninfo_to_dict(capsys.readouterr().out.strip())
    assert (uri["user"], uri["dbname"]) == ("reporting", "reports")
    assert scram.verifier_matches(scenario.roles["reporting"], Secret(uri["password"]))


def test_no_pause_for_a_role_without_clients_and_no_failure_for_a_long_transaction(scenario, monkeypatch):
    assert rotate(scenario, "role", "reporting") == 0
    assert not [act for act in scenario.acts if "PAUSE" in act]
    scenario.sessions = lambda: [session_row(seconds=600)]
    monkeypatch.setattr("kbpg.cluster.process_pause.ProcessPause.wait_until_paused", lambda *_: False)
    before = scenario.path.read_text()
    assert rotate(scenario, "app") == 0
    assert_in_force(scenario, before, "app")
    assert sorted(act for act in scenario.acts if "PAUSE" in act) == ["px-1: PAUSE", "px-2: PAUSE"]
    assert not scenario.paused


def test_pgbouncer_always_has_the_old_or_new_password_of_each_role(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It accepts the old password until it has read the new one. A role missing from its file would be rejected."""
    users, met = ("kb_admin", "kb_app", "reporting"), list[str]()
    old, plain = complete_credentials(_found(scenario)), Scenario.act

    def act(self: Scenario, text: str) -> object:
        path = rotation.pending_file_path(self.path)
        new = complete_credentials(
            load(path if path.exists() else self.path, ExtraSecrets(("reporting",))) or _found(self)
        )
        for host, logins in self.logins.items():
            for user in users:
                passwords = [
                    each.roles.get(user) or getattr(each, USERS.get(user, "")) for each in (old, new)
                ]
                if not any(scram.verifier_matches(logins.get(user), password) for password in passwords):
                    met.append(f"{user} on {host}, before {text}")
        return plain(self, text)

    monkeypatch.setattr(Scenario, "act", act)
    assert rotate(scenario, "all") == 0
    assert met == []


@every_phase(PasswordRotationPhase)
def test_rotation_is_resumed_from_every_failpoint(scenario: Scenario, phase: PasswordRotationPhase) -> None:
    before = scenario.path.read_text()
    with killed_at(phase, scenario.hosts.values()):
        rotate(scenario, *TOGETHER)
    assert (scenario.path.read_text() == before) is (phase is not PasswordRotationPhase.RECORD_END)
    scenario.paused.clear()  # by the guard
    assert rotate(scenario, resume=True) == 0
    assert_in_force(scenario, before, *EVERY)


@pytest.mark.parametrize("change", range(ACTS))
def test_rotation_killed_at_any_step_is_resumed(scenario: Scenario, change: int) -> None:
    before = killed_at_change(scenario, (change, "after"), *TOGETHER)
    assert rotate(scenario, resume=True) == 0
    assert_in_force(scenario, before, *EVERY)


def test_kill_points_cover_every_step(scenario: Scenario) -> None:
    rotate(scenario, *TOGETHER)
    assert len(scenario.acts) == ACTS


def test_rotation_killed_twice_is_resumed_by_naming_a_password(scenario: Scenario) -> None:
    before, scenario.kill = scenario.path.read_text(), (2, "before")
    with pytest.raises(Killed):
        rotate(scenario, "app", "pgbouncer", "rest")
    new = rotation.pending_file_path(scenario.path).read_text()
    scenario.kill = (len(scenario.acts) + 4, "after")
    with pytest.raises(Killed):
        rotate(scenario, resume=True)
    scenario.kill = None
    assert rotate(scenario, "app") == 0
    assert_in_force(scenario, before, "app", "pgbouncer", "rest")
    assert scenario.path.read_text() == new


def test_cluster_that_differs_from_the_inventory_is_refused_before_any_change(scenario: Scenario) -> None:
    scenario.roles["replicator"] = scram.make_verifier(complete_credentials(_found(scenario)).app_password)
    before = scenario.path.read_bytes()
    with pytest.raises(Refused) as caught:
        rotate(scenario, "app")
    assert caught.value.detail == ("cluster: role:replicator: password: differs → matches",)
    assert scenario.acts == []
    assert scenario.path.read_bytes() == before
    assert not rotation.pending_file_path(scenario.path).exists()


def _found(scenario: Scenario) -> ParsedCredentialsFile:
    found = load(scenario.path, ExtraSecrets(("reporting",)))
    assert found is not None
    return found


def test_old_password_that_is_still_accepted_keeps_the_old_file(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = scenario.path.read_bytes()
    monkeypatch.setattr(Scenario, "lets_in", lambda *_: "")
    with pytest.raises(NotConverged) as caught:
        rotate(scenario, "rewind")
    assert caught.value.detail[0] == (
        "db-1: rewind_user in postgres, port 5432: the old password is still accepted"
    )
    assert "resume-rotation" in caught.value.detail[-1]
    assert scenario.path.read_bytes() == before
    assert rotation.pending_file_path(scenario.path).exists()


def test_a_file_edited_meanwhile_is_not_replaced(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    from kbpg.operations import password_rotation

    def edited(*_: object) -> list[str]:
        with scenario.path.open("a") as file:
            file.write("# mine\n")
        return []

    monkeypatch.setattr(password_rotation, "verify_passwords", edited)
    with pytest.raises(CredentialsError, match="was modified during the password rotation"):
        rotate(scenario, "rest")
    assert scenario.path.read_text().endswith("# mine\n")


def test_patroni_is_reloaded_by_signal_if_its_rest_password_is_unknown(scenario: Scenario) -> None:
    """PATRONI_REST_PASS was edited, so kbpg does not know the password in use."""
    scenario.patronis = dict.fromkeys(DATABASES, "of long ago")
    text = scenario.path.read_text().splitlines()
    scenario.path.write_text(
        "\n".join(s for s in text if "PATRONI_REST" not in s) + "\nPATRONI_REST_PASS=brand-new\n"
    )
    context, _ = read_context(scenario.options, credentials_exist=True)
    assert not scenario.run(context).apply(ALL_ROTATION_STEPS[:1]).has_failures
    assert sorted(act for act in scenario.acts if "kill -HUP 1 " in act) == [
        f"{n}: kill -HUP 1 patroni" for n in DATABASES
    ]
    assert set(scenario.patronis.values()) == {"brand-new"}


def test_write_canary_does_not_run_while_clients_are_paused(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    tried: list[set[str]] = []

    def begin(canary: WriteCanary) -> None:
        tried.append(set(scenario.paused) if canary._proxies else set())

    monkeypatch.setattr(WriteCanary, "start", begin)
    assert rotate(scenario, "pgbouncer") == 0
    assert rotate(scenario, "raft") == 0
    assert tried
    assert not any(tried)


PASSWORD_CHECK = replace(
    ALL_STEPS[2], stages=lambda context: select_stages(ALL_STEPS[2].stages(context), [StageId.RAFT_PASSWORD])
)


def test_outdated_file_does_not_overwrite_the_raft_password(scenario: Scenario) -> None:
    used = dict(scenario.rafts)
    text = scenario.path.read_text()
    scenario.path.write_text(
        "\n".join(s for s in text.splitlines() if "RAFT_PASS" not in s) + "\nRAFT_PASS=of-an-older-copy\n"
    )
    context, _ = read_context(scenario.options, credentials_exist=True)
    unmet = scenario.run(context).unmet_requirements([PASSWORD_CHECK])
    assert [(each.place, each.resource) for each in unmet] == [(name, "raft:password") for name in DATABASES]
    assert "remove the RAFT_PASS=… line" in unmet[0].lines[1]
    scenario.path.write_text(text)
    context, _ = read_context(scenario.options, credentials_exist=True)
    assert not scenario.run(context).unmet_requirements([PASSWORD_CHECK])
    assert scenario.rafts == used


@pytest.mark.parametrize(("odd", "refused"), [(DATABASES[:1], ()), (DATABASES[:2], DATABASES[:2])])
def test_a_minority_with_another_raft_password_may_be_repaired(scenario, odd, refused):
    context, _ = read_context(scenario.options, credentials_exist=True)
    for name in odd:
        file = scenario.hosts[name].files["/opt/keybuzz/patroni/secrets.yml"]
        file.content = file.content.replace(context.credentials.raft_password.reveal().encode(), b"another")
    assert [each.place for each in scenario.run(context).unmet_requirements([PASSWORD_CHECK])] == list(
        refused
    )
