"""Connecting to real sshd processes: host keys, client keys, agents, jump hosts and connection errors."""

import shutil
import socket
import stat
import subprocess
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import paramiko
import pytest
from tests.contract.conftest import Sshd, make_key, start_sshd, stop
from tests.fakes.ports import reserved_port
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.common.errors import AccessDenied, HostKeyError, Unreachable
from kbpg.engine.transport.ssh import SshHost, connect
from kbpg.inventory.hosts import Ssh


def reach(settings: Ssh, **options: object) -> SshHost:
    return connect("db-1", "127.0.0.1", settings, **options)  # type: ignore[arg-type]


def works(host: SshHost) -> bool:
    with host:
        return host.run(["id", "-u"]).stdout == "0\n"


def descriptors() -> set[Path]:
    return set(Path("/proc/self/fd").iterdir())


def fingerprint(sshd: Sshd) -> str:
    shown = subprocess.run(
        ["ssh-keygen", "-l", "-f", str(sshd.directory / "host_key.pub")],
        capture_output=True,
        text=True,
        check=True,
    )
    return shown.stdout.split()[1]


# --- host keys


def test_known_host_key_is_accepted_without_a_prompt(sshd: Sshd) -> None:
    assert works(reach(sshd.settings, ask=lambda question: pytest.fail("asked")))


def test_unknown_host_key_fails_without_a_terminal(new_sshd: Sshd) -> None:
    with pytest.raises(HostKeyError) as caught:
        reach(new_sshd.settings)
    assert caught.value.lines() == [
        f"db-1: the host key of 127.0.0.1:{new_sshd.port} is unknown",
        f"  the host presented an ssh-ed25519 key with fingerprint {fingerprint(new_sshd)}",
        "hint: compare it with the output of `ssh-keygen -lf` on the host, then add --accept-new-host-keys",
    ]
    assert not new_sshd.settings.known_hosts.exists()


def test_unknown_host_key_prompts_once_and_is_saved(new_sshd: Sshd) -> None:
    asked: list[str] = []
    assert works(reach(new_sshd.settings, ask=lambda question: not asked.append(question)))
    assert works(reach(new_sshd.settings))

    known_hosts = new_sshd.settings.known_hosts
    assert len(asked) == 1
    assert fingerprint(new_sshd) in asked[0]
    assert f"127.0.0.1:{new_sshd.port}" in asked[0]
    assert known_hosts.read_text() == f"[127.0.0.1]:{new_sshd.port} {new_sshd.host_key}\n"
    assert stat.S_IMODE(known_hosts.stat().st_mode) == 0o600


def test_declined_host_key_fails(new_sshd: Sshd) -> None:
    with pytest.raises(HostKeyError, match="was not accepted"):
        reach(new_sshd.settings, ask=lambda question: False)
    assert not new_sshd.settings.known_hosts.exists()


def test_accept_new_saves_host_keys_without_a_prompt(new_sshd: Sshd) -> None:
    assert works(reach(new_sshd.settings, accept_new=True))
    assert works(reach(new_sshd.settings))


def test_saved_host_key_starts_on_a_new_line(new_sshd: Sshd) -> None:
    new_sshd.settings.known_hosts.write_text("other ssh-ed25519 AAAA")
    assert works(reach(new_sshd.settings, accept_new=True))
    assert new_sshd.settings.known_hosts.read_text().splitlines()[0] == "other ssh-ed25519 AAAA"


