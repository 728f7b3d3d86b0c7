"""Encrypted credentials, with the real age, ssh-keygen and git."""

import errno
import io
import itertools
import json
import os
import pty
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kbpg.__main__ import run_command_line
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.session import read_context
from kbpg.common.errors import CredentialsError
from kbpg.credentials import certificate_store, file, rotation
from kbpg.engine.options import Options
from kbpg.engine.transport.trust import Trust

pytestmark = [
    pytest.mark.external,
    pytest.mark.skipif(
        not all(map(shutil.which, ("age", "git", "ssh-keygen"))), reason="needs age, git and ssh-keygen"
    ),
]

INVENTORY = """
cluster: {name: test}
db: [{name: a, address: 192.0.2.1}]
proxies: [{name: p, address: 192.0.2.11}]
"""
IDENTITY = "KBPG_AGE_IDENTITY"
DIRECTORY = Path("credentials")
PLAIN, ENCRYPTED = DIRECTORY / "postgres.env", DIRECTORY / "postgres.env.age"
MEMBERS, CA_KEY = DIRECTORY / "kbpg-members.txt", DIRECTORY / "pki/ca.key.age"


def run(*argv, stdin=b""):
    return subprocess.run(argv, input=stdin, capture_output=True, check=True).stdout


def commit():
    run("git", "init")
    run("git", "add", "--all")
    run("git", "-c", "user.name=a", "-c", "user.email=a@example.com", "commit", "-m", "credentials")


def context(**options):
    return read_context(Options(capabilities=CAPABILITIES), **options)[0]


def secrets():
    found = context()
    return found.credentials, found.pki


def step_00(**options):
    found, stored = read_context(Options(capabilities=CAPABILITIES), **options)
    file.write(PLAIN, file.render(found.credentials, stored))
    certificate_store.write(found.pki, certificate_store.load(found.inventory.pki_path))


def files():
    return {path: path.read_bytes() for path in DIRECTORY.rglob("*") if path.is_file()}


def plaintext():
    return [path for path, data in files().items() if b"PASS=" in data or b"PRIVATE KEY" in data]


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    directory = tmp_path_factory.mktemp("keys")
    for name, options in {
        "alice": ("-t", "ed25519", "-N", ""),
        "rsa": ("-t", "rsa", "-b", "2048", "-N", ""),
        "pkcs8": ("-t", "rsa", "-b", "2048", "-m", "PKCS8", "-N", ""),
        "ecdsa": ("-t", "ecdsa", "-N", ""),
        "locked": ("-t", "ed25519", "-a", "1", "-N", "open sesame"),
        "locked-pem": ("-t", "rsa", "-b", "2048", "-m", "PEM", "-N", "open sesame"),
    }.items():
        run("ssh-keygen", *options, "-C", name, "-f", directory / name)
    run("age-keygen", "-o", directory / "bob")
    (directory / "bob.pub").write_bytes(run("age-keygen", "-y", directory / "bob"))
    return directory


@pytest.fixture
def kbpg(tmp_path, keys, monkeypatch, capsys):
    """Runs `kbpg credentials` as Alice, in a directory with plain credentials."""
    (tmp_path / ".ssh").mkdir()
    shutil.copy(keys / "alice", tmp_path / ".ssh/id_ed25519")
    shutil.copy(keys / "ecdsa", tmp_path / ".ssh/id_ecdsa")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv(IDENTITY, raising=False)
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    Path("inventory.yaml").write_text(INVENTORY)
    step_00()

    def command(*words, code=0, stdin=b""):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        result = run_command_line(["credentials", *map(str, words)])
        output = "".join(capsys.readouterr())
        assert result == code, output
        return output

    return command


@pytest.fixture
def team(kbpg, keys):
    kbpg("encrypt", keys / "alice.pub")
    kbpg("members", "add", (keys / "bob.pub").read_text(), "--name", "Bob\nB.")
    return kbpg


@pytest.mark.parametrize("name", ["alice", "bob", "rsa", "pkcs8"])
def test_age_and_kbpg_read_each_others_files(kbpg, keys, monkeypatch, name):
    shutil.copy(PLAIN, f"{PLAIN}.bak")
    shutil.copytree(DIRECTORY / "pki", DIRECTORY / "pki.old")
    before, contents = secrets(), {path: path.read_bytes() for path in plaintext()}
    monkeypatch.setenv(IDENTITY, (keys / name).read_text().replace("\n", "\r\n").strip())
    kbpg("encrypt", keys / f"{name}.pub")
    assert not plaintext()
    for (path, content), armor in zip(contents.items(), itertools.cycle([(), ("-a",)])):
        assert run("age", "-d", "-i", keys / name, f"{path}.age") == content
        run("age", *armor, "-R", MEMBERS, "-o", f"{path}.age", stdin=content)
    assert secrets() == before


