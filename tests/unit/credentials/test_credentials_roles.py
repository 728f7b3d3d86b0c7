"""Passwords of the inventory's own roles in the credentials file: generated once, kept, never lost."""

from pathlib import Path

import pytest

from kbpg.common.errors import CredentialsError
from kbpg.common.secret import Secret
from kbpg.credentials.file import complete_credentials, load, parse, render, write
from kbpg.credentials.model import ExtraSecrets, all_secrets, generate, role_password_name


def test_a_new_file_has_the_role_passwords(tmp_path: Path) -> None:
    new = generate("kb_admin", "kb_app", ExtraSecrets(("reporting", "_a1")))
    path = tmp_path / "postgres.env"
    write(path, render(new))
    found = load(path, ExtraSecrets(("reporting", "_a1")))
    assert found
    assert found.missing_names == ()
    assert complete_credentials(found) == new
    assert complete_credentials(found).roles == new.roles
    assert set(new.roles.values()) <= set(all_secrets(new))
    assert len({secret.reveal() for secret in all_secrets(new)}) == len(all_secrets(new))
    assert f"POSTGRES_ROLE_REPORTING_PASS='{new.roles['reporting'].reveal()}'\n" in path.read_text()


def test_an_added_role_gets_a_password_and_the_others_keep_theirs() -> None:
    before = generate("kb_admin", "kb_app", ExtraSecrets(("a",)))
    found = parse(render(before).reveal(), path="f", extra_secrets=ExtraSecrets(("a", "b")))
    assert found.missing_names == ("POSTGRES_ROLE_B_PASS",)
    after = complete_credentials(found)
    assert after.roles["a"] == before.roles["a"]
    assert after.generated == {"POSTGRES_ROLE_B_PASS"}
    text = render(after, found).reveal()
    assert text.startswith(render(before).reveal())
    assert text.endswith(f"# added by kbpg\nPOSTGRES_ROLE_B_PASS='{after.roles['b'].reveal()}'\n")


def test_a_removed_role_keeps_its_password_in_the_file() -> None:
    before = generate("kb_admin", "kb_app", ExtraSecrets(("a", "b")))
    found = parse(render(before).reveal(), path="f", extra_secrets=ExtraSecrets(("a",)))
    after = complete_credentials(found)
    assert set(after.roles) == {"a"}
    assert render(after, found) == render(before)


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("POSTGRES_ROLE_A_PASS=short", "POSTGRES_ROLE_A_PASS: is 5 characters long"),
        ("POSTGRES_ROLE_a_PASS='long enough'", "POSTGRES_ROLE_a_PASS: unknown variable"),
        ("POSTGRES_ROLE__PASS='long enough'", "POSTGRES_ROLE__PASS: unknown variable"),
        ("POSTGRES_ROLE_A_PASS='long enough'\nPOSTGRES_ROLE_A_PASS='long enough'", "duplicate variable"),
    ],
)
def test_an_invalid_line_is_reported(line: str, said: str) -> None:
    text = render(generate("kb_admin", "kb_app")).reveal() + line + "\n"
    with pytest.raises(CredentialsError) as caught:
        parse(text, path="f")
    assert said in str(caught.value)
    assert "long enough" not in str(caught.value)


def test_a_role_name_maps_to_its_password_variable() -> None:
    assert role_password_name("a_b1") == "POSTGRES_ROLE_A_B1_PASS"
    found = parse(
        render(generate("kb_admin", "kb_app", ExtraSecrets(("a",)))).reveal(),
        path="f",
        extra_secrets=ExtraSecrets(("a",)),
    )
    assert isinstance(found.values["POSTGRES_ROLE_A_PASS"], Secret)
