"""The sudo password from the environment: removed from it, masked, and limited to one line."""

import os

import pytest

from kbpg.__main__ import run_command_line
from kbpg.common.errors import Exit
from kbpg.common.prompts import SUDO_PASSWORD_VARIABLE, SudoPasswords
from kbpg.common.secret import Secret


def test_child_processes_do_not_inherit_the_sudo_password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SUDO_PASSWORD_VARIABLE, "a word")
    assert run_command_line(["--version"]) == 0
    assert SUDO_PASSWORD_VARIABLE not in os.environ


def test_multiline_sudo_password_is_an_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(SUDO_PASSWORD_VARIABLE, "two\nlines")
    assert run_command_line(["--version"]) == Exit.INPUT
    said = capsys.readouterr().err
    assert SUDO_PASSWORD_VARIABLE in said
    assert "two" not in said


def test_mask_callback_receives_existing_and_new_passwords() -> None:
    learnt: list[Secret] = []
    passwords = SudoPasswords(Secret("given"))
    passwords.remember_accepted("ops", Secret("taken"))
    passwords.set_mask_callback(learnt.extend)
    passwords.register_for_masking(Secret("told"))
    assert learnt == [Secret("taken"), Secret("given"), Secret("told")]
    assert "given" not in repr(passwords)
    assert "taken" not in repr(passwords)