@pytest.mark.parametrize("crlf", ["true", "false"])
def test_a_fresh_checkout_works_and_stays_clean(team, keys, monkeypatch, crlf):
    before = secrets()
    Path(".gitignore").write_text("/credentials/*\n")
    (DIRECTORY / "notes").write_text("PASS=1")
    assert "notes: not encrypted" in team("members", "list")
    commit()
    run("git", "clone", "-c", f"core.autocrlf={crlf}", ".", "../clone")
    monkeypatch.chdir("../clone")
    monkeypatch.setenv(IDENTITY, str(keys / "bob"))
    run("chmod", "-R", "go+rX", ".")
    cloned = files()
    assert secrets() == before
    assert Trust(DIRECTORY / "pki", "require").ssl_context_with_client_cert
    assert run("age", "-d", "-i", keys / "bob", ENCRYPTED)
    step_00()
    assert "warning" not in team("encrypt")
    assert files() == cloned
    assert not plaintext()

    team("decrypt", code=1)
    team("decrypt", "--yes")
    monkeypatch.setenv(IDENTITY, "missing")
    assert secrets() == before
    assert b"??" not in run("git", "status", "--porcelain")


def test_new_secrets_are_never_written_unencrypted(kbpg, keys, monkeypatch):
    shutil.rmtree(DIRECTORY)
    kbpg("encrypt", keys / "alice.pub")
    seen = []
    monkeypatch.setattr(os, "fsync", lambda _: seen.extend(plaintext()))
    step_00()
    step_00(new_keys=True)
    old = file.load(PLAIN)
    new = rotation.start_rotation(old, ["POSTGRES_APP_PASS"])
    assert context().credentials.previous
    rotation.finish_rotation(old, new)
    assert file.load(PLAIN).text == new.text
    assert not context().credentials.previous
    assert not seen + plaintext()


def test_an_interrupted_rotation_can_be_encrypted_but_not_a_running_one(kbpg, keys):
    new = rotation.start_rotation(file.load(PLAIN), ["POSTGRES_APP_PASS"])
    with os.fdopen(rotation.acquire_rotation_lock(new)):
        assert "being rotated" in kbpg("encrypt", keys / "alice.pub", code=1)
    kbpg("encrypt", keys / "alice.pub")
    assert not plaintext()
    assert rotation.load_unfinished_rotation(PLAIN).text == new.text
    assert "resume-rotation" in kbpg("set", "POSTGRES_APP_PASS", stdin=b"long enough", code=2)


def test_a_removed_member_decrypts_nothing(team, keys, monkeypatch):
    assert "kbpg credentials rotate all" in team("members", "remove", "Bob B.")
    assert "last member" in team("members", "remove", "alice", code=2)
    for path in DIRECTORY.rglob("*.age"):
        with pytest.raises(subprocess.CalledProcessError):
            run("age", "-d", "-i", keys / "bob", path)
    monkeypatch.setenv(IDENTITY, str(keys / "bob"))
    before = files()
    assert [each["name"] for each in json.loads(team("members", "list", "--json"))["members"]] == ["alice"]
    for words in (["show"], ["decrypt", "--yes"], ["set", "RAFT_PASS"], ["members", "add", keys / "bob.pub"]):
        assert "cannot be decrypted with any of your keys" in team(*words, code=2)
    assert files() == before


def test_mistakes_change_nothing_and_print_no_secret(team, keys, monkeypatch):
    before, private = files(), (keys / "bob").read_text().split()[-1]
    for words, message in {
        ("members", "remove", keys / "alice.pub"): "lock you out",
        ("members", "remove", "carol"): "not a member",
        ("members", "remove", private): "contains a private key",
        ("members", "add", keys / "bob"): "contains a private key",
        ("members", "add", keys / "ecdsa.pub"): "not a supported public key",
        ("members", "add", "ssh-ed25519 AAAA"): "not a supported public key",
        ("members", "add", "missing.pub"): "no such file",
        ("set", "RAFT_PASS", private): "must not be an argument",
        ("set", f"RAFT_PASS={private}"): "must not be an argument",
        ("set", "RAFT_PASS"): "is empty",
        ("unset", "POSTGRES_APP_PASS"): "is required",
    }.items():
        output = team(*words, code=2)
        assert message in output
        assert private not in output
    for mangled in (private[3:], private[:-3], private[3:] * 9):
        monkeypatch.setenv(IDENTITY, mangled)
        assert private[20:40] not in team("show", code=2)
    assert files() == before


