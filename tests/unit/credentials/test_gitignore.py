"""`git add .` beside the inventory adds no secret, and everything else."""

import shutil
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.unit.credentials.test_encryption import INVENTORY, context

from kbpg.__main__ import run_command_line
from kbpg.common.local import ignore_in_git
from kbpg.credentials import certificate_store
from kbpg.credentials.gitignore import ignore_credentials
from kbpg.engine.journal import Journal, Redactor
from kbpg.steps.s00_credentials import CredentialsFile

pytestmark = [
    pytest.mark.external,
    pytest.mark.skipif(
        not all(map(shutil.which, ("age", "git", "ssh-keygen"))), reason="needs age, git and ssh-keygen"
    ),
]


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    """Its name is that of kbpg's own directory."""
    (tmp_path / "credentials").mkdir()
    monkeypatch.chdir(tmp_path / "credentials")
    subprocess.run(["git", "init", "--quiet"], check=True)
    Path("inventory.yaml").write_text(INVENTORY)


def step_00():
    found = context()
    CredentialsFile(found).fix(Mock(facts=Mock(get=lambda _: None)), None)
    certificate_store.write(found.pki, certificate_store.load(found.inventory.pki_path))


def added():
    listing = subprocess.check_output(["git", "ls-files", "-z", "--others", "--exclude-standard"], text=True)
    return set(listing.split("\0")) - {""}


def test_the_default_directories_ignore_themselves():
    step_00()
    Path("credentials/syslog.key").touch()
    with Journal(Path(".kbpg/journal"), "step", Redactor()) as journal:
        journal.record("a", ["true"], status=0, seconds=0)
    assert list(Path(".kbpg/journal").iterdir())
    assert added() == {"inventory.yaml"}


def test_a_password_that_is_set_before_step_00():
    argv = ["credentials", "set", "POSTGRES_APP_PASS"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sys.stdin", Mock(buffer=Mock(read=lambda: b"a" * 32), isatty=bool))
        assert run_command_line(argv) == 0
    assert added() == {"inventory.yaml"}


@pytest.mark.parametrize("name", ["inventory", "shared/a [b]*.env"])
def test_a_shared_directory_ignores_only_the_secrets_and_keeps_its_own_rules(name):
    Path("inventory.yaml").write_text(f"{INVENTORY}credentials: '{name}'\n")
    directory = Path(name).parent
    directory.mkdir(exist_ok=True)
    (directory / ".gitignore").write_text("*.tmp")
    (directory / "a.tmp").touch()
    (directory / "notes").touch()
    step_00()
    assert added() == {"inventory.yaml", str(directory / ".gitignore"), str(directory / "notes")}

    rules = (directory / ".gitignore").read_text()
    ignore_credentials(context().inventory)
    assert (directory / ".gitignore").read_text() == rules


@pytest.mark.parametrize("directory", ["credentials", "secrets", "credentials/standby"])
def test_encrypted_credentials_can_be_committed(directory, tmp_path, monkeypatch):
    step_00()
    Path("inventory.yaml").write_text(f"{INVENTORY}credentials: {directory}/postgres.env\n")
    step_00()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "key"], check=True)
    monkeypatch.setenv("KBPG_AGE_IDENTITY", str(tmp_path / "key"))
    for _ in range(2):
        assert run_command_line(["credentials", "encrypt", str(tmp_path / "key.pub")]) == 0
        ignore_credentials(context().inventory)
        assert {
            f"{directory}/{name}" for name in ("postgres.env.age", "pki/ca.key.age", "pki/ca.crt")
        } <= added()
        assert run_command_line(["--yes", "credentials", "decrypt"]) == 0
        ignore_credentials(context().inventory)
        assert not [name for name in added() if name.endswith((".env", ".key"))]


def test_a_directory_that_cannot_be_written_is_no_error():
    Path(".gitignore").mkdir()  # permissions would not stop root
    ignore_in_git(Path(), ["*"])
    assert added() == {"inventory.yaml"}
