"""The old and new credentials files of a rotation: writing, locking, and the effect on other commands."""

import fcntl
import os
import stat
from collections.abc import Sequence
from pathlib import Path

import pytest
from tests.fakes.clock import Clock
from tests.unit.session.test_session import UNUSED, closed_ports, write_inventory

from kbpg.cli.session import UserInteraction, open_session, read_context
from kbpg.common.errors import CredentialsError, KbpgError, LockHeld, UsageError
from kbpg.common.secret import Secret
from kbpg.credentials import rotation
from kbpg.credentials.file import ParsedCredentialsFile, load, parse, render, write
from kbpg.credentials.model import ExtraSecrets, generate
from kbpg.engine.needs import READ_REACHABLE_HOSTS, Access, Needs, Situation
from kbpg.engine.options import Options

ROLES = ("reporting", "a_b")


@pytest.fixture
def found(tmp_path: Path) -> ParsedCredentialsFile:
    path = tmp_path / "postgres.env"
    text = render(generate("kb_admin", "kb_app", ExtraSecrets(ROLES))).reveal()
    write(path, Secret(f"{text}\n# ours\nexport OTHER='left alone' # here\n"))
    return _load(path)


def _load(path: Path) -> ParsedCredentialsFile:
    loaded = load(path, ExtraSecrets(ROLES))
    assert loaded is not None
    return loaded


@pytest.mark.parametrize(
    ("words", "names"),
    [
        (["app"], ["POSTGRES_APP_PASS"]),
        (["rest", "app", "rest"], ["PATRONI_REST_PASS", "POSTGRES_APP_PASS"]),
        (["role", "a_b", "app"], ["POSTGRES_ROLE_A_B_PASS", "POSTGRES_APP_PASS"]),
        (
            ["all"],
            [
                *rotation.ROTATABLE_PASSWORDS.values(),
                "POSTGRES_ROLE_REPORTING_PASS",
                "POSTGRES_ROLE_A_B_PASS",
            ],
        ),
    ],
)
def test_arguments_map_to_variable_names(words: Sequence[str], names: Sequence[str]) -> None:
    assert rotation.variables_for_arguments(words, ROLES) == tuple(names)
    assert rotation.variables_for_arguments(
        " ".join(rotation.arguments_for_variables(names)).split(), ROLES
    ) == tuple(names)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["apps"], "apps: not a password that can be rotated"),
        (["role"], "role: missing role name"),
        (["role", "kb_app"], "role kb_app: not a login role in the inventory"),
    ],
)
def test_invalid_arguments_are_usage_errors(words: Sequence[str], text: str) -> None:
    with pytest.raises(UsageError, match=text):
        rotation.variables_for_arguments(words, ROLES)


def test_new_file_differs_only_in_the_rotated_passwords(found: ParsedCredentialsFile) -> None:
    before = found.path.read_bytes()
    new = rotation.start_rotation(found, ["POSTGRES_APP_PASS", "POSTGRES_ROLE_A_B_PASS"])
    assert found.path.read_bytes() == before
    assert new.path == found.path.with_name("postgres.env.new")
    assert stat.S_IMODE(new.path.stat().st_mode) == 0o600
    assert rotation.changed_variables(found, new) == ("POSTGRES_APP_PASS", "POSTGRES_ROLE_A_B_PASS")
    pairs = zip(before.decode().splitlines(), new.path.read_text().splitlines(), strict=True)
    assert [old.partition("=")[0] for old, now in pairs if old != now] == list(
        rotation.changed_variables(found, new)
    )
    rotation.finish_rotation(found, new)
    assert [each.name for each in found.path.parent.iterdir()] == ["postgres.env"]
    assert found.path.read_text() == new.text.reveal()
    assert stat.S_IMODE(found.path.stat().st_mode) == 0o600