@pytest.mark.parametrize("path", [ENCRYPTED, CA_KEY], ids=str)
def test_a_damaged_file_is_never_replaced(team, keys, path):
    good = path.read_bytes()
    for at in range(0, len(good) - 2, 29):
        for data in (good[:at], good[:at] + (b"B" if good[at] == ord("A") else b"A") + good[at + 1 :]):
            path.write_bytes(data)
            with pytest.raises(CredentialsError, match=f"{path}: cannot be decrypted"):
                step_00()
    path.write_bytes(b"<<<<<<< HEAD\n" + good + b"=======\n" + good + b">>>>>>> main\n")
    before = files()
    assert "merge conflict" in team("members", "add", keys / "rsa.pub", code=2)
    assert files() == before


@pytest.mark.parametrize("action", ["encrypt", "decrypt", "remove"])
def test_a_conversion_that_fails_at_any_write_loses_nothing(kbpg, keys, monkeypatch, action):
    encrypt = ("encrypt", keys / "alice.pub", keys / "bob.pub")
    words, undo = {
        "encrypt": (encrypt, ("decrypt", "--yes")),
        "decrypt": (("decrypt", "--yes"), encrypt),
        "remove": (("members", "remove", keys / "bob.pub"), encrypt),
    }[action]
    before = secrets()
    monkeypatch.setattr(os, "fsync", lambda _: None)
    for limit in range(11):
        kbpg(*undo)
        calls = iter(range(limit))

        def fsync(_, calls=calls):
            if next(calls, None) is None:
                raise OSError(errno.ENOSPC, "No space left on device")

        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", fsync)
            assert "no space left" in kbpg(*words, code=2)
        assert secrets() == before
        assert "warning" not in kbpg(*words)
        assert secrets() == before


def test_a_plain_file_next_to_the_encrypted_one(team, keys):
    PLAIN.write_bytes(run("age", "-d", "-i", keys / "bob", ENCRYPTED))
    assert "not encrypted" in team("show")
    PLAIN.write_text(PLAIN.read_text() + "# edited\n")
    assert "cannot determine which is current" in team("show", code=2)
    team("encrypt", code=2)
    ENCRYPTED.rename("outdated")
    team("encrypt")
    assert file.load(PLAIN).text.reveal().endswith("# edited\n")
    assert not plaintext()


def test_a_lost_members_file_does_not_turn_encryption_off(team, keys):
    MEMBERS.unlink()
    before = files()
    with pytest.raises(CredentialsError, match="is encrypted"):
        rotation.start_rotation(file.load(PLAIN), ["POSTGRES_APP_PASS"])
    with pytest.raises(CredentialsError, match="is encrypted"):
        certificate_store.write(context(new_keys=True).pki, certificate_store.load(DIRECTORY / "pki"))
    assert files() == before
    team("encrypt", keys / "alice.pub")
    step_00(new_keys=True)


def test_a_member_from_a_merge_gets_access_with_encrypt(team, keys):
    MEMBERS.write_text(MEMBERS.read_text() + (keys / "rsa.pub").read_text())
    assert "not encrypted to the current members" in team("members", "list")
    assert "warning" not in team("encrypt")
    assert run("age", "-d", "-i", keys / "rsa", CA_KEY)


def test_plain_files_ignore_the_users_own_copy_and_do_not_import_age(kbpg):
    ENCRYPTED.write_text("a backup")
    step_00()
    script = (
        "import sys, kbpg.cli.building.credentials as c; from kbpg.capabilities.registry import CAPABILITIES; "
        "c.read_context(c.Options(capabilities=CAPABILITIES)); print(*sys.modules)"
    )
    assert b"pyrage" not in run(sys.executable, "-c", script)


