"""Backup secrets in the credentials file: the generated backup key, and the user's storage credentials."""

from pathlib import Path

import pytest
from tests.fakes.small_cluster import HOSTS

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.session import read_context
from kbpg.common.errors import CredentialsError, UsageError
from kbpg.common.secret import Secret
from kbpg.credentials import rotation
from kbpg.credentials.file import complete_credentials, parse, render
from kbpg.credentials.model import BACKUP_KEY, EXTERNAL_SECRET_NAMES, ExtraSecrets, all_secrets, generate
from kbpg.engine.options import Options
from kbpg.inventory.load import parse as inventory_of

S3 = "{type: s3, address: s3.example, bucket: b, region: r}"
AZURE = "{type: azure, account: a, bucket: b}"
PLAIN = render(generate("kb_admin", "kb_app")).reveal()
STORE = "BACKUP_S3_KEY=AKIA\nBACKUP_S3_SECRET='a \"b$c/é+='\n"


def text(*repositories: str, more: str = "") -> str:
    backup = f"backup: {{repositories: [{', '.join(repositories)}]{more}}}\n" if repositories else ""
    return f"cluster: {{name: kb}}\n{backup}{HOSTS}"


def extra_secrets(*repositories: str, more: str = "") -> ExtraSecrets:
    return ExtraSecrets.from_inventory(inventory_of(text(*repositories, more=more), "inventory.yaml"))


def test_required_secrets_follow_from_the_repositories() -> None:
    assert extra_secrets().external == ()
    assert extra_secrets("{type: host}").external == (BACKUP_KEY,)
    assert extra_secrets("{type: host}", more=", encrypt: false").external == ()
    assert extra_secrets(AZURE, "{type: host}", S3).external == (
        BACKUP_KEY,
        "BACKUP_S3_KEY",
        "BACKUP_S3_SECRET",
        "BACKUP_AZURE_KEY",
    )


def test_a_missing_backup_key_is_generated_once_and_masked() -> None:
    found = parse(PLAIN, path="f", extra_secrets=ExtraSecrets((), (BACKUP_KEY,)))
    assert found.missing_names == (BACKUP_KEY,)
    new = complete_credentials(found)
    assert new.generated == {BACKUP_KEY}
    assert new.external[BACKUP_KEY] in all_secrets(new)
    written = render(new, found).reveal()
    assert written == f"{PLAIN}# added by kbpg\nBACKUP_KEY='{new.external[BACKUP_KEY].reveal()}'\n"
    again = parse(written, path="f", extra_secrets=found.extra_secrets)
    assert complete_credentials(again) == new
    assert complete_credentials(again).external == new.external


def test_without_backups_no_backup_secret_is_required_read_or_written() -> None:
    """The file may define these variables for another program."""
    theirs = f"{PLAIN}BACKUP_KEY=\nBACKUP_KEY=x\nBACKUP_S3_KEY=y\nBACKUP_DIR=/srv\n"
    found = parse(theirs, path="f")
    assert not found.missing_names
    assert complete_credentials(found).external == {}
    assert render(complete_credentials(found), found).reveal() == theirs


def test_password_rules_do_not_apply_to_storage_secrets() -> None:
    found = parse(PLAIN + STORE, path="f", extra_secrets=extra_secrets(S3, more=", encrypt: false"))
    assert {name: value.reveal() for name, value in complete_credentials(found).external.items()} == {
        "BACKUP_S3_KEY": "AKIA",
        "BACKUP_S3_SECRET": 'a "b$c/é+=',
    }


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("", "BACKUP_AZURE_KEY: missing: add the line BACKUP_AZURE_KEY='…'"),
        ("BACKUP_AZURE_KEY=", "BACKUP_AZURE_KEY: is empty"),
        ("BACKUP_AZURE_KEY=' x'", "BACKUP_AZURE_KEY: has a leading or trailing space"),
        ("BACKUP_AZURE_KEY='a\tb'", "BACKUP_AZURE_KEY: contains an unprintable character"),
        ("BACKUP_AZUREKEY=abc", "BACKUP_AZUREKEY: unknown variable: did you mean BACKUP_AZURE_KEY?"),
    ],
)
def test_a_missing_or_invalid_storage_secret_is_reported(line: str, said: str) -> None:
    with pytest.raises(CredentialsError) as caught:
        parse(f"{PLAIN}{line}\n", path="f", extra_secrets=extra_secrets(AZURE))
    assert said in str(caught.value)


def options(directory: Path, inventory: str, credentials: str | None) -> Options:
    path = directory / "inventory.yaml"
    path.write_text(inventory)
    if credentials is not None:
        (directory / "credentials").mkdir()
        (directory / "credentials/postgres.env").write_text(credentials)
    return Options(chosen=path, capabilities=CAPABILITIES)


def test_a_new_cluster_starts_from_a_file_with_only_the_storage_secrets(tmp_path: Path) -> None:
    with pytest.raises(CredentialsError) as caught:
        read_context(options(tmp_path, text(S3), None))
    assert "BACKUP_S3_KEY: missing: add the line" in str(caught.value)
    assert "BACKUP_S3_SECRET: missing: add the line" in str(caught.value)
    context, found = read_context(options(tmp_path, text(S3), STORE))
    assert found
    assert found.has_only_external_secrets
    assert context.credentials.external["BACKUP_S3_KEY"] == Secret("AKIA")
    written = render(context.credentials, found).reveal()
    assert written.startswith(STORE)
    again = parse(written, path="f", extra_secrets=found.extra_secrets)
    assert not again.missing_names
    assert complete_credentials(again) == context.credentials


def test_recovering_a_lost_file_needs_no_storage_secrets(tmp_path: Path) -> None:
    context, found = read_context(options(tmp_path, text(S3), None), salvaging=True)
    assert found is None
    assert context.credentials.external == {}


def test_the_backup_key_is_never_rotated() -> None:
    assert not set(rotation.variables_for_arguments(["all"], ())) & {*EXTERNAL_SECRET_NAMES}
    for word in ("BACKUP_KEY", "backup", "backup-key"):
        with pytest.raises(UsageError, match="existing backups would become unreadable"):
            rotation.variables_for_arguments([word], ())


def test_a_rotation_keeps_the_backup_secrets(tmp_path: Path) -> None:
    path = tmp_path / "postgres.env"
    whole = f"{PLAIN}BACKUP_KEY=short\n{STORE}"
    path.write_text(whole)
    found = parse(whole, path=path, extra_secrets=extra_secrets(S3))
    new = rotation.start_rotation(found, ["POSTGRES_APP_PASS"])
    assert rotation.changed_variables(found, new) == ("POSTGRES_APP_PASS",)
    assert complete_credentials(new).external == complete_credentials(found).external