def test_new_file_with_unexpected_content_aborts_the_rotation(
    found: ParsedCredentialsFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rotation, "generate_password", lambda: found.values["PATRONI_REST_PASS"])
    with pytest.raises(CredentialsError, match="content differs from what kbpg just wrote"):
        rotation.start_rotation(found, ["PATRONI_REST_PASS"])
    assert not rotation.pending_file_path(found.path).exists()
    assert rotation.load_unfinished_rotation(found.path, ExtraSecrets(ROLES)) is None


def test_interrupted_rotation_with_missing_secrets_is_refused(found: ParsedCredentialsFile) -> None:
    new = rotation.start_rotation(found, ["POSTGRES_APP_PASS"])
    with pytest.raises(
        CredentialsError, match="now needs additional secrets: POSTGRES_ROLE_LATER_PASS"
    ) as caught:
        rotation.load_unfinished_rotation(found.path, ExtraSecrets((*ROLES, "later")))
    assert "resume-rotation" in str(caught.value.hint)
    lines = new.path.read_text().splitlines()
    new.path.write_text("\n".join(line for line in lines if "PATRONI_REST_PASS" not in line))
    with pytest.raises(CredentialsError, match="was not written by a kbpg password rotation"):
        rotation.load_unfinished_rotation(found.path, ExtraSecrets(ROLES))