def test_set_and_unset_repair_a_file_that_is_invalid(team):
    repository = "{type: s3, bucket: backups, address: s3.example.com, region: r}"
    Path("inventory.yaml").write_text(f"{INVENTORY}backup: {{repositories: [{repository}]}}\n")
    assert "kbpg credentials set NAME" in team("show", code=2)
    for name in ("BACKUP_S3_KEY", "BACKUP_S3_SECRET", "BACKUP_KEY", "POSTGRES_APP_PASS"):
        team("set", name, stdin=b"\xef\xbb\xbfit's $ecret\r\n")
    assert context().credentials.app_password.reveal() == "it's $ecret"
    before = files()
    team("set", "POSTGRES_APP_PASS", stdin=b"it's $ecret")
    team("set", "POSTGRES_APP_PASS", stdin=b"two long\nlines", code=2)
    team("set", "BACKUP_KEY", stdin=b"another key", code=1)
    assert files() == before
    team("unset", "BACKUP_KEY", "--yes")
    assert "BACKUP_KEY" in context().credentials.generated
    assert not plaintext()


def test_files_that_the_inventory_names_are_encrypted(kbpg, keys):
    from kbpg.capabilities.monitoring.alertmanager import _load_receivers_file
    from kbpg.capabilities.monitoring.heartbeat import read_url

    (DIRECTORY / "pki").rename(DIRECTORY / "own")
    (receivers := DIRECTORY / "receivers.yaml").write_text("receivers: [{name: PASS=}]\n")
    (url := DIRECTORY / "heartbeat.url").write_text("https://h/PASS=")
    Path("inventory.yaml").write_text(
        f"{INVENTORY}tls: {{mode: require, certificates: credentials/own}}\n"
        f"monitoring: {{server: p, receivers: {receivers}, heartbeat: {url}}}\n"
    )
    before = context().pki
    kbpg("encrypt", keys / "alice.pub")
    assert not plaintext()
    assert context().pki == before
    assert _load_receivers_file(receivers)
    assert read_url(url) == b"https://h/PASS=\n"


def test_a_repository_key_is_encrypted(kbpg, keys):
    from kbpg.capabilities.backup.services.pgbackrest import _read_key_file

    (key := DIRECTORY / "gcs.json").write_text("PRIVATE KEY")
    repository = f"{{type: gcs, bucket: backups, key: {key}}}"
    Path("inventory.yaml").write_text(f"{INVENTORY}backup: {{repositories: [{repository}]}}\n")
    kbpg("encrypt", keys / "alice.pub")
    assert not plaintext()
    assert _read_key_file(context(), str(key)) == b"PRIVATE KEY"


def test_git_warnings(kbpg, keys):
    commit()
    Path(".gitignore").write_text("credentials/\n")
    output = kbpg("encrypt", keys / "alice.pub")
    assert "git has unencrypted versions" in output
    assert "ignored by git" in output


def test_encrypt_refuses_before_any_change(kbpg, keys):
    before = files()
    assert "lock you out" in kbpg("encrypt", keys / "bob.pub", code=2)
    PLAIN.symlink_to(PLAIN.rename("postgres.env").absolute())
    assert "symbolic link" in kbpg("encrypt", keys / "alice.pub", code=2)
    Path("inventory.yaml").write_text(f"{INVENTORY}credentials: postgres.env\n")
    assert "their own directory" in kbpg("encrypt", keys / "alice.pub", code=2)
    assert files() == before


def test_a_key_from_a_pipe(team, keys):
    run(
        "env",
        f"{IDENTITY}=/dev/stdin",
        sys.executable,
        "-m",
        "kbpg",
        "uri",
        stdin=(keys / "bob").read_bytes(),
    )


@pytest.mark.parametrize("name", ["locked", "locked-pem"])
def test_a_passphrase_is_needed_once_even_with_subprocesses(team, keys, monkeypatch, name):
    team("members", "add", keys / f"{name}.pub")
    monkeypatch.setenv(IDENTITY, str(keys / name))
    uri = [sys.executable, "-m", "kbpg", "uri"]
    assert b"needs its passphrase" in subprocess.run(uri, capture_output=True, start_new_session=True).stderr
    script = f"""
import os, subprocess, kbpg.__main__, kbpg.common.prompts
os.login_tty(0)
assert kbpg.__main__.run_command_line(["uri"]) == 0
subprocess.run({uri}, env=kbpg.common.prompts.subprocess_environment(), start_new_session=True, check=True)
"""
    ours, theirs = pty.openpty()
    with (
        subprocess.Popen([sys.executable, "-c", script], stdin=theirs) as process,
        os.fdopen(ours, "r+b", 0) as tty,
    ):
        os.close(theirs)
        for answer in (b"wrong\n", b"open sesame\n"):
            shown = b""
            while b"passphrase for" not in shown:
                shown += tty.read(1000)
            tty.write(answer)
        assert process.wait(120) == 0
        assert b"sesame" not in tty.read(10_000)