def test_host_key_saved_by_kbpg_is_accepted_by_openssh(new_sshd: Sshd) -> None:
    reach(new_sshd.settings, accept_new=True).close()
    known, key = new_sshd.settings.known_hosts, new_sshd.settings.key
    options = ["-o", "StrictHostKeyChecking=yes", "-o", f"UserKnownHostsFile={known}", "-o", "BatchMode=yes"]
    done = subprocess.run(
        ["ssh", "-F", "none", *options, "-i", str(key), "-p", str(new_sshd.port), "root@127.0.0.1", "true"],
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("accept_new", [False, True])
def test_changed_host_key_always_fails(new_sshd: Sshd, accept_new: bool) -> None:
    other = make_key(new_sshd.directory / "other").with_suffix(".pub").read_text()
    known_hosts = new_sshd.settings.known_hosts
    content = f"# a comment\n\n[127.0.0.1]:{new_sshd.port} {other}"
    known_hosts.write_text(content)
    with pytest.raises(HostKeyError) as caught:
        reach(new_sshd.settings, accept_new=accept_new, ask=lambda question: pytest.fail("asked"))
    assert caught.value.lines() == [
        f"db-1: the host key of 127.0.0.1:{new_sshd.port} has changed",
        f"  the host presented an ssh-ed25519 key with fingerprint {fingerprint(new_sshd)}",
        f"  {known_hosts}, line 3, has a different ssh-ed25519 key",
        f"hint: only if the host was reinstalled: remove line 3 of {known_hosts}",
    ]
    assert known_hosts.read_text() == content


def test_host_key_of_a_different_type_counts_as_changed(new_sshd: Sshd) -> None:
    make_key(new_sshd.directory / "ecdsa", "-t", "ecdsa")
    other = (new_sshd.directory / "ecdsa.pub").read_text()
    new_sshd.settings.known_hosts.write_text(f"[127.0.0.1]:{new_sshd.port} {other}")
    with pytest.raises(HostKeyError, match="has changed"):
        reach(new_sshd.settings, accept_new=True)


def test_known_host_key_type_is_preferred(tmp_path: Path, sshd: Sshd) -> None:
    make_key(tmp_path / "rsa", "-t", "rsa", "-b", "2048")
    both = start_sshd(tmp_path, f"HostKey {tmp_path / 'rsa'}")
    try:
        kind, key = (tmp_path / "rsa.pub").read_text().split()[:2]
        both.settings.known_hosts.write_text(f"[127.0.0.1]:{both.port} {kind} {key}\n")
        assert works(reach(both.settings))
    finally:
        stop(both.process)


def test_hashed_known_hosts_entries_are_supported(new_sshd: Sshd) -> None:
    known_hosts = new_sshd.settings.known_hosts
    known_hosts.write_text(f"[127.0.0.1]:{new_sshd.port} {new_sshd.host_key}\n")
    subprocess.run(["ssh-keygen", "-H", "-f", str(known_hosts)], check=True, capture_output=True)
    assert known_hosts.read_text().startswith("|1|")
    assert works(reach(new_sshd.settings))


def test_revoked_host_key_fails(new_sshd: Sshd) -> None:
    new_sshd.settings.known_hosts.write_text(f"@revoked * {new_sshd.host_key}\n")
    with pytest.raises(HostKeyError, match=r"is revoked in .*, line 1"):
        reach(new_sshd.settings, accept_new=True)


def test_parallel_connections_prompt_one_at_a_time(new_sshd: Sshd, tmp_path: Path) -> None:
    (tmp_path / "second").mkdir()
    second = start_sshd(tmp_path / "second")
    asked: list[str] = []
    asking = threading.Lock()

    def ask(question: str) -> bool:
        assert asking.acquire(blocking=False), "two questions at once"
        asked.append(question)
        time.sleep(0.1)  # a user needs a moment, during which other prompts could interrupt
        asking.release()
        return True

    known_hosts = new_sshd.settings.known_hosts
    both = [new_sshd.settings, second.settings.but(known_hosts=known_hosts)] * 3
    try:
        with ThreadPoolExecutor(len(both)) as pool:
            assert all(pool.map(lambda settings: works(reach(settings, ask=ask)), both))
    finally:
        stop(second.process)
    assert len(asked) == 2
    assert len(known_hosts.read_text().splitlines()) == 2


# --- fingerprints in the inventory


def never(question: str) -> bool:
    pytest.fail("asked")


OTHER = f"SHA256:{'A' * 43}"
"""A fingerprint that matches none of the test's keys."""


def test_pinned_host_key_needs_no_prompt_or_known_hosts_entry(new_sshd: Sshd) -> None:
    pinned = new_sshd.settings.but(fingerprints=(OTHER, fingerprint(new_sshd)))
    assert works(reach(pinned, ask=never))
    assert not new_sshd.settings.known_hosts.exists()


@pytest.mark.parametrize("accept_new", [False, True])
@pytest.mark.parametrize("known", [False, True])
def test_host_key_that_matches_no_fingerprint_fails(new_sshd: Sshd, known: bool, accept_new: bool) -> None:
    if known:
        new_sshd.settings.known_hosts.write_text(f"[127.0.0.1]:{new_sshd.port} {new_sshd.host_key}\n")
    with pytest.raises(HostKeyError) as caught:
        reach(new_sshd.settings.but(fingerprints=(OTHER,)), accept_new=accept_new, ask=never)
    error = caught.value
    assert str(error) == (
        f"db-1: the host key of 127.0.0.1:{new_sshd.port} does not match any fingerprint in the inventory"
    )
    assert error.detail == (
        f"the host presented an ssh-ed25519 key with fingerprint {fingerprint(new_sshd)}",
        f"the inventory has {OTHER}",
    )
    assert error.hint is not None
    assert "ssh-keygen -lf" in error.hint
    assert "`ssh.fingerprint`" in error.hint
    assert new_sshd.settings.known_hosts.exists() == known


def test_pinned_host_key_that_conflicts_with_known_hosts_fails(new_sshd: Sshd) -> None:
    other = make_key(new_sshd.directory / "other").with_suffix(".pub").read_text()
    pinned = new_sshd.settings.but(fingerprints=(fingerprint(new_sshd),))
    pinned.known_hosts.write_text(f"[127.0.0.1]:{new_sshd.port} {other}")
    with pytest.raises(HostKeyError, match="has changed"):
        reach(pinned, accept_new=True)
    pinned.known_hosts.write_text(f"@revoked * {new_sshd.host_key}\n")
    with pytest.raises(HostKeyError, match="is revoked"):
        reach(pinned, accept_new=True)


def test_pinned_host_key_type_is_preferred_over_the_known_type(tmp_path: Path) -> None:
    make_key(tmp_path / "rsa", "-t", "rsa", "-b", "2048")
    both = start_sshd(tmp_path, f"HostKey {tmp_path / 'rsa'}")
    try:
        kind, key = (tmp_path / "rsa.pub").read_text().split()[:2]
        both.settings.known_hosts.write_text(f"[127.0.0.1]:{both.port} {kind} {key}\n")
        assert works(reach(both.settings.but(fingerprints=(fingerprint(both),))))
    finally:
        stop(both.process)


def test_a_jump_host_has_fingerprints_of_its_own(sshd: Sshd, new_sshd: Sshd) -> None:
    (new_sshd.directory / "authorized_keys").write_text((sshd.directory / "id.pub").read_text())
    through = sshd.settings.but(
        jump=f"root@127.0.0.1:{new_sshd.port}",
        fingerprints=(fingerprint(sshd),),
        jump_fingerprints=(fingerprint(new_sshd),),
    )
    assert works(reach(through, ask=never))
    with pytest.raises(HostKeyError, match=r"jump host 127\.0\.0\.1: .* does not match any fingerprint"):
        reach(through.but(jump_fingerprints=(OTHER,)), accept_new=True)


@pytest.fixture
def signed_sshd(tmp_path: Path) -> Iterator[tuple[Sshd, Path]]:
    """An sshd whose host key has a certificate for 127.0.0.1, and the CA that signed it."""
    authority, key = make_key(tmp_path / "authority"), make_key(tmp_path / "host_key")
    sign(authority, key, "-h", "-n", "127.0.0.1")
    sshd = start_sshd(tmp_path, f"HostCertificate {key}-cert.pub")
    yield sshd, authority
    stop(sshd.process)


def public(key: Path) -> str:
    return " ".join(key.with_suffix(".pub").read_text().split()[:2])


def test_host_key_signed_by_a_known_ca_is_accepted(signed_sshd: tuple[Sshd, Path]) -> None:
    sshd, authority = signed_sshd
    sshd.settings.known_hosts.write_text(f"@cert-authority *.0.0.1 {public(authority)}\n")
    assert works(reach(sshd.settings, ask=never))


def test_untrusted_host_certificate_falls_back_to_the_plain_key(
    signed_sshd: tuple[Sshd, Path], tmp_path: Path
) -> None:
    sshd, authority = signed_sshd
    known = sshd.settings.known_hosts
    stranger = make_key(tmp_path / "stranger")
    known.write_text(f"@cert-authority * {public(stranger)}\n")
    with pytest.raises(HostKeyError, match="is unknown"):
        reach(sshd.settings)
    known.write_text(f"@cert-authority * {public(authority)}\n")
    with pytest.raises(HostKeyError, match="is unknown"):
        reach(sshd.settings.but(host="localhost"))  # the certificate is for 127.0.0.1
    known.write_text(f"@cert-authority * {public(stranger)}\n[127.0.0.1]:{sshd.port} {sshd.host_key}\n")
    assert works(reach(sshd.settings, ask=never))
    known.write_text(f"@cert-authority * {public(authority)}\n@revoked * {public(authority)}\n")
    with pytest.raises(HostKeyError, match="is revoked"):
        reach(sshd.settings)


def test_known_hosts_entry_without_a_port_is_accepted(sshd: Sshd, tmp_path: Path) -> None:
    known = sshd.settings.known_hosts
    known.write_text(f"127.0.0.1 {sshd.host_key}\n")
    assert works(reach(sshd.settings, ask=never))
    known.write_text(f"127.0.0.1 {public(make_key(tmp_path / 'other'))}\n")
    with pytest.raises(HostKeyError, match="is unknown"):
        reach(sshd.settings)


def test_host_key_alias_matches_with_or_without_a_port(sshd: Sshd, own_home: Path) -> None:
    (own_home / ".ssh" / "config").write_text("Host *\n HostKeyAlias The-Db\n")
    for name in ("the-db", f"[the-db]:{sshd.port}"):  # the second was written by kbpg
        sshd.settings.known_hosts.write_text(f"{name} {sshd.host_key}\n")
        assert works(reach(sshd.settings, ask=never))


# --- keys and agents


def test_rejected_key_is_reported(sshd: Sshd, tmp_path: Path) -> None:
    wrong = make_key(tmp_path / "wrong")
    with pytest.raises(AccessDenied) as caught:
        reach(sshd.settings.but(key=wrong))
    assert caught.value.lines() == [
        f"db-1: SSH authentication failed for user root at 127.0.0.1:{sshd.port}",
        f"  key rejected: {wrong}",
        f"hint: ssh-copy-id -p {sshd.port} root@127.0.0.1, or set `ssh.user` and `ssh.key`",
    ]


def test_an_encrypted_key_needs_an_agent(sshd: Sshd, tmp_path: Path) -> None:
    locked = make_key(tmp_path / "locked", "-N", "a passphrase")
    with pytest.raises(AccessDenied) as caught:
        reach(sshd.settings.but(key=locked))
    assert caught.value.detail == (f"{locked} is encrypted, and no agent offered it",)
    assert caught.value.hint == f"ssh-add {locked}"


@pytest.mark.parametrize(
    ("content", "said"),
    [(None, "could not be read: No such file"), ("nonsense", "is not a valid private key")],
)
def test_unusable_key_file_is_reported(sshd: Sshd, tmp_path: Path, content: str | None, said: str) -> None:
    path = tmp_path / "key"
    if content is not None:
        path.write_text(content)
    with pytest.raises(AccessDenied) as caught:
        reach(sshd.settings.but(key=path))
    assert str(path) in caught.value.detail[0]
    assert said in caught.value.detail[0]


def fido_key() -> bytes:
    """Return a private key as `ssh-keygen -t ed25519-sk` writes it: PROTOCOL.key, PROTOCOL.u2f."""

    def text(data: bytes) -> bytes:
        return len(data).to_bytes(4, "big") + data

    public = text(b"sk-ssh-ed25519@openssh.com") + text(bytes(32)) + text(b"ssh:")
    private = bytes(8) + public + b"\1" + text(b"handle") + text(b"") + text(b"comment")
    private += bytes(range(1, 1 + -len(private) % 8))
    none = text(b"none") * 2 + text(b"") + (1).to_bytes(4, "big")
    content = b64encode(b"openssh-key-v1\0" + none + text(public) + text(private)).decode()
    return f"-----BEGIN OPENSSH PRIVATE KEY-----\n{content}\n-----END OPENSSH PRIVATE KEY-----\n".encode()


def test_unusable_keys_are_skipped(sshd: Sshd, tmp_path: Path, own_home: Path) -> None:
    (tmp_path / "fido").write_bytes(fido_key())
    (tmp_path / "directory").mkdir()
    (tmp_path / "public").write_text((sshd.directory / "id.pub").read_text())
    make_key(tmp_path / "locked", "-N", "a passphrase")
    make_key(tmp_path / "old", "-t", "rsa", "-b", "2048", "-m", "PEM", "-N", "a passphrase")
    names = ("fido", "directory", "public", "locked", "old", "missing")
    config = "".join(f"IdentityFile {tmp_path / name}\n" for name in names)
    (own_home / ".ssh" / "config").write_text(config)
    settings = sshd.settings.but(key=None)
    with pytest.raises(AccessDenied) as caught:
        reach(settings)
    assert caught.value.detail == (
        f"{tmp_path}/fido is a FIDO key, which only an agent can use",
        f"{tmp_path}/directory could not be read: Is a directory",
        f"{tmp_path}/public is a public key, and no agent offered its private key",
        f"{tmp_path}/locked is encrypted, and no agent offered it",
        f"{tmp_path}/old is encrypted, and no agent offered it",
        f"{tmp_path}/missing could not be read: No such file or directory",
    )
    assert caught.value.hint == f"ssh-add {tmp_path}/fido"
    (own_home / ".ssh" / "config").write_text(f"{config}IdentityFile {sshd.directory / 'id'}\n")
    assert works(reach(settings))


@pytest.mark.parametrize("form", ["PKCS8", "PEM", "RFC4716"])
@pytest.mark.parametrize("kind", [("ecdsa",), ("rsa", "-b", "2048")], ids=lambda kind: kind[0])
def test_a_key_file_of_any_format_logs_in(
    new_sshd: Sshd, tmp_path: Path, form: str, kind: tuple[str, ...]
) -> None:
    key = make_key(tmp_path / "key", "-t", *kind, "-m", form)
    (new_sshd.directory / "authorized_keys").write_text(key.with_suffix(".pub").read_text())
    assert works(reach(new_sshd.settings.but(key=key), accept_new=True))


def test_missing_key_hint_explains_how_to_set_one(sshd: Sshd) -> None:
    with pytest.raises(AccessDenied) as caught:
        reach(sshd.settings.but(key=None))
    assert caught.value.hint == "set `ssh.key` in the inventory, or start an agent and `ssh-add` a key"


def sign(authority: Path, key: Path, *options: str) -> Path:
    """Sign the public key of `key` for root with `authority`, and return the path of the certificate."""
    words = ["ssh-keygen", "-q", "-s", str(authority), "-I", "a test", "-n", "root", *options]
    subprocess.run([*words, str(key.with_suffix(".pub"))], check=True, capture_output=True)
    return key.with_name(f"{key.name}-cert.pub")


@pytest.fixture
def certified(tmp_path: Path) -> Iterator[tuple[Sshd, Path]]:
    """An sshd that trusts a CA instead of user keys, and that CA."""
    authority = make_key(tmp_path / "authority")
    directory = tmp_path / "certified"
    directory.mkdir()
    sshd = start_sshd(directory, f"TrustedUserCAKeys {authority}.pub")
    (directory / "authorized_keys").write_text("")
    sshd.settings.known_hosts.write_text(f"[127.0.0.1]:{sshd.port} {sshd.host_key}\n")
    yield sshd, authority
    stop(sshd.process)


@pytest.mark.parametrize("kind", [("ed25519",), ("ecdsa",), ("rsa", "-b", "2048")], ids=lambda kind: kind[0])
def test_certificate_next_to_the_key_is_used(
    certified: tuple[Sshd, Path], tmp_path: Path, kind: tuple[str, ...]
) -> None:
    sshd, authority = certified
    key = make_key(tmp_path / "certified-key", "-t", *kind)
    settings = sshd.settings.but(key=key)
    with pytest.raises(AccessDenied):
        reach(settings)
    sign(authority, key)
    assert works(reach(settings))


def test_certificate_file_option_is_used(
    certified: tuple[Sshd, Path], tmp_path: Path, own_home: Path
) -> None:
    sshd, authority = certified
    names = []
    for name in ("one", "two"):
        key = make_key(tmp_path / name)
        names.append(
            sign(authority if name == "two" else make_key(tmp_path / "stranger"), key).rename(
                key.with_suffix(".crt")
            )
        )
    config = own_home / ".ssh" / "config"
    config.write_text(
        "".join(f"CertificateFile {path}\n" for path in names) + f"IdentityFile {tmp_path / 'two'}\n"
    )
    assert works(reach(sshd.settings.but(key=None)))


def test_untrusted_or_expired_certificate_is_rejected(certified: tuple[Sshd, Path], tmp_path: Path) -> None:
    sshd, authority = certified
    key = make_key(tmp_path / "certified-key")
    settings = sshd.settings.but(key=key)
    sign(make_key(tmp_path / "stranger"), key)
    with pytest.raises(AccessDenied, match="SSH authentication failed for user root"):
        reach(settings)
    sign(authority, key, "-V", "20200101:20200102")
    with pytest.raises(AccessDenied) as caught:
        reach(settings)
    assert caught.value.detail == (f"key rejected: {key} with its certificate", f"key rejected: {key}")


def test_rejected_certificate_falls_back_to_the_plain_key(sshd: Sshd, tmp_path: Path) -> None:
    key = tmp_path / "id"
    key.write_bytes((sshd.directory / "id").read_bytes())
    key.chmod(0o600)
    key.with_suffix(".pub").write_bytes((sshd.directory / "id.pub").read_bytes())
    sign(make_key(tmp_path / "stranger"), key)
    assert works(reach(sshd.settings.but(key=key)))


def test_an_agent_offers_its_certificate(certified: tuple[Sshd, Path], agent: Path, tmp_path: Path) -> None:
    sshd, authority = certified
    key = make_key(tmp_path / "certified-key")
    sign(authority, key)
    subprocess.run(["ssh-add", "-q", str(key)], check=True, capture_output=True)
    assert works(reach(sshd.settings.but(key=None)))


@pytest.fixture
def agent(sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An agent that holds the key that the sshd accepts."""
    path = tmp_path / "agent"
    process = subprocess.Popen(["ssh-agent", "-D", "-a", str(path)], stdout=subprocess.DEVNULL)
    until(path.exists, "the agent's socket")
    monkeypatch.setenv("SSH_AUTH_SOCK", str(path))
    subprocess.run(["ssh-add", "-q", str(sshd.settings.key)], check=True)
    yield path
    process.terminate()
    process.wait(HANG_TIMEOUT)


@pytest.mark.usefixtures("agent")
def test_the_agent_is_used_when_no_key_is_given(sshd: Sshd) -> None:
    assert works(reach(sshd.settings.but(key=None)))


@pytest.mark.usefixtures("agent")
def test_the_agent_is_used_when_the_key_is_encrypted(sshd: Sshd, tmp_path: Path) -> None:
    locked = make_key(tmp_path / "locked", "-N", "a passphrase")
    assert works(reach(sshd.settings.but(key=locked)))


@pytest.mark.usefixtures("agent")
def test_configured_agent_keys_are_tried_first(sshd: Sshd, tmp_path: Path, own_home: Path) -> None:
    """A host allows few attempts, and the agent may hold many keys."""
    subprocess.run(["ssh-add", "-q", "-D"], check=True, capture_output=True)
    for number in range(6):
        subprocess.run(["ssh-add", "-q", str(make_key(tmp_path / f"key-{number}"))], check=True)
    subprocess.run(["ssh-add", "-q", str(sshd.settings.key)], check=True)
    settings = sshd.settings.but(key=None)
    with pytest.raises(AccessDenied):
        reach(settings)
    (tmp_path / "id").write_text((sshd.directory / "id.pub").read_text())
    config = own_home / ".ssh" / "config"
    config.write_text(f"IdentityFile {tmp_path / 'id'}\n")
    assert works(reach(settings))
    config.write_text(f"IdentitiesOnly yes\nIdentityFile {tmp_path / 'id'}\n")
    assert works(reach(settings))
    config.write_text(f"IdentitiesOnly yes\nIdentityFile {tmp_path / 'key-1'}\n")
    with pytest.raises(AccessDenied) as caught:
        reach(settings)
    assert len(caught.value.detail) == 2  # the agent's, and the file's


def test_identity_agent_option_selects_or_disables_the_agent(
    sshd: Sshd, agent: Path, own_home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings, config = sshd.settings.but(key=None), own_home / ".ssh" / "config"
    config.write_text("IdentityAgent none\n")
    with pytest.raises(AccessDenied):
        reach(settings)
    monkeypatch.delenv("SSH_AUTH_SOCK")
    config.write_text(f"IdentityAgent {agent}\n")
    assert works(reach(settings))


Answer = Callable[[int, bytes], bytes | None]
"""An agent's response to a request with this type and body. None means that it never responds."""
REQUEST_IDENTITIES, IDENTITIES_ANSWER, SIGN_REQUEST, FAILURE = 11, 12, 13, 5


@contextmanager
def bad_agent(path: Path, answer: Answer | None) -> Iterator[None]:
    """Run a fake agent with these responses. Without any, it closes the connection at once."""

    def read(stream: socket.socket, length: int) -> bytes:
        data = b""
        while len(data) < length and (more := stream.recv(length - len(data))):
            data += more
        return data

    def serve(stream: socket.socket) -> None:
        with stream, suppress(OSError):
            while answer and (head := read(stream, 4)):
                body = read(stream, int.from_bytes(head, "big"))
                if (said := answer(body[0], body[1:])) is not None:
                    stream.sendall(len(said).to_bytes(4, "big") + said)

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen()

        def accept() -> None:
            with suppress(OSError):
                while True:
                    threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        yield
        listener.shutdown(socket.SHUT_RDWR)


def with_one_key(sshd: Sshd, then: bytes | None) -> Answer:
    """Respond as an agent that has the sshd's key, and reply to signing requests with `then`."""
    blob = b64decode((sshd.directory / "id.pub").read_text().split()[1])

    def text(data: bytes) -> bytes:
        return len(data).to_bytes(4, "big") + data

    def answer(kind: int, body: bytes) -> bytes | None:
        if kind == REQUEST_IDENTITIES:
            return bytes([IDENTITIES_ANSWER, 0, 0, 0, 1]) + text(blob) + text(b"one")
        assert kind == SIGN_REQUEST
        return then

    return answer


NO_KEYS = "could not get keys from the SSH agent at {path}"
BAD_AGENTS: dict[str, tuple[Callable[[Sshd], Answer | None], str]] = {
    "hangs up": (lambda sshd: None, f"{NO_KEYS}: "),
    "refuses": (lambda sshd: lambda kind, body: bytes([FAILURE]), f"{NO_KEYS}: could not get keys"),
    "garbage": (
        lambda sshd: lambda kind, body: bytes([IDENTITIES_ANSWER, 0, 0, 0, 1, *[0] * 7, 2, 255, 254]),
        f"{NO_KEYS}: ",
    ),
    "silent": (lambda sshd: lambda kind, body: None, f"{NO_KEYS}: timed out"),
    "does not sign": (
        lambda sshd: with_one_key(sshd, bytes([FAILURE])),
        "one: the agent could not sign with it (key",
    ),
    "hangs when it is to sign": (
        lambda sshd: with_one_key(sshd, None),
        "the agent could not sign with it (timed out)",
    ),
}


@pytest.mark.parametrize("bad", BAD_AGENTS)
def test_broken_agent_is_reported_and_key_files_still_work(
    bad: str, sshd: Sshd, tmp_path: Path, own_home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made, said = BAD_AGENTS[bad]
    monkeypatch.setenv("SSH_AUTH_SOCK", str(tmp_path / "agent"))
    settings = sshd.settings.but(key=None)
    send = paramiko.Agent._send_message  # type: ignore[attr-defined]  # private
    unanswered = {"silent": REQUEST_IDENTITIES, "hangs when it is to sign": SIGN_REQUEST}.get(bad)

    def send_impatiently(agent: Any, message: Any) -> Any:
        """Shorten the timeout only for the request that is never answered."""
        assert agent._conn.gettimeout() == settings.connect_timeout
        if bytes(message)[0] == unanswered:
            agent._conn.settimeout(0.01)
        return send(agent, message)

    monkeypatch.setattr(paramiko.Agent, "_send_message", send_impatiently)
    with bad_agent(tmp_path / "agent", made(sshd)):
        with pytest.raises(AccessDenied) as caught:
            reach(settings)
        assert said.format(path=tmp_path / "agent") in "\n".join(caught.value.detail)
        shutil.copy(sshd.directory / "id", own_home / ".ssh" / "id_ed25519")
        assert works(reach(settings))


def test_missing_agent_socket_is_reported(
    sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSH_AUTH_SOCK", str(tmp_path / "agent"))
    with pytest.raises(AccessDenied) as caught:
        reach(sshd.settings.but(key=None))
    assert caught.value.detail == (
        f"could not get keys from the SSH agent at {tmp_path}/agent: No such file or directory",
    )


def test_ssh_config_supplies_settings_missing_from_the_inventory(sshd: Sshd, own_home: Path) -> None:
    (own_home / ".ssh" / "config").write_text(
        f"Host db-1\n HostName 127.0.0.1\n Port {sshd.port}\n User root\n IdentityFile {sshd.settings.key}\n"
        f" UserKnownHostsFile {sshd.settings.known_hosts}\n"
    )
    bare = sshd.settings.but(host=None, port=None, user=None, key=None, known_hosts=None)
    assert works(reach(bare))


def test_inventory_overrides_ssh_config(sshd: Sshd, own_home: Path) -> None:
    (own_home / ".ssh" / "config").write_text("Host *\n Port 1\n User nobody\n IdentityFile /nonsense\n")
    assert works(reach(sshd.settings))


# --- jump hosts


def test_jump_host_is_verified_and_used(sshd: Sshd, new_sshd: Sshd) -> None:
    settings = sshd.settings.but(jump=f"root@127.0.0.1:{new_sshd.port}")
    (new_sshd.directory / "authorized_keys").write_text((sshd.directory / "id.pub").read_text())
    with pytest.raises(HostKeyError, match=r"jump host 127\.0\.0\.1: the host key .* is unknown"):
        reach(settings)
    host = reach(settings, accept_new=True)
    assert len(new_sshd.children()) == 1
    assert works(host)


def test_host_unreachable_from_the_jump_host_is_reported(sshd: Sshd) -> None:
    port = reserved_port()
    with pytest.raises(Unreachable, match=f"db-1: the jump host could not connect to 127.0.0.1:{port}"):
        reach(sshd.settings.but(port=port, jump=f"root@127.0.0.1:{sshd.port}"))


# --- no connection


def test_refused_connection_is_reported(sshd: Sshd) -> None:
    port = reserved_port()
    with pytest.raises(Unreachable) as caught:
        reach(sshd.settings.but(port=port))
    assert caught.value.lines() == [
        f"db-1: 127.0.0.1:{port} refused the connection",
        "hint: check that sshd is running on that port",
    ]


def test_connection_timeout_is_reported(sshd: Sshd) -> None:
    # A listener with a full backlog drops further connections, like a host that is powered off.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        port = server.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)), pytest.raises(Unreachable) as caught:
            reach(sshd.settings.but(port=port, connect_timeout=1.0))
    assert str(caught.value) == f"db-1: connection to 127.0.0.1:{port} timed out after 1 s"


@pytest.mark.parametrize(
    ("greeting", "said"),
    [
        (None, "SSH handshake with {address} timed out after 1 s"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "{address} closed the connection before authentication"),
        (b"SSH-2.0-x\r\n", "{address} closed the connection before authentication"),
    ],
    ids=["silence", "http", "hangs up"],
)
def test_non_ssh_server_is_reported(sshd: Sshd, greeting: bytes | None, said: str) -> None:
    done = threading.Event()

    def serve(server: socket.socket) -> None:
        connection, _ = server.accept()
        with connection:
            if greeting is None:
                done.wait(HANG_TIMEOUT)
            else:
                connection.sendall(greeting)

    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        thread = threading.Thread(target=serve, args=(server,))
        thread.start()
        with pytest.raises(Unreachable, match="db-1: " + said.format(address=f"127.0.0.1:{port}")):
            reach(sshd.settings.but(port=port, connect_timeout=HANG_TIMEOUT if greeting else 1.0))
        done.set()
        thread.join(HANG_TIMEOUT)


def test_unresolvable_host_name_is_reported(sshd: Sshd) -> None:
    with pytest.raises(Unreachable, match=r"db-1: could not resolve host name no\.\.name"):
        reach(sshd.settings.but(host="no..name"))


def test_failed_logins_leak_no_threads_or_descriptors(sshd: Sshd, tmp_path: Path) -> None:
    wrong = make_key(tmp_path / "wrong")
    before, threads = descriptors(), set(threading.enumerate())
    for _ in range(3):
        with pytest.raises(AccessDenied):
            reach(sshd.settings.but(key=wrong))
    until(lambda: set(threading.enumerate()) <= threads, "the threads to exit")
    assert descriptors() <= before