def test_unreadable_new_file_aborts_the_rotation(
    found: ParsedCredentialsFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unreadable(path: Path, roles: Sequence[str]) -> ParsedCredentialsFile:
        raise CredentialsError(f"{path}: cannot be read")

    monkeypatch.setattr(rotation, "load", unreadable)
    with pytest.raises(CredentialsError, match="cannot be read"):
        rotation.start_rotation(found, ["PATRONI_REST_PASS"])
    assert not rotation.pending_file_path(found.path).exists()


def test_symbolic_link_is_preserved(found: ParsedCredentialsFile, tmp_path: Path) -> None:
    link = tmp_path / "elsewhere" / "postgres.env"
    link.parent.mkdir()
    link.symlink_to(found.path)
    mine = _load(link)
    new = rotation.start_rotation(mine, ["PATRONI_REST_PASS"])
    assert new.path.parent == found.path.parent
    rotation.finish_rotation(mine, new)
    assert link.is_symlink()
    assert _load(found.path).values == new.values


@pytest.mark.parametrize("which", ["postgres.env", "postgres.env.new"])
def test_a_file_that_was_edited_meanwhile_is_not_thrown_away(
    found: ParsedCredentialsFile, which: str
) -> None:
    new = rotation.start_rotation(found, ["PATRONI_REST_PASS"])
    edited = found.path.with_name(which)
    edited.write_text(edited.read_text() + "# mine\n")
    with pytest.raises(CredentialsError, match=f"{which}: was modified during"):
        rotation.finish_rotation(found, new)
    assert new.path.exists()


def test_held_lock_means_a_rotation_is_in_progress(found: ParsedCredentialsFile) -> None:
    assert not rotation.is_in_progress(found.path)
    held = rotation.acquire_rotation_lock(rotation.start_rotation(found, ["PATRONI_REST_PASS"]))
    assert rotation.is_in_progress(found.path)
    os.close(held)
    assert not rotation.is_in_progress(found.path)


def test_second_rotation_fails_without_waiting_for_the_lock(
    found: ParsedCredentialsFile, clock: Clock
) -> None:
    new = rotation.start_rotation(found, ["PATRONI_REST_PASS"])
    held = rotation.acquire_rotation_lock(new)
    # A blocking attempt would wait for this and then succeed
    clock.after(5.0, lambda: os.close(held))
    with pytest.raises(LockHeld, match="another kbpg process is rotating passwords") as caught:
        rotation.acquire_rotation_lock(new)
    assert (
        caught.value.hint == "wait for it to finish; if it is interrupted: kbpg credentials resume-rotation"
    )
    os.close(held)
    os.close(rotation.acquire_rotation_lock(new))


def test_progress_check_does_not_block_a_rotation(clock: Clock, found: ParsedCredentialsFile) -> None:
    new = rotation.start_rotation(found, ["PATRONI_REST_PASS"])
    looking = os.open(new.path, os.O_RDONLY)
    fcntl.flock(looking, fcntl.LOCK_SH)
    clock.after(0.1, lambda: os.close(looking))
    os.close(rotation.acquire_rotation_lock(new))


# --- other commands ------------------------------------------------------------------------------------


@pytest.fixture
def broken_off(tmp_path: Path) -> tuple[Options, ParsedCredentialsFile]:
    options = write_inventory(tmp_path, UNUSED)
    path = tmp_path / "credentials" / "postgres.env"
    write(path, render(generate("kb_admin", "kb_app")))
    old = parse(path.read_text(), path=path)
    return options, rotation.start_rotation(old, ["POSTGRES_APP_PASS"])


def test_changing_command_is_refused_and_suggests_resume(
    broken_off: tuple[Options, ParsedCredentialsFile],
) -> None:
    options, new = broken_off
    with (
        pytest.raises(CredentialsError) as caught,
        open_session(options, "apply-all", Needs(Access.CONFIGURE)),
    ):
        pytest.fail("it opened")
    assert caught.value.lines() == [
        f"{new.path}: a password rotation was interrupted",
        "hint: kbpg credentials resume-rotation",
    ]


def test_changing_command_is_refused_during_a_running_rotation(
    broken_off: tuple[Options, ParsedCredentialsFile],
) -> None:
    options, new = broken_off
    held = rotation.acquire_rotation_lock(new)
    try:
        with (
            pytest.raises(LockHeld, match="being rotated"),
            open_session(options, "x", Needs(Access.CONFIGURE)),
        ):
            pytest.fail("it opened")
    finally:
        os.close(held)


def test_read_only_command_uses_both_passwords_and_warns(tmp_path: Path) -> None:
    with closed_ports() as ports:
        options = write_inventory(tmp_path, ports)
        path = tmp_path / "credentials" / "postgres.env"
        write(path, render(generate("kb_admin", "kb_app")))
        old = parse(path.read_text(), path=path)
        new = rotation.start_rotation(old, ["POSTGRES_APP_PASS"])
        said: list[str] = []
        with open_session(
            options, "status", READ_REACHABLE_HOSTS, UserInteraction(warn=said.append)
        ) as session:
            login = session.context.application_login(6432)
            for each, password in ((new, login.password), (old, login.former)):
                assert password == each.values["POSTGRES_APP_PASS"]
                assert session.journal.mask(password.reveal()) == "***"  # type: ignore[union-attr]
            assert session.context.superuser_login().former is None
        assert said == [
            "a password rotation was interrupted: each password in effect is in either postgres.env or "
            "postgres.env.new; finish it with kbpg credentials resume-rotation"
        ]
        with (  # hosts are contacted: repair commands are not blocked
            pytest.raises(KbpgError, match="could not connect to 4 hosts"),
            open_session(
                options, "failover", Needs(Access.CONFIGURE, runs_despite={Situation.PASSWORD_ROTATION})
            ),
        ):
            pytest.fail("it opened")


def test_new_file_without_the_old_one_is_an_error(broken_off: tuple[Options, ParsedCredentialsFile]) -> None:
    options, new = broken_off
    (new.path.parent / "postgres.env").unlink()
    with pytest.raises(
        CredentialsError, match=r"no such file, but an interrupted rotation left postgres\.env\.new"
    ):
        read_context(options)


def test_raft_password_changed_together_with_others_is_refused(
    broken_off: tuple[Options, ParsedCredentialsFile],
) -> None:
    options, new = broken_off
    raft = new.values["RAFT_PASS"].reveal()
    new.path.write_text(new.path.read_text().replace(raft, "brand-new-of-raft"))
    with pytest.raises(
        CredentialsError, match=r"RAFT_PASS and other passwords differ from postgres\.env, but"
    ):
        read_context(options)
